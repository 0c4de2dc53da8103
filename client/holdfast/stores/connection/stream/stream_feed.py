"""An event feed on the WebSocket stream that also carries the client's requests.

Flow control is credit-based: the node sends only as many events as the client has allowed, and reading grants more credit.
A slow reader therefore never blocks the connection, and its backlog stays in the node's event log.
"""

from __future__ import annotations

import asyncio
from typing import TYPE_CHECKING, Any

from holdfast.protocol import stream_entries, stream_wire
from holdfast.results.history import parse_event_record
from holdfast.stores.connection.error_responses import error_from_response, response_from_http
from holdfast.stores.connection.silence import HEARTBEAT_LATE_SECONDS_MAX, SilenceTimer
from holdfast.stores.connection.transport import NoResponse

if TYPE_CHECKING:
    from holdfast.results.records import Record
    from holdfast.runtime.clock import Clock
    from holdfast.stores.connection.stream.stream_connection import StreamConnection
    from holdfast.stores.connection.stream.stream_frames import Entry


class StreamFeed:
    """An event feed that is multiplexed on a stream connection."""

    def __init__(self, connection: StreamConnection, clock: Clock, endpoint: str) -> None:
        """Register the feed on the connection, or raise `NotSent` if the connection is closed."""
        self.revision: int = 0
        self._connection = connection
        self._clock = clock
        self._endpoint = endpoint
        self._number = connection.add_watch(self)
        self._events: list[dict[str, Any]] = []
        self._received_revision = 0
        self._consumed = 0  # events read since the last credit
        self._error: Exception | None = None
        self._message_arrived = asyncio.Event()
        self._silence = SilenceTimer(clock)
        self._silence.heartbeat_ms = connection.heartbeat_ms

    async def start_watch(self, prefix: str, after: int | None, seconds: float) -> None:
        """Start the watch and wait until the node reports its starting revision."""
        try:
            self._connection.send_watch_message(
                stream_entries.WatchEntry(self._number, prefix, after)
            )
            await self._wait_for_message(seconds)
        except BaseException:
            self.close()
            raise

    async def read(self, seconds: float) -> list[Record]:
        """Return the next batch of events, and grant the node credit for those already consumed."""
        # Grant credit half a window at a time: the node never runs out while the reader waits, and few messages are needed.
        if self._consumed >= stream_wire.EVENTS_WINDOW_MAX // 2:
            self._connection.send_watch_message(
                stream_entries.WatchCreditEntry(self._number, self._consumed)
            )
            self._consumed = 0
        if self.revision == self._received_revision:
            await self._wait_for_message(seconds)
        events, self._events = self._events, []
        self.revision = self._received_revision
        self._consumed += len(events)
        try:
            return [parse_event_record(each) for each in events]
        except (ValueError, LookupError, TypeError) as error:
            raise NoResponse(f"{self._endpoint} sent an event that cannot be read") from error

    def close(self) -> None:
        """Cancel the watch on the node, leaving the connection open."""
        self._connection.cancel_watch(self._number)

    def on_message(self, entry: Entry | None) -> None:
        """Handle a message for this watch, or None when the connection has closed."""
        if entry is None:
            self._error = NoResponse(f"the stream to {self._endpoint} ended")
        elif type(entry) is stream_entries.WatchStartedEntry:
            self.revision = self._received_revision = entry.after
        elif type(entry) is stream_entries.EventsEntry:
            self._events += entry.events
            self._received_revision = entry.revision
        elif type(entry) is stream_entries.ProblemEntry:
            now = self._clock.now()
            response = response_from_http(entry.status, entry.problem, now, self._endpoint)
            self._error = error_from_response(response)
        self._message_arrived.set()

    async def _wait_for_message(self, seconds: float) -> None:
        """Wait for the next watch message; raise `NoResponse` or `Refused` if the feed has ended."""
        began = self._clock.now()
        try:
            await self._silence.wait_for(self._message_arrived.wait, seconds)
        except TimeoutError as error:
            due_at = self._clock.now() - HEARTBEAT_LATE_SECONDS_MAX
            self._connection.close_if_silent_since(max(began, due_at))
            raise NoResponse(f"{self._endpoint} sent no event or heartbeat in time") from error
        if self._error is not None:
            raise self._error
        self._message_arrived.clear()
