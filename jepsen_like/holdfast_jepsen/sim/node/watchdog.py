"""The watchdog that turns HTTP clients away while a simulated node's event loop is blocked on its disk.

The stall detector and the error response are the product's. Simulator events take the samples, instead of a thread.
"""

from __future__ import annotations

import asyncio
from typing import TYPE_CHECKING, Final, cast

from holdfast.protocol.cluster.stalls import Stall, StallCause, format_stall
from holdfast_coordinator.stalls.calls import BlockingCall
from holdfast_coordinator.stalls.detector import SAMPLE_SECONDS, StallDetector
from holdfast_coordinator.stalls.responder import encode_http_refusal
from holdfast_jepsen.sim.world import Actor
from holdfast_jepsen.units import SECOND

if TYPE_CHECKING:
    from holdfast_jepsen.sim.net.tcp import Listener, Socket, TcpNetwork

SAMPLE_INTERVAL: Final = int(SAMPLE_SECONDS * SECOND)
FIRST_SAMPLE_DELAY: Final = 3 * SAMPLE_INTERVAL // 2
"""The mean time until the real watchdog first sees a call: its ping must go unanswered for one interval."""
SYNC: Final = BlockingCall(StallCause.DISK, "sync")


class Watchdog:
    """Detects that one node's event loop is blocked in a disk sync, and meanwhile answers new connections with an error."""

    def __init__(self, tcp: TcpNetwork, listener: Listener) -> None:
        self._tcp = tcp
        self._world = world = tcp.world
        self._listener = listener
        self._name = listener.process.name
        self._detector = StallDetector()
        self._thread = Actor(world, self._name, clock=lambda: world.now, rate=1.0)

    def watch_sync(self, begin: int, end: int) -> None:
        """Schedule the stall detector's samples for a disk sync that blocks the node's event loop from `begin` to `end`."""
        samples = range(begin + FIRST_SAMPLE_DELAY, end, SAMPLE_INTERVAL)
        for at in samples:
            self._world.at(at, self._take_sample, SYNC)
        if samples:
            self._world.at(end, self._take_sample, None)

    def _take_sample(self, call: BlockingCall | None) -> None:
        listener, detector = self._listener, self._detector
        if listener.process.is_dead:
            return
        was_hung = detector.is_hung
        detector.record_sample(self._world.now / SECOND, call)
        listener.intercept = self._refuse if detector.is_stalled else None
        while detector.is_stalled and listener.backlog:
            self._refuse(listener.backlog.popleft())
        if detector.is_hung and not was_hung:
            for socket in list(self._tcp.sockets.get(self._name, ())):
                if socket.process is listener.process:
                    socket.shut_down()

    def _refuse(self, socket: Socket) -> None:
        stall = Stall(self._name, StallCause.DISK, self._detector.blocked_seconds)
        socket.process = self._thread
        socket.attach(_Refusal(encode_http_refusal(format_stall(stall))))


class _Refusal(asyncio.Protocol):
    """A connection that answers any request with a fixed response, and closes."""

    def __init__(self, response: bytes) -> None:
        self._response = response

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._socket = cast("Socket", transport)

    def data_received(self, data: bytes) -> None:
        self._socket.write(self._response)
        self._socket.close()
