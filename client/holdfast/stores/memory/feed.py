"""Watch feeds and history exports of the memory store.

A feed stores only a revision, and reads its events from the lock table's event log.
"""

from __future__ import annotations

import asyncio
import contextlib
from typing import TYPE_CHECKING, Final

import msgspec

from holdfast.errors import NoLongerKept
from holdfast.protocol.history.watching import events_dropped_problem, filter_events_by_prefix
from holdfast.results.parsing import parse_event_record
from holdfast.table import NoLongerKept as Dropped

if TYPE_CHECKING:
    from collections.abc import Iterator

    from holdfast.results.records import Record
    from holdfast.stores.memory.node import ExpiryTimer, MemoryNode
    from holdfast.table import Machine
    from holdfast.table.event_log import EventRecord as LogRecord

RECORDS_PER_STEP_MAX: Final = 256
"""The maximum number of events read while the table is locked; about two milliseconds of work."""


class MemoryFeed:
    """An event feed that reads the in-process event log. It never times out."""

    def __init__(self, node: MemoryNode, keeper: ExpiryTimer, prefix: str, after: int) -> None:
        self.revision: int = after
        self._node = node
        self._keeper = keeper
        self._prefixes = (prefix,)
        self._loop = asyncio.get_running_loop()
        self._has_new_events = asyncio.Event()
        self._subscription = node.add_event_listener(self._on_new_events)

    async def read(self, seconds: float) -> list[Record]:
        """Wait for new events and return those under the prefix; raise `NoLongerKept` if some were dropped."""
        while True:
            self._has_new_events.clear()
            try:
                records = self._node.query_table(self._read_batch)
            except Dropped:
                first_revision = self._node.query_table(
                    lambda table: table.event_log.first_revision
                )
                detail = events_dropped_problem(first_revision).detail
                raise NoLongerKept(detail, detail=detail, first_revision=first_revision) from None
            if records:
                events = filter_events_by_prefix(self._prefixes, records)
                self.revision = records[-1].revision
                return [parse_event_record(msgspec.to_builtins(each)) for each in events]
            with self._keeper:  # expiries produce events too
                await self._has_new_events.wait()

    def close(self) -> None:
        """Unsubscribe from the lock table's events."""
        self._node.remove_event_listener(self._subscription)

    def _read_batch(self, machine: Machine) -> list[LogRecord]:
        return machine.event_log.read(self.revision, RECORDS_PER_STEP_MAX)

    def _on_new_events(self) -> None:
        # A closed loop has no reader to wake.
        with contextlib.suppress(RuntimeError):
            self._loop.call_soon_threadsafe(self._has_new_events.set)


class ExportStream:
    """A byte stream that yields the chunks of an in-process history export."""

    def __init__(self, chunks: Iterator[bytes]) -> None:
        self._chunks = chunks

    async def read(self, seconds: float) -> bytes:
        """Return the next chunk of the export, or empty bytes at its end."""
        await asyncio.sleep(0)
        return next(self._chunks, b"")

    def close(self) -> None:
        """Do nothing, because an in-process export holds no connection."""
