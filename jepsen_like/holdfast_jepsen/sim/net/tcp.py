"""Simulated TCP between clients, the proxy and the nodes' HTTP ports.

* The kernel of a stalled process still accepts connections and data. The process gets them when it runs again.
* The kernel of a dead process refuses connections and resets the open ones.
* A silent host or a cut link drops packets. They are retransmitted with Linux's backoff, and no error is reported.
"""

from __future__ import annotations

import asyncio
import errno
from collections import deque
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Any, Final

from holdfast_jepsen.sim.net.connection_end import ConnectionEnd, finish_connecting
from holdfast_jepsen.units import MILLISECOND, SECOND

if TYPE_CHECKING:
    from collections.abc import Callable

    from holdfast_jepsen.sim.net.gateway import Gateway
    from holdfast_jepsen.sim.world import Actor

SYN_RETRANSMISSION_NS: Final = SECOND
DATA_RETRANSMISSION_NS: Final = 200 * MILLISECOND
"""The first retransmission timeouts. They double after each loss."""

END_OF_STREAM: Final = b""


@dataclass(slots=True)
class Listener:
    """A listening socket, with the connections that its process has not accepted yet."""

    process: Actor
    on_accepted: Callable[[Socket], None]
    backlog: deque[Socket] = field(default_factory=deque)
    intercept: Callable[[Socket], None] | None = None
    """A callback that takes new connections instead of the backlog, as the watchdog thread does during a stall."""

    def accept_all(self) -> None:
        """Accept every connection in the backlog on behalf of the listening process."""
        while self.backlog:
            self.on_accepted(self.backlog.popleft())


class Socket(ConnectionEnd):
    """One end of a simulated TCP connection, as an asyncio transport whose send buffer never fills."""

    def __init__(self, network: TcpNetwork, process: Actor, peer: str) -> None:
        super().__init__(process, peer)
        self.other: Socket
        self._network = network
        self._world = network.world
        self._is_shut_down = False
        """Whether the kernel has forgotten the connection."""
        self._is_reading = True
        self._written: deque[tuple[int, bytes]] = deque()
        """The data written during a blocking event loop turn, each piece with the time of its write."""
        self._arrives_at = 0
        self._lost: list[bytes] = []
        """The data that waits for its retransmission."""
        self._received: deque[bytes | OSError] = deque()

    def attach(self, protocol: asyncio.BaseProtocol) -> None:
        """Start delivering the connection's events to a protocol."""
        self.protocol = protocol
        protocol.connection_made(self)
        self.resume_reading()

    # The interface of `asyncio.Transport`.

    def write(self, data: Any) -> None:
        """Send data to the peer, unless the socket is closing."""
        if data and self.is_open:
            self._send(bytes(data))

    def close(self) -> None:
        """Send the end of the stream, and schedule the protocol's `connection_lost`."""
        if self.is_open:
            self.is_open = False
            self._send(END_OF_STREAM)
            self.process.call_soon(self.report_loss, None)

    abort = close

    def get_write_buffer_size(self) -> int:
        """Return 0, because the send buffer never fills."""
        return 0

    def pause_reading(self) -> None:
        """Stop delivering received data to the protocol."""
        self._is_reading = False

    def resume_reading(self) -> None:
        """Resume delivering received data to the protocol."""
        self._is_reading = True
        if self._received:
            self.process.call_soon(self._deliver)

    # The kernel, which also works while the process is stalled.

    def shut_down(self) -> None:
        """Close the connection as shutdown(2) does: unread data is discarded, and the socket's owner then reads end-of-stream."""
        if not self._is_shut_down:
            self._transmit(END_OF_STREAM)
            self._received.clear()
            self._queue_for_process(END_OF_STREAM)

    def vanish(self) -> None:
        """Drop the kernel's connection state without notifying the peer, as a power loss does."""
        self._is_shut_down = True
        self._network.sockets[self.process.name].pop(self, None)

    def _send(self, data: bytes) -> None:
        process = self.process
        if process.is_dead or process.has_crashed:
            return
        self._written.append((process.present, data))
        if process.present > self._world.now:
            self._world.at(process.present, self._transmit_written)
        else:
            self._transmit_written()

    def _transmit_written(self) -> None:
        while self._written and self._written[0][0] <= self._world.now:
            _, data = self._written.popleft()
            if not self._is_shut_down:
                self._transmit(data)

    def _transmit(self, data: bytes) -> None:
        if data == END_OF_STREAM:
            self.vanish()
        at = self._world.now + self._network.draw_latency_to(self.peer)
        self._arrives_at = max(at, self._arrives_at)
        self._world.at(self._arrives_at, self._arrive, data)

    def _arrive(self, data: bytes) -> None:
        self._lost.append(data)
        if len(self._lost) == 1:
            self._retransmit(DATA_RETRANSMISSION_NS)

    def _retransmit(self, timeout: int) -> None:
        if self._network.drops(self.process.name, self.peer):
            self._world.after(timeout, self._retransmit, 2 * timeout)
            return
        pieces, self._lost = self._lost, []
        if self.other._is_shut_down:
            latency = self._network.draw_latency_to(self.process.name)
            self._world.after(latency, self._reset)
            return
        for data in pieces:
            self._world.note(f"{self.peer} {self.process.name} tcp {len(data)}")
            self.other._queue_for_process(data)

    def _reset(self) -> None:
        if not self._is_shut_down:
            self.vanish()
            self._queue_for_process(ConnectionResetError(errno.ECONNRESET, "Connection reset"))

    def _queue_for_process(self, event: bytes | OSError) -> None:
        self._received.append(event)
        self._world.at(self._world.now, self._deliver, actor=self.process)

    # The process.

    def _deliver(self) -> None:
        if self.protocol is None:
            return
        while self._received and self._is_reading and self.is_open:
            event = self._received.popleft()
            if isinstance(event, OSError):
                self.report_loss(event)
            elif event != END_OF_STREAM:
                self.protocol.data_received(event)
            elif not self.protocol.eof_received():
                self.close()


class TcpNetwork:
    """The simulated TCP network between clients, the proxy and the nodes. Client partitions and delays come from the `Gateway`."""

    def __init__(self, gateway: Gateway) -> None:
        self.world = gateway.world
        self.listeners: dict[str, Listener] = {}
        self.sockets: dict[str, dict[Socket, None]] = {}
        """The open sockets by host, in the order of their creation."""
        self.silent: set[str] = set()
        """The hosts without power."""
        self.draw_latency_to = gateway.draw_latency_to
        self._gateway = gateway

    def listen(self, process: Actor, on_accepted: Callable[[Socket], None]) -> Listener:
        """Accept connections to the host of `process`."""
        listener = self.listeners[process.name] = Listener(process, on_accepted)
        return listener

    async def connect(self, process: Actor, host: str) -> Socket:
        """Return a connection to `host`, or raise `ConnectionRefusedError`. The caller must set a timeout."""
        connected: asyncio.Future[Socket | None] = process.create_future()
        latency = self.draw_latency_to(host)
        self.world.after(
            latency, self._receive_syn, process, host, connected, SYN_RETRANSMISSION_NS
        )
        try:
            socket = await connected
        except asyncio.CancelledError:
            if not connected.cancelled() and (unused := connected.result()) is not None:
                unused.close()
            raise
        if socket is None:
            raise ConnectionRefusedError(errno.ECONNREFUSED, "Connection refused")
        return socket

    def end_process(self, host: str, *, silently: bool) -> None:
        """Close the sockets of the dead process on `host`. With `silently`, peers are not notified, as after a power loss."""
        self.listeners.pop(host, None)
        if silently:
            self.silent.add(host)
        for socket in list(self.sockets.get(host, ())):
            if silently:
                socket.vanish()
            else:
                socket.shut_down()

    def drops(self, sender: str, receiver: str) -> bool:
        """Return whether a packet between these hosts is lost now."""
        cut = self._gateway.cut
        if (sender, receiver) in cut or (receiver, sender) in cut:
            client = receiver if sender in self._gateway.servers else sender
            self._gateway.disturbed_at[client] = self.world.now
            return True
        return receiver in self.silent or not self._gateway.unreachable.isdisjoint(
            (sender, receiver)
        )

    def _receive_syn(
        self, process: Actor, host: str, connected: asyncio.Future[Socket | None], timeout: int
    ) -> None:
        if process.is_dead or connected.done():
            return
        if self.drops(process.name, host):
            self.world.after(timeout, self._receive_syn, process, host, connected, 2 * timeout)
            return
        near = None
        if (listener := self.listeners.get(host)) is not None:
            near, far = Socket(self, process, host), Socket(self, listener.process, process.name)
            near.other, far.other = far, near
            for each in (near, far):
                self.sockets.setdefault(each.process.name, {})[each] = None
            (listener.intercept or listener.backlog.append)(far)
            self.world.at(self.world.now, listener.accept_all, actor=listener.process)
        latency = self.draw_latency_to(process.name)
        self.world.after(latency, finish_connecting, connected, near, actor=process)
