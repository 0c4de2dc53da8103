"""Incremental search of the event log and its archive for the events of one key.

A busy key may appear in every block, and decoding all of them would block the event loop for longer than an election timeout.
Events are immutable, so pausing does not change the result, except for dropped events, which the horizon reveals. Between steps
a search keeps only its position, because the event log and the archive may be replaced meanwhile.
"""

from __future__ import annotations

from bisect import bisect_right
from typing import TYPE_CHECKING, Final, Protocol

from holdfast import wire
from holdfast.table.event_log import EventQuery, Probe, decode_event_heads, decode_key_events
from holdfast.table.formats.packing import pack

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator

    from holdfast.protocol.operations import KeyHistoryQuery
    from holdfast.table.event_log import EventLog, EventRecord, SealedEventBlock

BLOCKS_PER_STEP: Final = 4
"""Matching event log blocks decoded per search step, which takes one or two milliseconds."""

PROBES_PER_STEP: Final = 24
"""Index reads, or short runs of blocks in memory, per search step, which takes one or two milliseconds."""

BYTES_PER_PROBE: Final = 64 << 10
"""Bytes of blocks in memory that one probe passes over without decoding them."""

type _Visit = tuple[int, int, list[EventRecord] | None]
"""A range of revisions that was searched, with the key's events in it, or None if no block was decoded."""


class IncrementalSearch(Protocol):
    """A search of the history that runs in steps of a few milliseconds."""

    def scan_blocks(self, event_log: EventLog) -> bool:
        """Search the next few blocks and return whether the search is complete."""


class HistorySearch:
    """An incremental search for one page of a key's events.

    `found` holds the events in the query's order. `following` is the revision to continue from, or None on the last page.
    """

    def __init__(self, query: EventQuery, limit: int) -> None:
        self.query = self._rest = query
        self._limit = limit
        self.found: list[EventRecord] = []
        self.following: int | None = None

    @classmethod
    def for_request(cls, read: KeyHistoryQuery) -> HistorySearch:
        """Return the search for a history request."""
        newest_first = read.before is not None
        last = wire.INTEGER_MAX if read.before is None else read.before - 1
        query = EventQuery(read.key, read.after + 1, last, read.from_ms, read.to_ms, newest_first)
        return cls(query, read.limit)

    def scan_blocks(self, event_log: EventLog) -> bool:
        """Search the next few blocks and return whether the page is complete."""
        query, blocks, probes = self._rest, 0, 0
        for first, last, records in _visit_event_log(event_log, query):
            if records is None:
                probes += 1
            else:
                blocks += 1
                for record in reversed(records) if query.newest_first else records:
                    if _matches(query, record) and self._collect(record):
                        return True
            if blocks >= BLOCKS_PER_STEP or probes >= PROBES_PER_STEP:
                if query.newest_first:
                    self._rest = query._replace(last=first - 1)
                else:
                    self._rest = query._replace(first=last + 1)
                return False
        return True

    def _collect(self, record: EventRecord) -> bool:
        """Take the next matching event, and return whether the search is complete."""
        if len(self.found) == self._limit:
            self.following = self.found[-1].revision
            return True
        self.found.append(record)
        return False


class NewestEventSearch(HistorySearch):
    """An incremental search for the newest event of a key that `accept` accepts. `found` has at most that event."""

    def __init__(self, key: str, accept: Callable[[EventRecord], bool]) -> None:
        super().__init__(EventQuery(key, 1, wire.INTEGER_MAX, newest_first=True), 1)
        self._accept = accept

    def _collect(self, record: EventRecord) -> bool:
        if self._accept(record):
            self.found.append(record)
        return bool(self.found)


def _matches(query: EventQuery, record: EventRecord) -> bool:
    is_in_range = query.first <= record.revision <= query.last
    return is_in_range and query.overlaps_time(record.wall_ms, record.wall_ms)


def _visit_event_log(event_log: EventLog, query: EventQuery) -> Iterator[_Visit]:
    parts = (_visit_archive, _visit_sealed_blocks, _visit_open_block)
    for visit in reversed(parts) if query.newest_first else parts:
        yield from visit(event_log, query)


def _visit_archive(event_log: EventLog, query: EventQuery) -> Iterator[_Visit]:
    """Search the archive for the events that are no longer in memory."""
    last = min(query.last, event_log.first_revision_in_memory - 1)
    if event_log.archive is not None and query.first <= last:
        for probe in event_log.archive.probe_blocks(query._replace(last=last)):
            yield probe.first, min(probe.last, last), _decode_probe(probe, query.key)


def _visit_sealed_blocks(event_log: EventLog, query: EventQuery) -> Iterator[_Visit]:
    _, blocks = event_log.copy_blocks_in_memory(query.first - 1)
    blocks = blocks[: bisect_right(blocks, query.last, key=lambda block: block.first)]
    needle, passed = pack(query.key), 0
    for block in reversed(blocks) if query.newest_first else blocks:
        if needle in block.packed:
            is_wanted = _may_have_time(query, block)
            yield (
                block.first,
                block.last,
                decode_key_events(block, query.key) if is_wanted else None,
            )
        elif (passed := passed + len(block.packed)) >= BYTES_PER_PROBE:
            passed = 0
            yield block.first, block.last, None


def _visit_open_block(event_log: EventLog, query: EventQuery) -> Iterator[_Visit]:
    first, last = event_log.open_first, event_log.last_revision
    if max(first, query.first) <= min(last, query.last):
        yield first, last, event_log.events_of_key(query.key, first - 1)


def _decode_probe(probe: Probe, key: str) -> list[EventRecord] | None:
    return None if probe.block is None else decode_key_events(probe.block, key)


def _may_have_time(query: EventQuery, block: SealedEventBlock) -> bool:
    if query.from_ms is None and query.to_ms is None:
        return True
    times = {head.wall_ms for head in decode_event_heads(block)}
    return query.overlaps_time(min(times), max(times))
