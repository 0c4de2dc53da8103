"""Rebuilding of a damaged event history database from its readable parts, while a new snapshot is being built.

1. The intact SST files are linked into a new directory, where RocksDB rebuilds a database without rewriting them.
2. A segment (a range of event blocks) is kept unchanged if it still has the size that the history's catalog records.
3. Any other segment is rewritten from the blocks that still match their hash, taken from the new or the damaged database.
4. The newest events are appended from the lock table's memory. Each break in the hash chain is recorded as a gap.

One flipped bit therefore usually costs one block of events, and a lost SST file costs the events in that file.
"""

from __future__ import annotations

import shutil
from collections import Counter
from contextlib import ExitStack, closing, suppress
from typing import TYPE_CHECKING, Any, Final

from holdfast.table.event_log import compute_block_hash, decode_event_heads
from holdfast.wire import EventGap
from holdfast_coordinator.raft.snapshot import attachments
from holdfast_coordinator.raft.storage.disk import DIRECTORY_MODE
from holdfast_coordinator.record_store import history
from holdfast_coordinator.record_store import history_layout as layout
from holdfast_coordinator.record_store.database import Database, StoreDamaged, rebuild_from_tables

if TYPE_CHECKING:
    from collections.abc import Iterator, Mapping, Sequence
    from pathlib import Path

    from holdfast.table.event_log import SealedEventBlock
    from holdfast_coordinator.record_store.update import StoreUpdate

REWRITE_BYTES_MAX: Final = 1 << 30
"""The maximum uncompressed bytes that one salvage rewrites, which bounds its time and disk space. Newer segments have priority."""

SCAN_ITEMS: Final = 64
"""The number of values that a scan of the history reads at a time, which bounds the scan's memory."""

_DAMAGED_FOLDER: Final = "history-damaged"


def describe_damage(marked: Mapping[str, str]) -> str:
    """Format `marked`, which maps each damaged file's path to its problem, as a one-line message."""
    return "; ".join(f"{path} {why}" for path, why in marked.items()) or "a read had failed"


def salvage_history(
    directory: Path, update: StoreUpdate, parameters: Mapping[str, Any], base_index: int
) -> Database:
    """Rebuild a damaged event history database, add the newest events, and return the new database, open for writing.

    Args:
        directory: The new snapshot's RocksDB directory. Its history database must be closed. Its damage marker file is removed.
        update: The newest events, which the lock table holds in memory.
        parameters: The snapshot job's parameters.
        base_index: The log index of the previous snapshot, from which `directory` was copied.

    Raises:
        OSError: The disk is full or failing.
    """
    path, damaged = directory / attachments.EXPENDABLE_FOLDER, directory / _DAMAGED_FOLDER
    marked = attachments.read_marked_damage(directory) or {}
    names = {each.rpartition("/")[2] for each in marked}
    path.mkdir(DIRECTORY_MODE, exist_ok=True)
    path.rename(damaged)
    tables = {each.name for each in damaged.glob(f"*{attachments.TABLE_SUFFIX}")}
    unusable = {name for name in names if name.endswith(attachments.TABLE_SUFFIX)}
    for each in list(damaged.iterdir()):  # only a table file has parts with checksums of their own
        if each.name in names - unusable:
            each.unlink()
    catalogs = []
    for copy in damaged.glob(layout.CATALOG_FILE):
        with suppress(StoreDamaged):  # the database has the original
            catalogs.append(layout.decode_catalog(copy.read_bytes()))

    def rebuild(*, without: set[str]) -> Database:
        _create_database(damaged, path, tables - without, without)
        return _fill_database(path, damaged, catalogs, update, parameters, base_index)

    try:
        database = rebuild(without=unusable)
    except StoreDamaged:  # more damage appeared meanwhile; the snapshot must still succeed
        shutil.rmtree(path)
        database = rebuild(without=tables | unusable)
    shutil.rmtree(damaged)
    (directory / attachments.DAMAGE_FILE).unlink(missing_ok=True)
    return database


def _create_database(source: Path, path: Path, tables: set[str], unusable: set[str]) -> None:
    """Build a RocksDB database at `path` from the SST files in `source` that `tables` names, and leave the database closed."""
    if not tables | unusable:
        Database(path, "history", writable=True).close()
        return
    path.mkdir(DIRECTORY_MODE)
    for name in sorted(tables):
        attachments.link_or_copy(source / name, path / name)
    for name in sorted(unusable):  # an empty file keeps RocksDB from using the name again
        (path / name).write_bytes(b"")
    rebuild_from_tables(path, "history")


def _fill_database(
    path: Path,
    damaged: Path,
    catalogs: Sequence[layout.Catalog],
    update: StoreUpdate,
    parameters: Mapping[str, Any],
    base_index: int,
) -> Database:
    with ExitStack() as stack:
        # A reader keeps seeing the database as it was when it was opened.
        sources = [stack.enter_context(closing(Database(path, "history", writable=False)))]
        with suppress(StoreDamaged):  # then only its sound table files are of use
            sources.append(
                stack.enter_context(closing(Database(damaged, "history", writable=False)))
            )
        candidates = [*catalogs]
        for source in sources:
            with suppress(StoreDamaged):  # another copy may be readable
                candidates.append(layout.read_catalog(source))
        old = max(candidates, key=lambda each: each.last_revision, default=layout.Catalog())
        database = Database(path, "history", writable=True)
        try:
            _Salvage(database, sources, old, parameters, base_index).run(update)
            database.flush_and_wait()
        except StoreDamaged:
            database.abandon()
            raise
    return database


class _Salvage:
    """A job that recovers the readable events of a damaged history into `database`, oldest first.

    `sources` read `database` and, if it opens, the damaged original. `old` is the history's newest readable table of contents.
    """

    def __init__(
        self,
        database: Database,
        sources: Sequence[Database],
        old: layout.Catalog,
        parameters: Mapping[str, Any],
        base_index: int,
    ) -> None:
        self._database = database
        self._sources = sources
        self._old = old
        self._catalog = layout.Catalog(
            last_revision=old.first_expected_revision - 1,
            evicted_wall_ms=old.evicted_wall_ms,
            salvaged_index=base_index,
        )
        self._writer = history.create_writer(database, parameters, self._catalog)

    def run(self, update: StoreUpdate) -> None:
        """Recover the readable events on disk, append the newer events from `update`, and write the new table of contents."""
        end, sizes = update.first_revision, _measure_segments(self._sources[0])
        # The update has the newest events, even if the catalog says that they were pruned.
        self._catalog.last_revision = min(self._catalog.last_revision, end - 1)
        described = {each.first: each for each in self._old.segments}
        firsts = sorted(first for first in {*sizes, *described} if first < end)
        kept = {
            first: segment
            for first, segment in described.items()
            if segment.last < end and segment.size_bytes == sizes[first]
        }
        rewritten, room = set(), REWRITE_BYTES_MAX
        for first in reversed(firsts):
            if first not in kept and first >= self._old.first_revision:
                room -= max(sizes[first], described[first].size_bytes if first in described else 0)
                if room >= 0:
                    rewritten.add(first)
        for first in firsts:
            if first in kept:
                self._keep_segment(kept[first])
                continue
            self._database.delete_range(*map(layout.encode_revision, (first, first + 1)))
            for before, block in self._read_blocks(first, end) if first in rewritten else ():
                self._record_gap(before, block.first, decode_event_heads(block)[0].wall_ms)
                self._writer.append_block(before, block)
        following = layout.build_catalog_key(self._catalog)
        self._database.delete_range(following, layout.AFTER_ALL_KEYS)
        before, blocks = update.before, update.blocks
        wall_ms = decode_event_heads(blocks[0])[0].wall_ms if blocks else update.wall_ms
        self._record_gap(before, end, wall_ms)
        history.finish_archive(self._writer, update)

    def _keep_segment(self, segment: layout.Segment) -> None:
        oldest, newest = (self._read_block(segment.first, each) for each in (0, segment.blocks - 1))
        if oldest is None or newest is None:
            raise StoreDamaged(f"the segment of revision {segment.first} cannot be read")
        self._record_gap(oldest[0], segment.first, segment.first_wall_ms)
        self._writer.keep_segment(segment, oldest[0], newest[1].hash)
        catalog, old = self._catalog, self._old
        if segment.first < old.first_exportable_revision <= segment.last:
            catalog.chain_first_revision = old.first_exportable_revision
            catalog.export_first_revision = None
        for gap in old.gaps:
            if segment.first < gap.first_revision <= segment.last:
                catalog.gaps.append(gap)
                catalog.export_first_revision = catalog.first_exportable_revision
                catalog.chain_first_revision = max(
                    catalog.chain_first_revision, gap.last_revision + 1
                )

    def _record_gap(self, before: bytes, first: int, wall_ms: int) -> None:
        """Record a gap in the history if events are missing before revision `first`. `before` is the preceding block's hash."""
        catalog, old = self._catalog, self._old
        if before == catalog.head or first <= catalog.last_revision + 1:
            return
        if catalog.segments:
            from_ms: int | None = catalog.segments[-1].last_wall_ms
        elif old.first_expected_revision < old.first_revision:
            from_ms = old.gaps[0].from_wall_ms
        else:
            from_ms = old.segments[0].first_wall_ms if old.segments else None
        catalog.gaps.append(EventGap(catalog.last_revision + 1, first - 1, from_ms, wall_ms))

    def _read_blocks(self, first: int, end: int) -> Iterator[tuple[bytes, SealedEventBlock]]:
        """Yield the readable event blocks of the segment starting at revision `first`, up to `end`, skipping recovered ones."""
        for number in range(1 << layout.BLOCK_NUMBER_BITS):
            found = self._read_block(first, number)
            if found is not None and self._catalog.last_revision < found[1].first < end:
                yield found

    def _read_block(self, first: int, number: int) -> tuple[bytes, SealedEventBlock] | None:
        key = layout.build_block_key(layout.Segment(first, 0, 0, 0, 0), number)
        for source in self._sources:
            with suppress(StoreDamaged):  # the block becomes part of a gap
                if (value := source.get(key)) is not None:
                    before, block = layout.decode_stored_block(value)
                    if compute_block_hash(before, block.first, block.packed) == block.hash:
                        return before, block
        return None


def _measure_segments(database: Database) -> Counter[int]:
    """Return the stored bytes of each segment of the event history, keyed by the segment's first revision."""
    sizes: Counter[int] = Counter()
    start = b""
    while items := database.scan(start, SCAN_ITEMS):
        for key, value in items:
            if len(key) > layout.REVISION_BYTES:  # not a catalog
                sizes[int.from_bytes(key[: layout.REVISION_BYTES], "big")] += len(value)
        start = items[-1][0] + b"\0"
    return sizes
