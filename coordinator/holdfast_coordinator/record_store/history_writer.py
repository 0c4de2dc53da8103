"""Bulk appending, indexing and pruning of the `history` database, in the snapshot subprocess.

The database is a new generation that no node reads yet, so the writes need not be atomic.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

import msgspec

from holdfast.table.event_log import decode_event_heads
from holdfast_coordinator.record_store import history_layout as layout
from holdfast_coordinator.record_store.history_layout import BUCKETS, FINGERPRINT_MASK, Segment

if TYPE_CHECKING:
    from holdfast.table.event_log import EventHead, SealedEventBlock
    from holdfast_coordinator.record_store.database import Database

SEGMENT_BLOCKS_MAX: Final = 1 << layout.BLOCK_NUMBER_BITS
"""Blocks per segment. A small run of blocks extends the newest segment, so frequent snapshots do not slow searches."""

SEGMENTS_PER_LIMIT_MIN: Final = 32
"""A segment covers at most this fraction of the retention and of the size budget, since it is pruned as a whole."""

BLOCKS_PER_WRITE: Final = 64
"""Blocks per write batch, which bounds the memory of their copies."""

_INDEX_ENTRY_BYTES: Final = 4


class HistoryWriter:
    """A writer that appends blocks of events to the history database and prunes old events. Call `finish` last.

    To rebuild a damaged history, pass an empty `catalog` (table of contents), then call `keep_segment` and `append_block`.
    """

    def __init__(
        self,
        database: Database,
        retention_ms: int,
        bytes_max: int,
        catalog: layout.Catalog | None = None,
    ) -> None:
        self._database = database
        self._retention_ms = retention_ms
        self._bytes_max = bytes_max
        self.catalog = catalog or layout.read_catalog(database)
        self._old_catalog_keys = [] if catalog else [layout.build_catalog_key(self.catalog)]
        # Additions to the newest segment that are not written yet.
        self._batch: list[tuple[bytes, bytes | None]] = []
        self._buckets: list[list[int]] = [[] for _ in range(BUCKETS)]
        self._spans: list[bytes] = []

    def append_block(self, before: bytes, block: SealedEventBlock) -> None:
        """Append and index a block that follows the hash `before`."""
        catalog, heads = self.catalog, decode_event_heads(block)
        self._note_missing_link(before, block.first)
        catalog.head, catalog.last_revision = block.hash, block.last
        segment = self._select_segment(block, heads[0])

        value = layout.encode_block(before, block)
        self._batch.append((layout.build_block_key(segment, segment.blocks), value))
        if len(self._batch) >= BLOCKS_PER_WRITE:
            self._write_batch()

        number, buckets, hash_key = segment.blocks, self._buckets, layout.hash_packed_key
        hashes = {hash_key(key) for head in heads for key in head.keys}
        for each in hashes:
            buckets[each % BUCKETS].append(each & FINGERPRINT_MASK | number)

        times = {head.wall_ms for head in heads}
        earliest, latest = min(times), max(times)
        self._spans.append(layout.TIME_ENTRY.pack(block.first, block.last, earliest, latest))
        segment.earliest_wall_ms = min(segment.earliest_wall_ms, earliest)
        segment.latest_wall_ms = max(segment.latest_wall_ms, latest)
        segment.last_cluster_ms, segment.last_wall_ms = heads[-1].cluster_ms, heads[-1].wall_ms
        segment.last = block.last
        segment.blocks += 1
        segment.size_bytes += len(value) + layout.TIME_ENTRY.size + _INDEX_ENTRY_BYTES * len(hashes)

    def keep_segment(self, segment: Segment, before: bytes, head: bytes) -> None:
        """Add the already stored `segment` to the catalog. `before` and `head` are the hash chain's values at its start and end."""
        self._write_indexes()
        self._database.flush()  # a file with keys on both sides of the segment would have it rewritten
        self._note_missing_link(before, segment.first)
        self.catalog.segments.append(segment)
        self.catalog.head, self.catalog.last_revision = head, segment.last

    def _note_missing_link(self, before: bytes, first: int) -> None:
        catalog = self.catalog
        if before != catalog.head:
            is_gap = any(gap.last_revision + 1 == first for gap in catalog.gaps)
            catalog.export_first_revision = catalog.first_exportable_revision if is_gap else None
            catalog.chain_first_revision = first

    def _select_segment(self, block: SealedEventBlock, head: EventHead) -> Segment:
        """Return the newest segment if it has room, or else begin one with `block`."""
        segments = self.catalog.segments
        if segments:
            newest = segments[-1]
            span_ms = head.cluster_ms - newest.first_cluster_ms
            if (
                newest.blocks < SEGMENT_BLOCKS_MAX
                and newest.size_bytes * SEGMENTS_PER_LIMIT_MIN < self._bytes_max
                and span_ms * SEGMENTS_PER_LIMIT_MIN < self._retention_ms
            ):
                return newest
            self._write_indexes()
        wall_ms = head.wall_ms
        segments.append(Segment(block.first, head.cluster_ms, wall_ms, wall_ms, wall_ms))
        return segments[-1]

    def _write_indexes(self) -> None:
        """Merge the pending index entries into the stored indexes of the newest segment."""
        if not self._spans:
            return
        segment, get = self.catalog.segments[-1], self._database.get
        is_extended = segment.blocks > len(self._spans)
        for bucket, entries in enumerate(self._buckets):
            if entries:
                key = layout.build_bucket_key(segment, bucket)
                stored = layout.decode_bucket(get(key)) if is_extended else ()
                self._batch.append((key, layout.encode_bucket([*stored, *entries])))
                entries.clear()
        key = layout.build_time_index_key(segment)
        self._batch.append((key, b"".join([get(key) or b"", *self._spans])))
        self._spans.clear()
        self._write_batch()

    def _write_batch(self) -> None:
        self._database.write(self._batch)
        self._batch = []

    def finish(self, cluster_ms: int, wall_ms: int) -> None:
        """Prune the archive as of the given cluster and wall time, and write the indexes and the catalog."""
        self._write_indexes()
        catalog = self.catalog
        before = list(catalog.segments)
        self._drop_expired_segments(cluster_ms - self._retention_ms, wall_ms - self._retention_ms)
        self._drop_segments_beyond_budget()
        evicted_ms = catalog.evicted_wall_ms
        if evicted_ms is not None and evicted_ms < wall_ms - self._retention_ms:
            catalog.evicted_wall_ms = None
        pruned = before[: len(before) - len(catalog.segments)]
        if pruned:  # a gap goes with the segment after it
            catalog.gaps = [gap for gap in catalog.gaps if gap.last_revision > pruned[-1].last]
        self._database.write([(key, None) for key in self._old_catalog_keys])
        if pruned:
            start, end = layout.encode_revision(0), layout.encode_revision(catalog.first_revision)
            # In one file with the newest keys, the deletion would overlap all files and have them rewritten.
            self._database.flush()
            self._database.delete_range(start, end)
            self._database.reclaim_range(start, end)
        packed, copy = msgspec.msgpack.encode(catalog), self._database.path / layout.CATALOG_FILE
        self._database.write([(layout.build_catalog_key(catalog), packed)])
        copy.unlink(missing_ok=True)  # it may be a hard link
        copy.write_bytes(packed)

    def _drop_expired_segments(self, cluster_cutoff_ms: int, wall_cutoff_ms: int) -> None:
        """Drop the segments up to the newest one that has expired by both clocks.

        A wall clock that jumps ahead therefore removes nothing, and a segment that it dated in the future goes with the next.
        """
        segments = self.catalog.segments
        expired = [
            number
            for number, each in enumerate(segments, 1)
            if each.last_cluster_ms < cluster_cutoff_ms and each.last_wall_ms < wall_cutoff_ms
        ]
        del segments[: max(expired, default=0)]

    def _drop_segments_beyond_budget(self) -> None:
        segments = self.catalog.segments
        size = sum(each.size_bytes for each in segments)
        while size > self._bytes_max:
            oldest = segments.pop(0)
            size -= oldest.size_bytes
            self.catalog.evicted_wall_ms = oldest.last_wall_ms
