"""Watches, which deliver lock events in log order, once each and without gaps.

* If a node fails, falls silent, is cut off or drops a slow reader, the watch resumes after its last revision. All nodes have
  the same revisions.
* If the next events are no longer retained, the watch raises `NoLongerKept`, or yields `Restarted` on request. `Restarted`
  follows the start of the new feed, so state that is read afterwards misses nothing.
"""

from __future__ import annotations

import asyncio
from collections import deque
from typing import TYPE_CHECKING, Final

from holdfast import errors, wire
from holdfast.results.records import Record, Restarted
from holdfast.runtime import forks
from holdfast.runtime.mistakes import refuse_plain_with
from holdfast.stores.connection import retry
from holdfast.stores.connection.failures import unreachable_error
from holdfast.stores.connection.requester import TRY_SECONDS
from holdfast.stores.connection.transport import EventTransport, NoResponse, NotSent

if TYPE_CHECKING:
    from collections.abc import Callable

    from holdfast.runtime.clock import Clock
    from holdfast.stores.connection.endpoints import Endpoints
    from holdfast.stores.connection.transport import EventFeed, Transport

Event = Record | Restarted

IDLE_TIMEOUT_SECONDS: Final = 25.0
"""The silence after which any feed counts as dead. A node's feed ends sooner, when it misses a heartbeat."""

RESUME_TRY_SECONDS: Final = 1.0
"""The time for each of the first tries to resume a watch, which a proxy may give to the same frozen node."""

SHORT_TRIES_MAX: Final = 4
"""The consecutive failures after which a try gets the full `TRY_SECONDS`, because the network may be slow."""


class NoEvents(errors.Unsuitable):
    """The store has no event log."""


class EventSource:
    """The transport, endpoints and retry state that a watch or an export uses to reach the event log."""

    def __init__(
        self,
        transport: Transport,
        endpoints: Endpoints,
        clock: Clock,
        draw: Callable[[], float],
        request_timeout: float,
        *,
        has_responded: bool = False,
        client: object = None,
    ) -> None:
        """Wrap a transport, or raise `NoEvents` if it has no event log.

        `endpoints` is a separate list, because a watch may use another node than the locks. If no node has ever responded
        and none is reachable, the watch fails at once. `client` is kept alive, because its collection would close the transport.
        """
        if not isinstance(transport, EventTransport):
            raise NoEvents(
                "this store keeps no events; use a cluster or memory:// (require='calls=all' checks this when connecting)"
            )
        self.transport: EventTransport = transport
        self.endpoints = endpoints
        self.clock = clock
        self.request_timeout = request_timeout
        self.has_responded: bool = has_responded
        self._lasting_failures = 0  # consecutive failures that a retry would not fix
        self._draw = draw
        self.client = client
        self._policy = retry.RetryPolicy()

    def record_failure(self, error: NotSent | NoResponse) -> errors.Unreachable:
        """Record a failed try and return the error to raise if no retry follows."""
        if isinstance(error, NoResponse):
            self._lasting_failures = 0
            return errors.Unreachable(str(error))
        self._lasting_failures = self._lasting_failures + 1 if error.is_lasting else 0
        return unreachable_error(error)

    async def back_off(self, tries: int, give_up_at: float) -> bool:
        """Back off before the next try; return False if it is time to give up."""
        if self._lasting_failures >= len(self.endpoints) and not self.has_responded:
            return False
        now = self.clock.now()
        delay = retry.next_retry_delay(
            self._policy,
            failure=retry.FailureKind.UNKNOWN,
            tries=tries,
            endpoints=len(self.endpoints),
            now=now,
            give_up_at=give_up_at,
            draw=self._draw(),
        )
        if delay:
            await self.clock.sleep_until(now + delay)
        return delay is not None


class Watch:
    """An asynchronous iterator of lock events, created by `AsyncClient.watch`. Only one task may read at a time.

    Iteration raises `NoLongerKept` if unread events were dropped, `Refused` for other refusals, and `Unreachable` if no
    node with a quorum responds within the client's `timeout`. Iterating again after an error or an interruption continues
    without a gap, or raises again.

    With asyncio, cancelling a read loses no events either.
    """

    def __init__(
        self, source: EventSource, prefix: str, *, after: int | None = None, restart: bool = False
    ) -> None:
        self._source = source
        self._prefix = prefix
        self._restart = restart
        self._received = after
        self._yielded = after
        self._ready: deque[Event] = deque()
        self._feed: EventFeed | None = None
        self._has_begun = self._is_closed = self._is_restarting = False
        self._failures = 0  # consecutive failed feeds and connection tries
        self._forks = forks.count_forks()

    @property
    def revision(self) -> int | None:
        """The revision up to which all events were delivered, or None before the start.

        Pass it as `after` to resume in a new watch.
        """
        return self._yielded if self._ready else self._received

    async def begin(self) -> None:
        """Start the watch and wait until a node has confirmed it.

        Raises:
            NoLongerKept: The requested events were dropped.
            Refused: The request is invalid or not allowed.
            Unreachable: No node responded in time.
        """
        while not self._has_begun:
            await self._fill_buffer()

    def __aiter__(self) -> Watch:
        return self

    async def __anext__(self) -> Event:
        """Wait for the next event, without a time limit."""
        if not await self._wait_for_event():
            raise StopAsyncIteration
        return self._take_event()

    async def __aenter__(self) -> Watch:
        await self.begin()
        return self

    async def __aexit__(self, *_: object) -> None:
        self.close()

    if not TYPE_CHECKING:  # a type checker must go on refusing `with`

        def __enter__(self):
            refuse_plain_with("watch")

        __exit__ = None

    def close(self) -> None:
        """Stop the watch and free its connection.

        Iteration yields the events already received, and then ends.
        """
        self._is_closed, self._source.client = True, None
        if self._forks == forks.count_forks():
            self._close_feed()

    async def _read_events(self) -> list[Event]:
        """Take the events of one read. There are none after a heartbeat, and when the watch has only connected or lost its node."""
        if not self._ready:
            await self._fill_buffer()
        return [self._take_event() for _ in range(len(self._ready))]

    async def _wait_for_event(self) -> bool:
        """Wait until `_take_event` has an event, or return False if the watch is closed. This consumes nothing."""
        while not self._ready and not self._is_closed:
            await self._fill_buffer()
        return bool(self._ready)

    def _take_event(self) -> Event:
        event = self._ready[0]
        self._yielded = event.revision
        del self._ready[0]  # not `popleft`, because a signal handler can raise after any call
        return event

    async def _fill_buffer(self) -> None:
        """Read the next events into the buffer, or connect if there is no feed."""
        if self._forks != forks.count_forks():
            raise errors.ClientClosed(
                "this watch belongs to the parent of this forked process; create a new one here"
            )
        feed = self._feed
        if feed is None:
            await self._connect()
            return
        try:
            records = await feed.read(IDLE_TIMEOUT_SECONDS)
        except errors.NoLongerKept as error:
            self._handle_lost_events(error.detail, error.first_revision)
        except NoResponse, errors.Refused:
            self._fail_over()
        except Exception:
            self._fail_over()  # the feed may have consumed events that it could not parse
            raise
        else:
            self._failures = 0
            received = self._received or 0
            # Drop duplicates, even though a correct node sends none.
            self._ready += [each for each in records if each.revision > received]
            self._received = max(received, feed.revision)

    # -- connecting

    async def _connect(self) -> None:
        source = self._source
        give_up_at = source.clock.now() + source.request_timeout
        while True:
            endpoint = source.endpoints.current
            try:
                problem = await self._try_open_feed(endpoint)
            except asyncio.CancelledError:
                # A caller that polls would otherwise ask the same frozen node every time.
                source.endpoints.fail_over_from(endpoint)
                raise
            if problem is None:
                return
            source.endpoints.fail_over_from(endpoint)
            self._failures += 1
            if not await source.back_off(self._failures, give_up_at):
                raise problem

    async def _try_open_feed(self, endpoint: str) -> errors.HoldfastError | None:
        """Open a feed at one endpoint; return an error that allows failover, and raise one that does not."""
        is_short = self._has_begun and self._failures <= SHORT_TRIES_MAX
        seconds = RESUME_TRY_SECONDS if is_short else TRY_SECONDS
        try:
            feed = await self._source.transport.open_feed(
                endpoint, self._prefix, self._received, seconds=seconds
            )
        except (NotSent, NoResponse) as failed:
            return self._source.record_failure(failed)
        except errors.NoLongerKept as error:
            self._handle_lost_events(error.detail, error.first_revision)
        except errors.Refused as error:
            if self._has_begun and isinstance(error, errors.BadRequest):  # restored from a backup
                self._handle_lost_events("the cluster's revisions restarted, as after a restore", 0)
            elif error.code == wire.Code.NO_LEADER:
                return self._source.record_failure(NoResponse(f"{endpoint}: {error}"))
            elif error.status >= 429:
                return error
            else:
                raise
        else:
            self._on_feed_opened(feed)
        return None

    def _on_feed_opened(self, feed: EventFeed) -> None:
        self._feed = feed
        self._has_begun = self._source.has_responded = True
        if self._received is None:
            self._received = self._yielded = feed.revision
        if self._is_restarting:
            self._is_restarting = False
            self._ready.append(Restarted(feed.revision))

    def _fail_over(self) -> None:
        """Close the broken feed and switch to the next endpoint."""
        self._close_feed()
        self._source.endpoints.fail_over_from(self._source.endpoints.current)
        self._failures += 1

    def _handle_lost_events(self, detail: str, first_revision: int) -> None:
        self._close_feed()
        if not self._restart:
            raise errors.NoLongerKept(
                f"events were dropped before this watch received them: {detail}",
                detail=detail,
                first_revision=first_revision,
            )
        self._is_restarting = True
        self._received = None

    def _close_feed(self) -> None:
        feed, self._feed = self._feed, None
        if feed is not None:
            feed.close()
