"""The archive of lock events on disk: `archive_events` writes a generation, and `HistoryArchive` reads it.

The archive holds the event log's sealed blocks unchanged, so their hash chain can be exported and verified. It is not replicated
state: each node prunes its own by its own settings. `history_layout.py` describes the database.
"""

from __future__ import annotations

import shutil
from bisect import bisect_left, bisect_right
from typing import TYPE_CHECKING, Any, Final

from holdfast.table.event_log import ArchiveDamaged, Probe
from holdfast.table.formats.packing import pack
from holdfast.wire import INTEGER_MAX
from holdfast_coordinator.record_store import history_layout as layout
from holdfast_coordinator.record_store.database import StoreDamaged
from holdfast_coordinator.record_store.history_writer import HistoryWriter

if TYPE_CHECKING:
    from collections.abc import Iterator, Mapping

    from holdfast.table.event_log import EventQuery, SealedEventBlock
    from holdfast_coordinator.record_store.database import Database
    from holdfast_coordinator.record_store.update import StoreUpdate

DEFAULT_RETENTION_MS: Final = 30 * 24 * 3600 * 1000
DEFAULT_BYTES_MAX: Final = 16 << 30

DISK_FRACTION_MAX: Final = 0.5
"""The fraction of its file system that caps any size budget, so that the default does not fill a small volume."""

_NO_CAP: Final = INTEGER_MAX
"""The cap on a file system that reports no size."""


def archive_events(database: Database, update: StoreUpdate, parameters: Mapping[str, Any]) -> None:
    """Copy the new, completed blocks of events from the lock table to the history database, then prune it by age and size.

    Args:
        database: The `history` database of the snapshot being built, open for writing.
        update: The events that the lock table holds in memory.
        parameters: The snapshot job's parameters. `history` may give `retention_ms` and `bytes_max`, or `keeps_all`.
    """
    finish_archive(create_writer(database, parameters), update)


def create_writer(
    database: Database, parameters: Mapping[str, Any], catalog: layout.Catalog | None = None
) -> HistoryWriter:
    """Create a history writer with the retention and size limits from a snapshot job's `parameters`."""
    settings = parameters.get("history") or {}
    if settings.get("keeps_all"):
        return HistoryWriter(database, INTEGER_MAX, INTEGER_MAX, catalog)
    retention_ms = settings.get("retention_ms", DEFAULT_RETENTION_MS)
    bytes_max = min(settings.get("bytes_max", DEFAULT_BYTES_MAX), _measure_disk_cap(database))
    return HistoryWriter(database, retention_ms, bytes_max, catalog)


def finish_archive(writer: HistoryWriter, update: StoreUpdate) -> None:
    """Pass the blocks of `update` that the history lacks to `writer`, then call `writer.finish`."""
    before = update.before
    for block in update.blocks:
        if block.last > writer.catalog.last_revision:
            writer.append_block(before, block)
        before = block.hash
    writer.finish(update.cluster_ms, update.wall_ms)


def _measure_disk_cap(database: Database) -> int:
    return int(shutil.disk_usage(database.path).total * DISK_FRACTION_MAX) or _NO_CAP


class HistoryArchive:
    """Read-only access to the past lock events in one snapshot's `history` database. Implements `EventArchive`.

    Args:
        database: The database, or None if it is too damaged to open. Every read then raises `ArchiveDamaged`.

    Attributes:
        damage: What is wrong with the database, as far as known. A failed read sets it.

    Raises:
        StoreDamaged: The database's catalog (its table of contents) cannot be read.
    """

    def __init__(self, database: Database | None) -> None:
        self._database = database
        self.damage: str | None = None
        catalog = layout.Catalog() if database is None else layout.read_catalog(database)
        self.gaps = catalog.gaps
        self.salvaged_index = catalog.salvaged_index
        self._segments = segments = catalog.segments
        self.first_revision = catalog.first_revision
        self.last_revision = catalog.last_revision
        self.head = catalog.head
        self.chain_first_revision = max(
            catalog.first_exportable_revision, catalog.first_expected_revision
        )
        self.oldest_wall_ms = segments[0].first_wall_ms if segments else None
        self.size_bytes = sum(each.size_bytes for each in segments)
        self.disk_cap_bytes = _NO_CAP if database is None else _measure_disk_cap(database)
        self.is_cut_short = catalog.evicted_wall_ms is not None

    def probe_blocks(self, query: EventQuery) -> Iterator[Probe]:
        """Yield the blocks that may match `query`, in its order, and an empty probe after each segment that was read."""
        self._require_database()
        segments, key_hash = self._segments, layout.hash_packed_key(pack(query.key))
        numbers = range(
            bisect_left(segments, query.first, key=lambda each: each.last),
            bisect_right(segments, query.last, key=lambda each: each.first),
        )
        for number in reversed(numbers) if query.newest_first else numbers:
            segment = segments[number]
            if query.overlaps_time(segment.earliest_wall_ms, segment.latest_wall_ms):
                yield from self._probe_segment(segment, key_hash, query)
                yield Probe(segment.first, segment.last)

    def _probe_segment(
        self, segment: layout.Segment, key_hash: int, query: EventQuery
    ) -> Iterator[Probe]:
        bucket = self._get(layout.build_bucket_key(segment, key_hash % layout.BUCKETS))
        entries, lowest = layout.decode_bucket(bucket), key_hash & layout.FINGERPRINT_MASK
        start = bisect_left(entries, lowest)
        end = bisect_right(entries, lowest | layout.BLOCK_NUMBER_MASK)
        if start == end:
            return
        time_index = self._read(layout.build_time_index_key(segment))

        def span_of(entry: int) -> layout.BlockSpan:
            return layout.decode_block_span(time_index, entry & layout.BLOCK_NUMBER_MASK)

        start = bisect_left(entries, query.first, start, end, key=lambda each: span_of(each).last)
        end = bisect_right(entries, query.last, start, end, key=lambda each: span_of(each).first)
        # Keys whose hashes differ only in the unused bits give a block twice.
        for entry in sorted(set(entries[start:end]), reverse=query.newest_first):
            span = span_of(entry)
            if query.overlaps_time(span.earliest_wall_ms, span.latest_wall_ms):
                _, block = self._read_block(segment, entry & layout.BLOCK_NUMBER_MASK)
                yield Probe(span.first, span.last, block)

    def read_block_from(self, revision: int) -> tuple[bytes, SealedEventBlock] | None:
        """Return the block that contains `revision` or else the next one, after the hash that it follows; None at the end."""
        self._require_database()
        position = bisect_left(self._segments, revision, key=lambda each: each.last)
        if position == len(self._segments):
            return None
        segment = self._segments[position]
        time_index = self._read(layout.build_time_index_key(segment))
        number = bisect_left(
            range(segment.blocks),
            revision,
            key=lambda each: layout.decode_block_span(time_index, each).last,
        )
        return self._read_block(segment, number)

    def _read_block(self, segment: layout.Segment, number: int) -> tuple[bytes, SealedEventBlock]:
        return layout.decode_stored_block(self._read(layout.build_block_key(segment, number)))

    def _read(self, key: bytes) -> bytes:
        """Read a value that the catalog says is present."""
        value = self._get(key)
        if value is None:
            self.damage = f"{self._require_database().path} lacks the entry {key.hex()}"
            raise ArchiveDamaged(self.damage)
        return value

    def _get(self, key: bytes) -> bytes | None:
        try:
            return self._require_database().get(key)
        except StoreDamaged as damage:
            self.damage = str(damage)
            raise ArchiveDamaged(self.damage) from damage

    def _require_database(self) -> Database:
        if self._database is None:
            raise ArchiveDamaged(self.damage)
        return self._database
