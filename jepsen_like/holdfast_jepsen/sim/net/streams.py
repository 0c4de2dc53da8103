"""Byte streams between nodes, for the product's own transport: sockets as asyncio offers them, without an operating system.

Rules (what TCP promises, and no more):
* Bytes arrive once and in order, in pieces of any length, or the connection breaks. What is lost comes later, in its place.
* A direction that is blocked stalls what is sent. Nobody is told: it is the transport that has to notice.
* The system of a process that dies tells the other ends; a machine without power tells nobody, until it is asked again.

Handshake, frames, pings, and which connection counts are the product's (`raft.transport`). The faults are those of `Network`, but
for three that need to know messages: duplicates, lost pieces of snapshots, late votes.
"""

from __future__ import annotations

import asyncio
from collections import deque
from typing import TYPE_CHECKING, Any, Final

from holdfast_jepsen.sim.net import codec
from holdfast_jepsen.sim.net.messages import RETRANSMISSION, Network, _pair
from holdfast_jepsen.sim.world import Actor, World
from holdfast_jepsen.units import SECOND

if TYPE_CHECKING:
    from collections.abc import Callable

    from holdfast_jepsen.rng import Rng
    from holdfast_jepsen.sim.net.messages import Endpoint

    Factory = Callable[[], asyncio.BaseProtocol]

TURN: Final = 1_000
"""Nanoseconds that a turn of the event loop takes at least: a driver that goes round until a deadline has passed gets there."""
IN_PIECES: Final = 0.1
"""Part of what is written that arrives in two pieces."""
SOCKET_BYTES: Final = 2_000
"""Of what is on its way, that the system keeps; the rest waits in the buffer of the process."""


class Process(Actor):
    """One life of a process that listens and dials. `streams` is plugged in before it does."""

    streams: StreamNetwork

    def call_soon(self, callback: Callable[..., Any], *args: Any, context: Any = None) -> Any:
        """Time passes from turn to turn."""
        del context
        return self.call_when(self.present + TURN, callback, args)

    call_soon_threadsafe = call_soon

    async def create_server(self, factory: Factory, host: str, port: int, **_: Any) -> Listener:
        """See asyncio."""
        del port
        return self.streams.listen(host, Listener(self, factory))

    async def create_connection(self, factory: Factory, host: str, port: int) -> Any:
        """See asyncio. Raises `OSError`."""
        del port
        return await self.streams.dial(self, factory, host)


class Listener:
    """A listening socket."""

    def __init__(self, process: Process, factory: Factory) -> None:
        self.process = process
        self.factory = factory

    def close(self) -> None:
        """Nobody is accepted any more."""
        self.process.streams.listeners.pop(self.process.name, None)

    async def wait_closed(self) -> None:
        """It is."""


class Half(asyncio.Transport):
    """One end of a stream."""

    def __init__(self, network: StreamNetwork, process: Process, peer: str) -> None:
        super().__init__()
        self.network = network
        self.process = process
        self.peer = peer
        self.other: Half
        self.protocol: Any = None
        self.is_open = True
        self.arrives_at = 0
        """The last piece that was sent."""
        self.under_way = 0
        """Bytes that were sent and have not arrived."""
        self.said: deque[Any] = deque()
        """Messages that were sent here and have not arrived: for the invariants."""
        self.stalled: list[bytes | None] = []
        """Sent while the direction is blocked. None: the end of the stream."""
        self._high = 1 << 62
        self._is_full = False

    @property
    def pair(self) -> tuple[str, str]:
        """Between whom."""
        return _pair(self.process.name, self.peer)

    # What asyncio offers.

    def set_write_buffer_limits(self, high: int | None = None, low: int | None = None) -> None:
        del low
        self._high = self._high if high is None else high

    def get_write_buffer_size(self) -> int:
        return max(0, self.under_way - SOCKET_BYTES)

    def get_extra_info(self, name: str, default: Any = None) -> Any:
        return (self.peer, 1) if name == "peername" else default

    def is_closing(self) -> bool:
        return not self.is_open

    def write(self, data: Any) -> None:
        if not self.is_open or not data:
            return
        self.under_way += len(data)
        self.network.transmit(self, bytes(data))
        if self.get_write_buffer_size() > self._high and not self._is_full:
            self._is_full = True
            self.protocol.pause_writing()

    def write_eof(self) -> None:
        if self.is_open:
            self.network.transmit(self, None)

    def abort(self) -> None:
        if self.is_open:
            self.network.hang_up(self)
            self.process.call_soon(self.lose, None)

    close = abort

    # What happens to it.

    def lose(self, error: OSError | None) -> None:
        """The process learns that the stream is over, once."""
        self.is_open = False
        protocol, self.protocol = self.protocol, None
        if protocol is not None:
            protocol.connection_lost(error)

    def receive(self, data: bytes | None) -> None:
        """Something has arrived."""
        if not self.is_open or self.protocol is None:
            return
        if data is not None:
            self.protocol.data_received(data)
        elif not self.protocol.eof_received():
            self.abort()

    def has_arrived(self, size: int) -> None:
        """So many bytes of it."""
        self.under_way -= size
        if self._is_full and self.get_write_buffer_size() <= self._high // 4:
            self._is_full = False
            if self.protocol is not None:
                self.protocol.resume_writing()


class StreamNetwork(Network):
    """See the module."""

    def __init__(
        self, world: World, rng: Rng, *, carry: Callable[[Any], Any] | None = None
    ) -> None:
        del carry  # what arrives went through the codec
        super().__init__(world, rng)
        self.listeners: dict[str, Listener] = {}
        self._halves: list[Half] = []

    def add(self, end: Endpoint) -> None:
        """A machine is plugged in. Its process dials by itself."""
        self._ends[end.name] = end

    def listen(self, host: str, listener: Listener) -> Listener:
        """On its only port."""
        self.listeners[host] = listener
        return listener

    async def dial(self, process: Process, factory: Factory, host: str) -> Any:
        """A first packet, and an answer to it; or silence, which the caller ends."""
        answer: asyncio.Future[Half | None] = process.create_future()
        self.world.after(self.one_way(), self._knock, process, host, answer)
        accepted = await answer
        if accepted is None:
            raise ConnectionRefusedError(f"{host} does not listen")
        protocol = accepted.other.protocol = factory()
        protocol.connection_made(accepted.other)
        return accepted.other, protocol

    def _knock(self, process: Process, host: str, answer: asyncio.Future[Half | None]) -> None:
        pair = process.name, host
        if process.is_dead or answer.done():
            return
        if pair in self._blocked or pair[::-1] in self._blocked or host not in self._ends:
            self.world.after(RETRANSMISSION * self.world.pace, self._knock, process, host, answer)
            return
        listener = self.listeners.get(host)
        accepted = None
        if listener is not None and not listener.process.is_dead:
            accepted = self._connected(process, listener)
        self.world.after(self.one_way(), _answer, answer, accepted, actor=process)

    def _connected(self, dialer: Process, listener: Listener) -> Half:
        near, far = (
            Half(self, dialer, listener.process.name),
            Half(self, listener.process, dialer.name),
        )
        near.other, far.other = far, near
        self._halves += [near, far]
        self._disturb(near.pair)
        self.world.at(self.world.now, _accept, listener, far, actor=listener.process)
        return far

    # Traffic.

    def transmit(self, half: Half, data: bytes | None) -> None:
        """These bytes, or the end of them."""
        link = half.process.name, half.peer
        if link in self._blocked:
            half.stalled.append(data)
            return
        if data and self.corruption and self._rng.chance(self.corruption):
            self.hits("corrupt")
            self._disturb(half.pair)
            data = codec.damaged(data, self._rng)
        late = max(0, half.process.present - self.world.now)
        delay = self._delays.get(link, 0)
        if delay:
            self.hits("slow-links")
        at = expected = self.world.now + late + self.one_way()
        at += self._rng.below(delay) if delay else 0
        while self.losses and self._rng.chance(self.losses):
            self.hits("losses")
            at += RETRANSMISSION * self.world.pace
        if at > expected:
            self._disturb(half.pair, at)
        at = half.arrives_at = max(at, half.arrives_at)
        pieces = [data]
        if data and len(data) > 1 and self._rng.chance(IN_PIECES):
            cut = 1 + self._rng.below(len(data) - 1)
            pieces = [data[:cut], data[cut:]]
        for piece in pieces:
            self.world.at(at, self._arrive, half, piece)

    def _arrive(self, half: Half, data: bytes | None) -> None:
        far = half.other
        if far.process.is_dead or not far.is_open:
            if half.peer in self.listeners and not half.process.is_dead:
                self._tell(half, ConnectionResetError(f"{half.peer} knows nothing of it"))
            return
        self.world.note(
            f"{far.process.name} {half.process.name} {0 if data is None else len(data)}"
        )
        self.world.at(self.world.now, far.receive, data, actor=far.process)
        if data is not None and not half.process.is_dead:
            self.world.at(self.world.now, half.has_arrived, len(data), actor=half.process)

    def hang_up(self, half: Half) -> None:
        """This end is closed, with what it had not sent. The other one hears of it, if anything comes through."""
        half.is_open = False
        self._disturb(half.pair)
        if half in self._halves:
            self._halves.remove(half)
        if (half.process.name, half.peer) in self._blocked:
            return
        at = max(half.arrives_at, self.world.now + self.one_way())
        self.world.at(at, self._tell, half.other, ConnectionResetError("the other end is gone"))

    def _tell(self, half: Half, error: OSError) -> None:
        """Its system knows that it is over."""
        if half.is_open and not half.process.is_dead:
            self._disturb(half.pair)
            if half in self._halves:
                self._halves.remove(half)
            self.world.at(self.world.now, half.lose, error, actor=half.process)

    # Faults.

    def unblock(self, sender: str, receiver: str) -> None:
        """What was stalled arrives, in order."""
        if (sender, receiver) not in self._blocked:
            return
        self._blocked.discard((sender, receiver))
        self._disturb(_pair(sender, receiver))
        for half in [each for each in self._halves if each.process.name == sender]:
            if half.peer == receiver:
                stalled, half.stalled = half.stalled, []
                for data in stalled:
                    self.transmit(half, data)

    def _between(self, one: str, other: str) -> list[Half]:
        pair = _pair(one, other)
        return [each for each in self._halves if each.pair == pair]

    def reset(self, one: str, other: str) -> bool:
        """Whatever connects them breaks, and both see it."""
        halves = self._between(one, other)
        for half in halves:
            self._tell(half, ConnectionResetError("reset"))
        return bool(halves)

    def supersede(self, one: str, other: str) -> bool:
        """One end sees that its connection is gone, and makes another. The other end still thinks that the old one is alive."""
        dialers = [each for each in self._between(one, other) if each.process.name < each.peer]
        for half in dialers[:1]:
            self._tell(half, ConnectionResetError("reset"))
        return bool(dialers)

    def machine_gone(self, name: str, *, silently: bool) -> None:
        """A process has died. Silently: with its machine, so that nobody is told."""
        self.listeners.pop(name, None)
        for half in [each for each in self._halves if each.process.name == name]:
            self._halves.remove(half)
            self._disturb(half.pair)
            if not silently:
                self.hang_up(half)

    def silence(self, name: str, duration: int) -> None:
        """The transport notices by itself."""
        if duration > SECOND * self.world.pace:
            for half in [each for each in self._halves if each.process.name == name]:
                self._disturb(half.pair, self.world.now + duration)

    def is_well_since(self, one: str, other: str, instant: int) -> bool:
        """Whether these two have had one good connection since then."""
        pair = _pair(one, other)
        is_open = not (pair in self._blocked or pair[::-1] in self._blocked)
        return (
            is_open and self._disturbed.get(pair, 0) <= instant and len(self._between(*pair)) == 2
        )


def _accept(listener: Listener, half: Half) -> None:
    half.protocol = listener.factory()
    half.protocol.connection_made(half)


def _answer(answer: asyncio.Future[Half | None], accepted: Half | None) -> None:
    if not answer.done():
        answer.set_result(accepted)
    elif accepted is not None:
        accepted.other.abort()  # nobody waits for it any more
