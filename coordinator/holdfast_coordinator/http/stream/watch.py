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
from holdfast.protocol.history_views import record_view
from holdfast.protocol.problems import Problem
from holdfast.protocol.watching import dropped
from holdfast.table.event_log import NoLongerKept
from holdfast_coordinator.http.routes.events import start_after

if TYPE_CHECKING:
    from collections.abc import Awaitable, Sequence

    from holdfast_coordinator.http.routes.calls import Calls
    from holdfast_coordinator.http.stream.frames import WatchEntry
    from holdfast_coordinator.http.stream.watchers import Watchers

EVENTS_PER_ENTRY_MAX: Final = 32
"""Maximum events sent between two checks for backpressure on the connection."""


class Speaker(Protocol):
    """The connection through which a watch sends events to its client."""

    def say(self, entry: Sequence[Any]) -> None:
        """Append an entry to the next outgoing frame."""

    def refuse(self, call: int, problem: Problem) -> None:
        """Queue an error response for request number `call`."""

    def taken(self) -> Awaitable[bool]:
        """Wait for room in the send buffer, returning False if the connection was aborted instead."""
        ...


class Watch:
    """One WebSocket client's subscription to the lock events under some key prefixes."""

    def __init__(
        self,
        calls: Calls,
        watchers: Watchers,
        speaker: Speaker,
        entry: WatchEntry,
        prefixes: tuple[str, ...],
        heartbeat_seconds: float,
    ) -> None:
        """Validate the watch request and register the watcher.

        The caller must call `watchers.unregister` later, even if `run` never starts.

        Raises:
            Problem: The window is invalid, or the node has too many watchers.
        """
        self.call: Final = entry.call
        self._prefixes = prefixes
        fields.in_range("window", entry.window, 1, stream_wire.EVENTS_WINDOW_MAX)
        watchers.enter(calls.limits.watchers_max)
        self._after = entry.after
        self._room = entry.window
        self._has_room = asyncio.Event()
        self._calls = calls
        self._watchers = watchers
        self._speaker = speaker
        self._heartbeat_seconds = heartbeat_seconds
        self._quiet_until = 0.0

    def more(self, count: int) -> None:
        """Allow `count` more events to be sent, raising `Problem` if that exceeds the maximum window."""
        fields.in_range("count", count, 1, stream_wire.EVENTS_WINDOW_MAX - self._room)
        self._room += count
        self._has_room.set()

    async def run(self) -> None:
        """Confirm the watch to the client and send events until the watch fails or is cancelled."""
        try:
            after = await start_after(self._calls, self._after)
            first = (await self._calls.node.whole()).event_log.first_revision
            self._say((stream_wire.WATCH, self.call, after, first))
            self._ended(await self._follow(after))
        except Problem as problem:
            self._speaker.refuse(self.call, problem)
        except NoLongerKept:
            self._ended("no_longer_kept")
            event_log = (await self._calls.node.whole()).event_log
            self._speaker.refuse(self.call, dropped(event_log.first_revision))

    async def _follow(self, after: int) -> str:
        """Send the events after a revision until the watch must end, and return the reason.

        Raises:
            NoLongerKept: The event log dropped records that the client has not received.
        """
        watchers = self._watchers
        while not watchers.stopping:
            records = await watchers.read(after)
            events: list[Any] = []
            for record in records:
                keys = [key for key in record.keys if key.startswith(self._prefixes)]
                if keys:
                    if self._room == 0 or len(events) == EVENTS_PER_ENTRY_MAX:
                        if not await self._send(events, after):
                            return "slow_reader"
                        events = []
                    events.append(record_view(record, keys))
                    self._room -= 1
                after = record.revision
            if not await self._send(events, after):
                return "slow_reader"
            if not records:
                with contextlib.suppress(TimeoutError):
                    async with asyncio.timeout_at(self._quiet_until):
                        await watchers.grown(after)
        return "stopping"

    async def _send(self, events: list[Any], revision: int) -> bool:
        """Send a batch of events or a due heartbeat, then wait for credit; return False if the connection was aborted."""
        if events or asyncio.get_running_loop().time() >= self._quiet_until:
            self._say((stream_wire.EVENTS, self.call, events, revision))
            if not await self._speaker.taken():
                return False
        while self._room == 0:
            self._has_room.clear()
            await self._has_room.wait()
        return True

    def _say(self, entry: Sequence[Any]) -> None:
        self._speaker.say(entry)
        self._quiet_until = asyncio.get_running_loop().time() + self._heartbeat_seconds

    def _ended(self, reason: str) -> None:
        self._calls.metrics.count_watch_ended(reason)
