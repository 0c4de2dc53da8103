"""The simulated network between one client and the test cluster.

A dropped request has no effect; a dropped response follows a request that took effect. Messages in flight during a
partition stay lost after it heals. A paused client neither sends nor receives.
"""

from __future__ import annotations

import asyncio
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Any, Final, Literal, NoReturn

from holdfast.protocol import bodies
from holdfast.protocol.requests import CloseSessionBody, RenewBody
from holdfast.stores.connection.transport import EventTransport, NoResponse

if TYPE_CHECKING:
    from holdfast.protocol.requests import Request
    from holdfast.results.records import Record
    from holdfast.stores.connection.transport import ByteStream, EventFeed, Response
    from holdfast.testing.clock import ClientClock

CallName = Literal[
    "open",
    "renew",
    "close",
    "acquire",
    "release",
    "cancel",
    "complete",
    "checkpoint",
    "mark",
    "read",
]

LossDirection = Literal["request", "reply"]

REQUEST_TYPES: Final[dict[CallName, type[Request]]] = {
    "open": bodies.OpenSessionBody,
    "renew": RenewBody,
    "close": CloseSessionBody,
    "acquire": bodies.AcquireBody,
    "release": bodies.ReleaseBody,
    "cancel": bodies.CancelBody,
    "complete": bodies.CompleteBody,
    "checkpoint": bodies.CheckpointBody,
    "mark": bodies.MarkBody,
    "read": bodies.ReadLocksBody,
}


@dataclass(frozen=True, slots=True)
class ScheduledLoss:
    """A scheduled drop of the next request of one type, or of its response, on one link or on any."""

    request_type: type[Request]
    direction: LossDirection
    link: LinkState | None


@dataclass(slots=True, eq=False)
class LinkState:
    """The simulated faults of one client: partition, pause and message losses."""

    clock: ClientClock
    is_cut: bool = False
    losses: list[ScheduledLoss] = field(default_factory=list)
    """The scheduled message losses, shared by all clients of a cluster."""
    _watchers: list[tuple[asyncio.AbstractEventLoop, asyncio.Event]] = field(default_factory=list)

    def start_partition(self) -> None:
        """Partition the client, dropping messages in both directions, including those in flight."""
        self.is_cut = True
        for loop, event in list(self._watchers):
            if not loop.is_closed():
                loop.call_soon_threadsafe(event.set)

    def end_partition(self) -> None:
        """End the client's partition."""
        self.is_cut = False

    def consume_scheduled_loss(self, request_type: type[Request]) -> LossDirection | None:
        """Consume a scheduled loss for this request type, and return which direction to drop, or None."""
        for each in self.losses:
            if each.request_type is request_type and each.link in (None, self):
                self.losses.remove(each)
                return each.direction
        return None

    async def wait_for_delivery(self, task: asyncio.Task[Any]) -> bool:
        """Wait until the task's result reaches the client; return False if a partition comes first. The task keeps running."""
        partitioned = asyncio.Event()
        self._watchers.append((asyncio.get_running_loop(), partitioned))
        partition_wait = asyncio.create_task(partitioned.wait())
        try:
            await asyncio.wait({task, partition_wait}, return_when=asyncio.FIRST_COMPLETED)
            if not task.done():
                return False
            await self.clock.sleep_until(self.clock.now())  # blocks while paused
            return not self.is_cut
        finally:
            partition_wait.cancel()
            self._watchers = [each for each in self._watchers if each[1] is not partitioned]


class FaultInjectingTransport:
    """A transport wrapper that applies a client's simulated faults."""

    def __init__(self, inner: EventTransport, link: LinkState) -> None:
        self._inner = inner
        self._link = link
        self._in_flight: set[asyncio.Task[Response]] = set()

    async def send_once(self, endpoint: str, request: Request, *, seconds: float) -> Response:
        """Forward one request, unless a simulated fault drops the request or its response."""
        link = self._link
        give_up_at = link.clock.now() + seconds
        await link.clock.sleep_until(link.clock.now())  # blocks while paused
        loss = link.consume_scheduled_loss(type(request))
        if link.is_cut:
            return await simulate_timeout(endpoint, link, give_up_at)
        if loss == "request":
            raise NoResponse(f"{endpoint}: the request was lost")
        execution = asyncio.create_task(self._inner.send_once(endpoint, request, seconds=seconds))
        try:
            has_arrived = await link.wait_for_delivery(execution)
        except asyncio.CancelledError:
            execution.cancel()
            raise
        if not has_arrived:
            if not execution.done():  # the cluster continues with it
                self._in_flight.add(execution)
                execution.add_done_callback(self._discard_finished_task)
            return await simulate_timeout(endpoint, link, give_up_at)
        response = execution.result()
        if loss == "reply":
            raise NoResponse(f"{endpoint}: the reply was lost")
        return response

    async def open_feed(
        self, endpoint: str, prefix: str, after: int | None, *, seconds: float
    ) -> FaultInjectingFeed:
        """Open an event feed that is subject to the client's simulated faults."""
        await self._wait_until_reachable(endpoint, seconds)
        feed = await self._inner.open_feed(endpoint, prefix, after, seconds=seconds)
        return FaultInjectingFeed(feed, endpoint, self._link)

    async def open_export(self, endpoint: str, after: int, *, seconds: float) -> ByteStream:
        """Start an event log export. Faults do not interrupt it once it has started."""
        await self._wait_until_reachable(endpoint, seconds)
        return await self._inner.open_export(endpoint, after, seconds=seconds)

    async def aclose(self) -> None:
        """Cancel the requests still in flight and close the wrapped transport."""
        for task in self._in_flight:
            task.cancel()
        await self._inner.aclose()

    async def _wait_until_reachable(self, endpoint: str, seconds: float) -> None:
        """Wait while the client is paused, and time out if it is partitioned."""
        link = self._link
        give_up_at = link.clock.now() + seconds
        await link.clock.sleep_until(link.clock.now())
        if link.is_cut:
            await simulate_timeout(endpoint, link, give_up_at)

    def _discard_finished_task(self, task: asyncio.Task[Response]) -> None:
        self._in_flight.discard(task)
        if not task.cancelled():
            task.exception()  # retrieve it to avoid asyncio's warning


class FaultInjectingFeed:
    """An event feed that goes permanently silent after a partition, so that its watch must reconnect."""

    def __init__(self, inner: EventFeed, endpoint: str, link: LinkState) -> None:
        self.revision: int = inner.revision
        self._inner = inner
        self._endpoint = endpoint
        self._link = link
        self._is_cut_off = False
        self._reading: asyncio.Task[list[Record]] | None = None  # survives a cancelled read

    async def read(self, seconds: float) -> list[Record]:
        """Return the next events, or time out if a partition has broken the feed."""
        link = self._link
        give_up_at = link.clock.now() + seconds
        if not (self._is_cut_off or link.is_cut):
            reading = self._reading or asyncio.create_task(self._inner.read(seconds))
            self._reading = reading
            if await link.wait_for_delivery(reading):
                self._reading = None
                self.revision = self._inner.revision
                return reading.result()
        self._is_cut_off = True
        return await simulate_timeout(self._endpoint, link, give_up_at)

    def close(self) -> None:
        """Cancel the running read and close the wrapped feed."""
        if self._reading is not None:
            self._reading.cancel()
        self._inner.close()


async def simulate_timeout(endpoint: str, link: LinkState, give_up_at: float) -> NoReturn:
    """Sleep until the deadline, then raise `NoResponse`."""
    await link.clock.wait_for_lost_message(give_up_at)
    raise NoResponse(f"{endpoint} did not respond in time")
