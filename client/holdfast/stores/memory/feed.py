"""Events and history of a table in this process: the feed of a watch, and the history as a stream.

Rule: a feed stores only a revision and reads the events from the table's event log, as at a node of a cluster.
"""

from __future__ import annotations

import asyncio
import contextlib
from typing import TYPE_CHECKING, Final

import msgspec

from holdfast.errors import NoLongerKept
from holdfast.protocol.watching import dropped, events_under
from holdfast.results.records import record_of
from holdfast.table import NoLongerKept as Dropped

if TYPE_CHECKING:
    from collections.abc import Iterator

    from holdfast.results.records import Record
    from holdfast.stores.memory.node import MemoryNode, Timekeeper
    from holdfast.table import Machine
    from holdfast.table.event_log import Record as TrailRecord

RECORDS_PER_STEP_MAX: Final = 256
"""Read at once: about two milliseconds."""


class MemoryFeed:
    """See `streams.Feed`. It hears everything, so that it never gives up for silence."""

    def __init__(self, node: MemoryNode, keeper: Timekeeper, prefix: str, after: int) -> None:
        self.revision: int = after
        self._node = node
        self._keeper = keeper
        self._prefixes = (prefix,)
        self._loop = asyncio.get_running_loop()
        self._grown = asyncio.Event()
        self._subscription = node.watch(self._told)

    async def read(self, seconds: float) -> list[Record]:
        while True:
            self._grown.clear()
            try:
                records = self._node.read(self._next)
            except Dropped:
                first_revision = self._node.read(lambda machine: machine.event_log.first_revision)
                detail = dropped(first_revision).detail
                raise NoLongerKept(detail, detail=detail, first_revision=first_revision) from None
            if records:
                events = events_under(self._prefixes, records)
                self.revision = records[-1].revision
                return [record_of(msgspec.to_builtins(each)) for each in events]
            with self._keeper:  # also what only time brings is an event
                await self._grown.wait()

    def close(self) -> None:
        self._node.unwatch(self._subscription)

    def _next(self, machine: Machine) -> list[TrailRecord]:
        return machine.event_log.read(self.revision, RECORDS_PER_STEP_MAX)

    def _told(self) -> None:
        # A loop that has ended reads no events.
        with contextlib.suppress(RuntimeError):
            self._loop.call_soon_threadsafe(self._grown.set)


class MemoryStream:
    """See `streams.Stream`."""

    def __init__(self, pieces: Iterator[bytes]) -> None:
        self._pieces = pieces

    async def read(self, seconds: float) -> bytes:
        await asyncio.sleep(0)
        return next(self._pieces, b"")

    def close(self) -> None:
        """Nothing is open."""
