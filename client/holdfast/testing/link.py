"""The connection of one client to the simulated cluster, with its faults.

Rule: faults act as in a real network. A lost request never acts. If the response is lost, the request has acted. Messages that
were under way when the connection was cut stay lost after it is restored. A stopped client neither sends nor receives. This
module does not know locks: `inner` answers the calls.
"""

from __future__ import annotations

import asyncio
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Any, Final, Literal, NoReturn

from holdfast.connection.attempts import EventTransport, NoAnswer
from holdfast.protocol import bodies
from holdfast.protocol.requests import CloseBody, RenewBody

if TYPE_CHECKING:
    from holdfast.connection.attempts import Answer, Feed, Stream
    from holdfast.protocol.requests import Request
    from holdfast.results.records import Record
    from holdfast.testing.clock import VirtualClock

Call = Literal[
    "open", "renew", "close", "acquire", "release", "cancel", "complete", "checkpoint", "read"
]

What = Literal["request", "reply"]

REQUEST_TYPES: Final[dict[Call, type[Request]]] = {
    "open": bodies.OpenBody,
    "renew": RenewBody,
    "close": CloseBody,
    "acquire": bodies.AcquireBody,
    "release": bodies.ReleaseBody,
    "cancel": bodies.CancelBody,
    "complete": bodies.CompleteBody,
    "checkpoint": bodies.CheckpointBody,
    "read": bodies.ReadBody,
}


@dataclass(frozen=True, slots=True)
class Loss:
    """The next request to `path` over `line` (None: any) is lost, or its reply."""

    request_type: type[Request]
    what: What
    line: Line | None


@dataclass(slots=True, eq=False)
class Line:
    """The state of one client's network and process, as the test wants it."""

    clock: VirtualClock
    is_cut: bool = False
    losses: list[Loss] = field(default_factory=list)
    """Shared by all lines of a cluster."""
    _turns: list[tuple[asyncio.AbstractEventLoop, asyncio.Event]] = field(default_factory=list)

    def cut(self) -> None:
        """From now on nothing arrives, in either direction; what is on its way is lost."""
        self.is_cut = True
        self.turn()

    def mend(self) -> None:
        """What is sent from now on arrives."""
        self.is_cut = False

    def take_loss(self, request_type: type[Request]) -> What | None:
        """What is lost of a request that is being sent."""
        for each in self.losses:
            if each.request_type is request_type and each.line in (None, self):
                self.losses.remove(each)
                return each.what
        return None

    def watch(self) -> asyncio.Event:
        """An event of the calling loop that is set when the line's state turns."""
        event = asyncio.Event()
        self._turns.append((asyncio.get_running_loop(), event))
        return event

    def unwatch(self, event: asyncio.Event) -> None:
        """The caller does not wait for it."""
        self._turns = [each for each in self._turns if each[1] is not event]

    async def carries(self, task: asyncio.Task[Any]) -> bool:
        """Whether what comes of `task` at the cluster arrives here. False: the line was cut before that. The task is left alone."""
        turned = self.watch()
        turning = asyncio.create_task(turned.wait())
        try:
            await asyncio.wait({task, turning}, return_when=asyncio.FIRST_COMPLETED)
            if not task.done():
                return False
            await self.clock.sleep_until(self.clock.now())  # who stands still does not hear it yet
            return not self.is_cut
        finally:
            turning.cancel()
            self.unwatch(turned)

    def turn(self) -> None:
        """Tell everybody who watches."""
        for loop, event in list(self._turns):
            if not loop.is_closed():
                loop.call_soon_threadsafe(event.set)


class Link:
    """The transport (the ports `Transport`, `Streaming` and `Feeding`) over a `Line`."""

    def __init__(self, inner: EventTransport, line: Line) -> None:
        self._inner = inner
        self._line = line
        self._on_the_way: set[asyncio.Task[Answer]] = set()

    async def attempt(self, endpoint: str, request: Request, *, seconds: float) -> Answer:
        """As the port says."""
        line = self._line
        give_up_at = line.clock.now() + seconds
        await line.clock.sleep_until(line.clock.now())  # a client that stands still sends nothing
        loss = line.take_loss(type(request))
        if line.is_cut:
            return await silence(endpoint, line, give_up_at)
        if loss == "request":
            raise NoAnswer(f"{endpoint}: the request was lost")
        answering = asyncio.create_task(self._inner.attempt(endpoint, request, seconds=seconds))
        try:
            has_arrived = await line.carries(answering)
        except asyncio.CancelledError:
            answering.cancel()
            raise
        if not has_arrived:
            if not answering.done():  # the cluster continues with it
                self._on_the_way.add(answering)
                answering.add_done_callback(self._forget)
            return await silence(endpoint, line, give_up_at)
        answer = answering.result()
        if loss == "reply":
            raise NoAnswer(f"{endpoint}: the reply was lost")
        return answer

    async def open_feed(
        self, endpoint: str, prefix: str, after: int | None, *, seconds: float
    ) -> LineFeed:
        """As the port says."""
        await self._begin(endpoint, seconds)
        feed = await self._inner.open_feed(endpoint, prefix, after, seconds=seconds)
        return LineFeed(feed, endpoint, self._line)

    async def open_export(self, endpoint: str, after: int, *, seconds: float) -> Stream:
        """As the port says. A stream that has begun comes whole."""
        await self._begin(endpoint, seconds)
        return await self._inner.open_export(endpoint, after, seconds=seconds)

    async def aclose(self) -> None:
        """Let go of what is still on its way."""
        for task in self._on_the_way:
            task.cancel()
        await self._inner.aclose()

    async def _begin(self, endpoint: str, seconds: float) -> None:
        """A client that stands still begins nothing, and one that is cut off hears nothing."""
        line = self._line
        give_up_at = line.clock.now() + seconds
        await line.clock.sleep_until(line.clock.now())
        if line.is_cut:
            await silence(endpoint, line, give_up_at)

    def _forget(self, task: asyncio.Task[Answer]) -> None:
        self._on_the_way.discard(task)
        if not task.cancelled():
            task.exception()  # nobody is left to look


class LineFeed:
    """The feed of a watch (the port `streams.Feed`) over a `Line`. One that was cut off stays silent, also when the line is
    restored. The watch notices, and continues with another one after its last event."""

    def __init__(self, inner: Feed, endpoint: str, line: Line) -> None:
        self.revision: int = inner.revision
        self._inner = inner
        self._endpoint = endpoint
        self._line = line
        self._is_cut_off = False
        self._reading: asyncio.Task[list[Record]] | None = (
            None  # continues when its reader is cancelled
        )

    async def read(self, seconds: float) -> list[Record]:
        """As the port says."""
        line = self._line
        give_up_at = line.clock.now() + seconds
        if not (self._is_cut_off or line.is_cut):
            reading = self._reading or asyncio.create_task(self._inner.read(seconds))
            self._reading = reading
            if await line.carries(reading):
                self._reading = None
                self.revision = self._inner.revision
                return reading.result()
        self._is_cut_off = True
        return await silence(self._endpoint, line, give_up_at)

    def close(self) -> None:
        """As the port says."""
        if self._reading is not None:
            self._reading.cancel()
        self._inner.close()


async def silence(endpoint: str, line: Line, give_up_at: float) -> NoReturn:
    """Nothing comes, until the client gives up."""
    await line.clock.sleep_until(give_up_at)
    raise NoAnswer(f"{endpoint} did not answer in time")
