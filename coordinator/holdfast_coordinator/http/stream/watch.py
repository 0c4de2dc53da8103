"""Event watches on a WebSocket connection, with credit-based flow control.

A watch stores only a revision and the client's remaining credit, and reads the event log on demand, so a slow client
costs no memory. If the log drops unread records, the watch ends with an error. Ordering, start position and heartbeats
match `GET /v1/events`. A heartbeat carries a revision from which the client can resume even if no event matched its
prefix.
"""

from __future__ import annotations

import asyncio
import contextlib
from typing import TYPE_CHECKING, Any, Final, Protocol

from holdfast.protocol import fields, stream_wire
from holdfast.protocol.history.history_views import build_event_view
from holdfast.protocol.history.watching import events_dropped_problem
from holdfast.protocol.problems import Problem
from holdfast.protocol.stream_entries import EventsEntry, WatchStartedEntry
from holdfast.table.event_log import NoLongerKept
from holdfast_coordinator.http.routes.events import resolve_start_revision

if TYPE_CHECKING:
    from collections.abc import Awaitable

    from holdfast.protocol.stream_entries import Entry, WatchEntry
    from holdfast_coordinator.http.auth.rights import ReadableKeys
    from holdfast_coordinator.http.routes.handler_context import HandlerContext
    from holdfast_coordinator.http.stream.watchers import WatcherRegistry

EVENTS_PER_ENTRY_MAX: Final = 32
"""The number of events at which a watch sends a frame. On a slow link, a client would take a long frame for a missed heartbeat."""

RESULT_CHARACTERS_PER_ENTRY: Final = 16 * 1024
"""The total size of the results in queued events at which a watch sends the events at once, in a separate frame.

Backpressure counts only written bytes. A whole window of events with two results each would make one frame of 8 MiB.
"""


class WatchConnection(Protocol):
    """The connection through which a watch sends events to its client."""

    def queue_entry(self, entry: Entry) -> None:
        """Append an entry to the next outgoing frame."""

    def flush(self) -> None:
        """Send the queued messages to the client now."""

    def queue_error(self, call: int, problem: Problem) -> None:
        """Queue an error response for request number `call`."""

    def wait_until_writable(self) -> Awaitable[bool]:
        """Wait for room in the send buffer, returning False if the connection was aborted instead."""
        ...


class EventWatch:
    """One WebSocket client's subscription to the lock events under some key prefixes."""

    def __init__(
        self,
        context: HandlerContext,
        watchers: WatcherRegistry,
        connection: WatchConnection,
        entry: WatchEntry,
        readable: ReadableKeys,
        heartbeat_seconds: float,
    ) -> None:
        """Validate the watch request and register the watcher.

        The caller must call `watchers.unregister` later, even if `run` never starts.

        Raises:
            Problem: The window is invalid, or the node has too many watchers or does not follow the log.
        """
        self.call: Final = entry.call
        self._readable = readable
        fields.validate_range("window", entry.window, 1, stream_wire.EVENTS_WINDOW_MAX)
        watchers.register(context.limits.watchers_max)
        self._after = entry.after
        self._credit = entry.window
        self._has_credit = asyncio.Event()
        self._context = context
        self._watchers = watchers
        self._connection = connection
        self._heartbeat_seconds = heartbeat_seconds
        self._next_heartbeat_at = 0.0
        self._result_characters = 0

    def add_credit(self, count: int) -> None:
        """Allow `count` more events to be sent, raising `Problem` if that exceeds the maximum window."""
        fields.validate_range("count", count, 1, stream_wire.EVENTS_WINDOW_MAX - self._credit)
        self._credit += count
        self._has_credit.set()

    async def run(self) -> None:
        """Confirm the watch to the client and send events until the watch fails or is cancelled."""
        try:
            after = await resolve_start_revision(self._context, self._after)
            first = (await self._context.node.readable_table()).event_log.first_revision
            self._queue_entry_and_reset_heartbeat(WatchStartedEntry(self.call, after, first))
            self._context.metrics.count_watch_ended(await self._stream_events(after))
        except Problem as problem:
            self._connection.queue_error(self.call, problem)
        except NoLongerKept:
            self._context.metrics.count_watch_ended("no_longer_kept")
            event_log = (await self._context.node.readable_table()).event_log
            self._connection.queue_error(
                self.call, events_dropped_problem(event_log.first_revision)
            )

    async def _stream_events(self, after: int) -> str:
        """Send the events after a revision until the watch must end, and return the reason.

        Raises:
            NoLongerKept: The event log dropped records that the client has not received.
        """
        watchers = self._watchers
        while not watchers.stopping:
            try:
                records = await watchers.read_events_after(after)
            except Problem as problem:
                self._connection.queue_error(self.call, problem)
                return problem.code.value
            events: list[Any] = []
            for record in records:
                keys = list(filter(self._readable.includes, record.keys))
                if keys:
                    is_large = self._result_characters >= RESULT_CHARACTERS_PER_ENTRY
                    if self._credit == 0 or len(events) == EVENTS_PER_ENTRY_MAX or is_large:
                        if not await self._send_events(events, after):
                            return "slow_reader"
                        events = []
                    events.append(build_event_view(record, keys))
                    self._credit -= 1
                    if record.kind == "resolved":
                        self._result_characters += len(record.mode or "")
                after = record.revision
            if not await self._send_events(events, after):
                return "slow_reader"
            if not records:
                with contextlib.suppress(TimeoutError):
                    async with asyncio.timeout_at(self._next_heartbeat_at):
                        await watchers.wait_for_events(after)
        return "stopping"

    async def _send_events(self, events: list[Any], revision: int) -> bool:
        """Send a batch of events or a due heartbeat, then wait for credit; return False if the connection was aborted."""
        if events or asyncio.get_running_loop().time() >= self._next_heartbeat_at:
            self._queue_entry_and_reset_heartbeat(EventsEntry(self.call, events, revision))
            is_large = self._result_characters >= RESULT_CHARACTERS_PER_ENTRY
            if is_large or len(events) == EVENTS_PER_ENTRY_MAX:
                self._result_characters = 0
                self._connection.flush()
                await asyncio.sleep(0)  # a fast reader causes no other pause
            if not await self._connection.wait_until_writable():
                return False
        while self._credit == 0:
            self._has_credit.clear()
            await self._has_credit.wait()
        return True

    def _queue_entry_and_reset_heartbeat(self, entry: Entry) -> None:
        self._connection.queue_entry(entry)
        self._next_heartbeat_at = asyncio.get_running_loop().time() + self._heartbeat_seconds
