"""Events on the stream: what `/v1/events` tells, on the connection that a client has anyway, and as fast as it says.

Rule: a watch keeps only a revision and how many events its client has room for; events are read from the event log when there
is room. So a slow client costs no memory; if it is so slow that records are dropped meanwhile, it is told, and the watch
is over. Order, gaps and the beginning are those of `events`, and so are the signs of life: each has a revision, from which a client
resumes although nothing of its prefix happened. It knows a connection only as something that says entries.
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
"""Between two looks at whether the connection takes what it is sent."""


class Speaker(Protocol):
    """The connection of a watch."""

    def say(self, entry: Sequence[Any]) -> None: ...

    def refuse(self, call: int, problem: Problem) -> None: ...

    def taken(self) -> Awaitable[bool]:
        """Returns when there is room on the connection. False: there will be none."""
        ...


class Watch:
    """One watch of one connection: `run` until it is cancelled, or over."""

    def __init__(
        self,
        calls: Calls,
        watchers: Watchers,
        speaker: Speaker,
        entry: WatchEntry,
        prefixes: tuple[str, ...],
        heartbeat_seconds: float,
    ) -> None:
        """`prefixes`: of the keys that are told; `heartbeat_seconds`: see `Patience`. Raises `Problem`. It counts as a watcher from
        now on, whether or not `run` ever begins: until `watchers.leave`."""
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
        """The client has room for so many more. Raises `Problem` for more than a window may be."""
        fields.in_range("count", count, 1, stream_wire.EVENTS_WINDOW_MAX - self._room)
        self._room += count
        self._has_room.set()

    async def run(self) -> None:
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
        """Until the watch has to end; the answer says why. Raises `NoLongerKept`."""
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
        """Say what happened up to `revision`, or, if it is time for a sign of life, that nothing did. False: the connection takes
        nothing any more."""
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
