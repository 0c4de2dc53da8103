"""Follows events without gaps: `async for event in client.watch("payments/")`.

Rules:
* Events come in the order of the log, each once. If a node fails, the watch continues at the next one after the last revision
  that it received; all nodes have the same revisions.
* If the cluster has already dropped the next events, the watch raises `NoLongerKept`, or returns a `Restarted` if that was asked
  for. `Restarted` comes after the new stream has begun, so a state that is read after it is complete.
* Nothing is missed from the moment at which the block is entered. The buffer for a slow reader is limited; if it is too slow, the
  node ends the watch, which then resumes where it was.
* Events come on the stream of the client if there is one, and otherwise as server-sent events. Both give the same events.
It does not know locks: an event is a record.
"""

from __future__ import annotations

from collections import deque
from typing import TYPE_CHECKING, Final, TypeAlias

from holdfast.connection import retry
from holdfast.connection.attempts import EventTransport, NoAnswer, NotSent
from holdfast.connection.requester import ATTEMPT_SECONDS, unreachable
from holdfast.connection.retry import Failure
from holdfast.errors import (
    BadRequest,
    HoldfastError,
    NoLongerKept,
    Refused,
    Unreachable,
    Unsuitable,
)
from holdfast.results.records import Record, Restarted

if TYPE_CHECKING:
    from collections.abc import Callable
    from types import TracebackType

    from holdfast.connection.attempts import Feed, Transport
    from holdfast.connection.http import Endpoints
    from holdfast.runtime.clock import Clock

Event: TypeAlias = Record | Restarted

QUIET_SECONDS_MAX: Final = 25.0
"""A node gives a sign of life every 10 s: after two that did not come the connection is dead."""


class NoEvents(Unsuitable, Refused):
    """Unsuitable like every other call that a store lacks; and `Refused`, as programs for 0.1.0 expect."""


class Source:
    """How a watch reaches the cluster: what it needs of its client."""

    def __init__(
        self,
        transport: Transport,
        endpoints: Endpoints,
        clock: Clock,
        draw: Callable[[], float],
        patience: float,
        *,
        has_answered: bool = False,
    ) -> None:
        """`endpoints`: its own, because a watch may use another node than the locks. `has_answered`: whether any node ever did.
        If none ever did and none is reachable, the watch raises at once."""
        if not isinstance(transport, EventTransport):
            raise NoEvents(
                "this store keeps no events: a cluster and memory:// do (require='calls=all' refuses such a store when connecting)",
                code="not_found",
            )
        self.transport: EventTransport = transport
        self.endpoints = endpoints
        self.clock = clock
        self.patience = patience
        self.has_answered: bool = has_answered
        self._hopeless = 0  # attempts in a row after which the endpoint was not worth another one
        self._draw = draw
        self._policy = retry.Policy()

    def failed(self, error: NotSent | NoAnswer) -> Unreachable:
        """What to tell of an attempt that failed, should it have been the last one."""
        if isinstance(error, NoAnswer):
            self._hopeless = 0
            return Unreachable(str(error))
        self._hopeless = self._hopeless + 1 if error.is_lasting else 0
        return unreachable(error)

    async def pause(self, failure: Failure, attempts: int, give_up_at: float) -> bool:
        """Wait before the next attempt. False: it is time to give up."""
        if self._hopeless >= len(self.endpoints) and not self.has_answered:
            return False
        now = self.clock.now()
        delay = retry.decide(
            self._policy,
            failure=failure,
            attempts=attempts,
            endpoints=len(self.endpoints),
            now=now,
            give_up_at=give_up_at,
            draw=self._draw(),
        )
        if delay:
            await self.clock.sleep_until(now + delay)
        return delay is not None


class Watch:
    """Made by `AsyncClient.watch`. For one task at a time."""

    def __init__(
        self, source: Source, prefix: str, *, after: int | None = None, restart: bool = False
    ) -> None:
        self._source = source
        self._prefix = prefix
        self._restart = restart
        self._received = after
        self._yielded = after
        self._ready: deque[Event] = deque()
        self._feed: Feed | None = None
        self._has_begun = self._is_closed = self._is_restarting = False
        self._failures = 0  # feeds and attempts in a row that brought nothing

    @property
    def revision(self) -> int | None:
        """Everything up to it has been handed out (or did not concern the prefix): pass it as `after` to continue later,
        elsewhere. None: it has not begun."""
        return self._yielded if self._ready else self._received

    async def begin(self) -> None:
        """Return when the watch has begun. Raises as iterating does."""
        while not self._has_begun:
            await self._fill()

    def __aiter__(self) -> Watch:
        return self

    async def __anext__(self) -> Event:
        """The next event, however long that takes. Raises `NoLongerKept`; `Unreachable` if no node could be reached for the
        client's `timeout` (iterate on: nothing is lost by that); `LimitReached`, `BadRequest` and the other refusals. Being
        cancelled loses no event."""
        while not self._ready:
            if self._is_closed:
                raise StopAsyncIteration
            await self._fill()
        event = self._ready.popleft()
        self._yielded = event.revision
        return event

    async def __aenter__(self) -> Watch:
        await self.begin()
        return self

    async def __aexit__(
        self,
        exc_type: type[BaseException] | None,
        exc: BaseException | None,
        traceback: TracebackType | None,
    ) -> None:
        self.close()

    def close(self) -> None:
        """End it, here and at the node. The iteration returns the events that have arrived, and then ends."""
        self._is_closed = True
        self._drop()

    async def _fill(self) -> None:
        """Take what has come, connecting first if there is no feed."""
        feed = self._feed
        if feed is None:
            await self._connect()
            return
        try:
            records = await feed.read(QUIET_SECONDS_MAX)
        except NoLongerKept as error:
            self._lost(error.detail, error.first_revision)
        except (NoAnswer, Refused):
            self._failed()
        else:
            self._failures = 0
            received = self._received or 0
            # A node would have to break its promise for one of these to be old; handing it out twice would break ours.
            self._ready += [each for each in records if each.revision > received]
            self._received = max(received, feed.revision)

    # -- connecting

    async def _connect(self) -> None:
        source = self._source
        give_up_at = source.clock.now() + source.patience
        while True:
            endpoint = source.endpoints.current
            problem = await self._attempt(endpoint)
            if problem is None:
                return
            source.endpoints.failed(endpoint)
            self._failures += 1
            if not await source.pause(Failure.UNKNOWN, self._failures, give_up_at):
                raise problem

    async def _attempt(self, endpoint: str) -> HoldfastError | None:
        """Begin a feed, or say why not here; raises what would be the same everywhere."""
        try:
            feed = await self._source.transport.open_feed(
                endpoint, self._prefix, self._received, seconds=ATTEMPT_SECONDS
            )
        except (NotSent, NoAnswer) as failed:
            return self._source.failed(failed)
        except NoLongerKept as error:
            self._lost(error.detail, error.first_revision)
        except Refused as error:
            if self._has_begun and isinstance(error, BadRequest):  # it was restored from a backup
                self._lost("the numbers of this cluster begin anew", 0)
            elif error.status >= 429:
                return error
            else:
                raise
        else:
            self._begun(feed)
        return None

    def _begun(self, feed: Feed) -> None:
        self._feed = feed
        self._has_begun = self._source.has_answered = True
        if self._received is None:
            self._received = self._yielded = feed.revision
        if self._is_restarting:
            self._is_restarting = False
            self._ready.append(Restarted(feed.revision))

    def _failed(self) -> None:
        """The feed has ended, and the cause is its node."""
        self._drop()
        self._source.endpoints.failed(self._source.endpoints.current)
        self._failures += 1

    def _lost(self, detail: str, first_revision: int) -> None:
        self._drop()
        if not self._restart:
            raise NoLongerKept(
                f"events were dropped that this watch has not had: {detail}",
                detail=detail,
                first_revision=first_revision,
            )
        self._is_restarting = True
        self._received = None

    def _drop(self) -> None:
        feed, self._feed = self._feed, None
        if feed is not None:
            feed.close()
