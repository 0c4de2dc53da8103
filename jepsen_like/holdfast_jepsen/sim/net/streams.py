"""Simulated byte streams between nodes, behind asyncio's socket interface, for the product's peer transport.

The streams guarantee only what TCP does:

* Bytes arrive once and in order, in chunks of any size, or the connection breaks. Lost data is retransmitted.
* A blocked direction stalls its data without an error, so the transport must detect it.
* When a process dies, its kernel resets its connections. After a power loss a peer gets no reset until it sends again.

The handshake, framing, pings and choice among connections are the product's (`raft.transport`). The faults are those of `Network`,
except for three that depend on message boundaries: duplicates, lost snapshot chunks and delayed votes.
"""

from __future__ import annotations

import asyncio
from collections import deque
from typing import TYPE_CHECKING, Any, Final

from holdfast_jepsen.sim.net import codec
from holdfast_jepsen.sim.net.connection_end import ConnectionEnd, finish_connecting
from holdfast_jepsen.sim.net.messages import RETRANSMISSION_NS, Network, _pair
from holdfast_jepsen.sim.world import Actor, World
from holdfast_jepsen.units import SECOND

if TYPE_CHECKING:
    from collections.abc import Callable

    from holdfast_jepsen.rng import Rng

    Factory = Callable[[], asyncio.BaseProtocol]

TURN_NS: Final = 1_000
"""The minimum duration of an event loop turn, so that a driver that spins until a deadline reaches it."""
SPLIT_PROBABILITY: Final = 0.1
"""The probability that a write arrives in two chunks."""
SEND_BUFFER_BYTES: Final = 2_000
"""The size of the kernel's send buffer. Further bytes in flight count towards the transport's write buffer."""


class StreamProcess(Actor):
    """The event loop of a node process. Set `streams` before it listens or connects."""

    streams: StreamNetwork

    def call_soon(self, callback: Callable[..., Any], *args: Any, context: Any = None) -> Any:
        """Schedule a callback for the next event loop turn, `TURN_NS` later."""
        del context
        return self.call_when(self.present + TURN_NS, callback, args)

    call_soon_threadsafe = call_soon

    async def create_server(self, factory: Factory, host: str, port: int, **_: Any) -> Listener:
        """Listen for connections to `host`, like asyncio's `create_server`. The port is ignored."""
        del port
        listener = self.streams.listeners[host] = Listener(self, factory)
        return listener

    async def create_connection(self, factory: Factory, host: str, port: int) -> Any:
        """Connect to `host` and return the transport and protocol, like asyncio's `create_connection`. The port is ignored.

        On a blocked link the call never returns, so the caller must set a timeout.

        Raises:
            ConnectionRefusedError: No process listens on the host.
            ConnectionResetError: The host closed the connection before this call could return it.
        """
        del port
        answer: asyncio.Future[StreamEnd | None] = self.create_future()
        self.world.after(self.streams.draw_latency(), self.streams._receive_syn, self, host, answer)
        if (half := await answer) is None:
            raise ConnectionRefusedError(f"{host} does not listen")
        if not half.is_open:  # no protocol was there to be told
            raise ConnectionResetError(f"{host} has reset the connection")
        _attach_protocol(factory, half)
        return half, half.protocol


class Listener:
    """A listening socket."""

    def __init__(self, process: StreamProcess, factory: Factory) -> None:
        self.process = process
        self.factory = factory

    def close(self) -> None:
        """Stop accepting connections."""
        self.process.streams.listeners.pop(self.process.name, None)

    async def wait_closed(self) -> None:
        """Return immediately, because `close` takes effect at once."""


class StreamEnd(ConnectionEnd):
    """One end of a simulated byte stream between two nodes, as an asyncio transport."""

    def __init__(self, network: StreamNetwork, process: StreamProcess, peer: str) -> None:
        super().__init__(process, peer)
        self.network = network
        self.other: StreamEnd
        self.arrives_at = 0
        """The arrival time of the last chunk sent. Later chunks must not overtake it."""
        self.bytes_in_flight = 0
        """The number of bytes that were sent and have not arrived."""
        self.messages_in_flight: deque[Any] = deque()
        """The Raft messages sent from this end and not yet received, to check what the peer decodes."""
        self.stalled: list[bytes | None] = []
        """The chunks sent while the direction is blocked. None marks the end of the stream."""
        self._high_water_bytes = 1 << 62
        self._is_full = False

    @property
    def pair(self) -> tuple[str, str]:
        """Return the names of the two connected nodes, sorted."""
        return _pair(self.process.name, self.peer)

    # The interface of `asyncio.Transport`.

    def set_write_buffer_limits(self, high: int | None = None, low: int | None = None) -> None:
        """Set the high-water mark of the write buffer. The low-water mark is always a quarter of it."""
        del low
        self._high_water_bytes = self._high_water_bytes if high is None else high

    def get_write_buffer_size(self) -> int:
        """Return the number of bytes in flight that exceed the kernel's send buffer."""
        return max(0, self.bytes_in_flight - SEND_BUFFER_BYTES)

    def write(self, data: Any) -> None:
        """Send data to the peer, and pause the protocol if the write buffer exceeds its high-water mark."""
        if not self.is_open or not data:
            return
        self.bytes_in_flight += len(data)
        self.network.transmit(self, bytes(data))
        if self.get_write_buffer_size() > self._high_water_bytes and not self._is_full:
            self._is_full = True
            self.protocol.pause_writing()

    def write_eof(self) -> None:
        """Send the end of the stream to the peer."""
        if self.is_open:
            self.network.transmit(self, None)

    def abort(self) -> None:
        """Close this end, reset the peer's end, and schedule the protocol's `connection_lost`."""
        if self.is_open:
            self.network.close_end(self)
            self.process.call_soon(self.report_loss, None)

    close = abort

    # Network events.

    def receive(self, data: bytes | None) -> None:
        """Deliver received bytes to the protocol, or the end of the stream if `data` is None."""
        if not self.is_open or self.protocol is None:
            return
        if data is not None:
            self.protocol.data_received(data)
        elif not self.protocol.eof_received():
            self.abort()

    def record_arrival(self, size: int) -> None:
        """Record that `size` sent bytes have reached the peer, and resume writing if the buffer has drained."""
        self.bytes_in_flight -= size
        if self._is_full and self.get_write_buffer_size() <= self._high_water_bytes // 4:
            self._is_full = False
            if self.protocol is not None:
                self.protocol.resume_writing()


class StreamNetwork(Network):
    """A network between nodes that carries TCP-like byte streams instead of message objects."""

    def __init__(
        self, world: World, rng: Rng, *, carry: Callable[[Any], Any] | None = None
    ) -> None:
        del carry  # The product's transport already encodes every message.
        super().__init__(world, rng)
        self.listeners: dict[str, Listener] = {}
        self._stream_ends: list[StreamEnd] = []

    def add(self, name: str) -> None:
        """Attach a machine to the network. Its process opens its own connections."""
        self._machines.add(name)

    def _receive_syn(
        self, process: StreamProcess, host: str, answer: asyncio.Future[StreamEnd | None]
    ) -> None:
        if process.is_dead or answer.done():
            return
        if not self._is_open((process.name, host)) or host not in self._machines:
            self.world.after(
                RETRANSMISSION_NS * self.world.pace, self._receive_syn, process, host, answer
            )
            return
        listener = self.listeners.get(host)
        accepted = None
        if listener is not None and not listener.process.is_dead:
            accepted = self._create_stream(process, listener)
        self.world.after(self.draw_latency(), finish_connecting, answer, accepted, actor=process)

    def _create_stream(self, dialer: StreamProcess, listener: Listener) -> StreamEnd:
        near = StreamEnd(self, dialer, listener.process.name)
        far = StreamEnd(self, listener.process, dialer.name)
        near.other, far.other = far, near
        self._stream_ends += [near, far]
        self._record_disturbance(near.pair)
        self.world.after(0, _attach_protocol, listener.factory, far, actor=listener.process)
        return near

    # Traffic.

    def transmit(self, half: StreamEnd, data: bytes | None) -> None:
        """Send bytes from one end of a stream, or the end of the stream if `data` is None, subject to the active faults."""
        link = half.process.name, half.peer
        if link in self._blocked:
            half.stalled.append(data)
            return
        if data and self.corruption and self._rng.chance(self.corruption):
            self.on_fault_hit("corrupt")
            self._record_disturbance(half.pair)
            data = codec.corrupt_frame(data, self._rng)
        late = max(0, half.process.present - self.world.now)
        delay = self._delays.get(link, 0)
        if delay:
            self.on_fault_hit("slow-links")
        at = expected = self.world.now + late + self.draw_latency()
        at += self._rng.below(delay) if delay else 0
        while self.losses and self._rng.chance(self.losses):
            self.on_fault_hit("losses")
            at += RETRANSMISSION_NS * self.world.pace
        if at > expected:
            self._record_disturbance(half.pair, at)
        at = half.arrives_at = max(at, half.arrives_at)
        pieces = [data]
        if data and len(data) > 1 and self._rng.chance(SPLIT_PROBABILITY):
            cut = 1 + self._rng.below(len(data) - 1)
            pieces = [data[:cut], data[cut:]]
        for piece in pieces:
            self.world.at(at, self._arrive, half, piece)

    def _arrive(self, half: StreamEnd, data: bytes | None) -> None:
        far = half.other
        if far.process.is_dead or not far.is_open:
            if half.peer in self.listeners and not half.process.is_dead:
                self._deliver_error(half, ConnectionResetError(f"{half.peer} knows nothing of it"))
            return
        self.world.note(
            f"{far.process.name} {half.process.name} {0 if data is None else len(data)}"
        )
        self.world.at(self.world.now, far.receive, data, actor=far.process)
        if data is not None and not half.process.is_dead:
            self.world.at(self.world.now, half.record_arrival, len(data), actor=half.process)

    def close_end(self, half: StreamEnd) -> None:
        """Close one end of a stream and discard its stalled data. The peer gets a reset unless the direction is blocked."""
        half.is_open = False
        self._record_disturbance(half.pair)
        if half in self._stream_ends:
            self._stream_ends.remove(half)
        if (half.process.name, half.peer) in self._blocked:
            return
        at = max(half.arrives_at, self.world.now + self.draw_latency())
        self.world.at(
            at, self._deliver_error, half.other, ConnectionResetError("the other end is gone")
        )

    def _deliver_error(self, half: StreamEnd, error: OSError) -> None:
        """Deliver a connection error to the process at this end, if it is alive and the end is open."""
        if half.is_open and not half.process.is_dead:
            self._record_disturbance(half.pair)
            if half in self._stream_ends:
                self._stream_ends.remove(half)
            self.world.at(self.world.now, half.report_loss, error, actor=half.process)

    # Faults.

    def _send_stalled(self, sender: str, receiver: str) -> None:
        for half in [each for each in self._stream_ends if each.process.name == sender]:
            if half.peer == receiver:
                stalled, half.stalled = half.stalled, []
                for data in stalled:
                    self.transmit(half, data)

    def _ends_between(self, one: str, other: str) -> list[StreamEnd]:
        pair = _pair(one, other)
        return [each for each in self._stream_ends if each.pair == pair]

    def _has_one_connection(self, pair: tuple[str, str]) -> bool:
        return len(self._ends_between(*pair)) == 2

    def reset(self, one: str, other: str) -> bool:
        """Reset every connection between two nodes at both ends, and return whether there was one."""
        halves = self._ends_between(one, other)
        for half in halves:
            self._deliver_error(half, ConnectionResetError("reset"))
        return bool(halves)

    def supersede(self, one: str, other: str) -> bool:
        """Reset only the dialing end of a connection, so that it reconnects while its peer still has the old one.

        Returns:
            Whether there was a connection to reset.
        """
        dialers = [each for each in self._ends_between(one, other) if each.process.name < each.peer]
        for half in dialers[:1]:
            self._deliver_error(half, ConnectionResetError("reset"))
        return bool(dialers)

    def on_process_died(self, name: str, *, silently: bool) -> None:
        """Close the streams of a dead process. With `silently`, its machine lost power and the peers get no reset."""
        self.listeners.pop(name, None)
        for half in [each for each in self._stream_ends if each.process.name == name]:
            self._stream_ends.remove(half)
            self._record_disturbance(half.pair)
            if not silently:
                self.close_end(half)

    def on_process_stalled(self, name: str, duration: int) -> None:
        """Record that a long stall makes a node's links unhealthy for `is_healthy_since`. This does not break any connection.

        The peers' transports must detect the stall themselves.
        """
        if duration > SECOND * self.world.pace:
            for half in [each for each in self._stream_ends if each.process.name == name]:
                self._record_disturbance(half.pair, self.world.now + duration)


def _attach_protocol(factory: Factory, half: StreamEnd) -> None:
    half.protocol = factory()
    half.protocol.connection_made(half)
