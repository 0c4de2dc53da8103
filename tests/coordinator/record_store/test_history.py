"""Tests of the event archive: searches match a full scan, limits hold, and the exported hash chain verifies."""

from __future__ import annotations

import random
from types import SimpleNamespace
from typing import TYPE_CHECKING, Any

import pytest

from holdfast.protocol.history import history_search
from holdfast.protocol.history.export import export_event_log
from holdfast.protocol.history.history_search import HistorySearch
from holdfast.protocol.problems import Problem
from holdfast.table.event_log import ArchiveDamaged, EventQuery, EventRecord, NoLongerKept
from holdfast.table.limits.definitions import Limits
from holdfast.table.machine import Machine
from holdfast.verifying import Tampered, verify
from holdfast.wire import INTEGER_MAX
from holdfast_coordinator.record_store import history_layout, history_writer
from holdfast_coordinator.record_store.database import Database
from holdfast_coordinator.record_store.history import HistoryArchive, archive_events
from holdfast_coordinator.record_store.update import collect_update

if TYPE_CHECKING:
    from collections.abc import Iterator
    from pathlib import Path

pytestmark = pytest.mark.slow

BLOCK = 4
DAY_MS = 86_400_000
AFTER_RESTORE = (1 << 40) + 1


class Node:
    """A lock table that keeps two event blocks in memory. Tests write events directly, and `events` lists them all."""

    def __init__(self, path: Path) -> None:
        self.path = path
        self.machine = Machine(Limits(trail_blocks_max=2))
        self.log = self.machine.event_log
        self.log.keep_unarchived()
        self.events: list[EventRecord] = []
        self.database: Database | None = None

    def write(self, count: int, *keys: str, owner: str = "worker") -> None:
        state = self.machine.state
        for _ in range(count):
            revision = self.log.last_revision + 1
            named = keys or (f"other/{revision}",)
            raw: Any = ("granted", state.cluster_time_ms, state.wall_ms, revision, named, owner)
            self.log.append(raw, len(named))
            self.events.append(EventRecord(revision, *raw))

    def pass_time(self, cluster_ms: int, wall_ms: int) -> None:
        self.machine.state.cluster_time_ms += cluster_ms
        self.machine.state.wall_ms += wall_ms

    def snapshot(self, **settings: int) -> HistoryArchive:
        """Archive the event blocks and reopen the archive's database, as a node does at a snapshot."""
        self.close()
        writer = Database(self.path, "history", writable=True)
        archive_events(
            writer, collect_update(self.machine), {"history": settings} if settings else {}
        )
        writer.close()
        self.database = Database(self.path, "history", writable=False)
        archive = HistoryArchive(self.database)
        self.log.attach_archive(archive)
        return archive

    def close(self) -> None:
        if self.database is not None:
            self.database.close()

    def search(self, query: EventQuery, limit: int = 1_000) -> HistorySearch:
        search = HistorySearch(query, limit)
        assert any(search.scan_blocks(self.log) for _ in range(1_000))
        return search

    def export(self, after: int = 0, *, across_restores: bool = True) -> list[bytes]:
        pieces = export_event_log(self.log, "test", after, across_restores=across_restores)
        return b"".join(pieces).splitlines()

    def count_reads(self, monkeypatch: pytest.MonkeyPatch) -> list[bytes]:
        assert self.database is not None
        reads, get = [], self.database.get
        monkeypatch.setattr(self.database, "get", lambda key: reads.append(key) or get(key))
        return reads


@pytest.fixture
def node(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Node]:
    monkeypatch.setattr("holdfast.table.event_log.EVENT_BLOCK_RECORDS", BLOCK)
    monkeypatch.setattr(history_writer, "SEGMENT_BLOCKS_MAX", 5)
    node = Node(tmp_path / "history")
    node.pass_time(0, 100 * DAY_MS)
    yield node
    node.close()


def whole(key: str, **more: Any) -> EventQuery:
    return EventQuery(key, 1, INTEGER_MAX, **more)


@pytest.mark.parametrize("collide", [False, True])
def test_history_search_returns_the_same_events_as_a_full_scan(node, monkeypatch, collide):
    monkeypatch.setattr(history_search, "BLOCKS_PER_STEP", 1)
    monkeypatch.setattr(history_search, "PROBES_PER_STEP", 1)
    monkeypatch.setattr(history_search, "BYTES_PER_PROBE", 1)
    if collide:
        monkeypatch.setattr(history_layout, "hash_packed_key", lambda _: 0xFFFF_FFFF)
    draw = random.Random(7)  # noqa: S311 - test data
    keys = ["a", "ab", "é", "\udc80", "rare"]
    for turn in range(9):
        for _ in range(draw.choice([1, 5, 50])):
            node.pass_time(10, draw.randint(-30, 50))
            node.write(1, *set(draw.choices(keys, [9, 3, 3, 3, 1], k=2)))
        if turn == 4:
            node.log.reset_to_revision(AFTER_RESTORE)
        if turn < 8:
            node.snapshot()
        for _ in range(40):
            first, last = sorted(each.revision for each in draw.choices(node.events, k=2))
            early, late = sorted(each.wall_ms for each in draw.choices(node.events, k=2))
            query = EventQuery(
                draw.choice([*keys, "absent"]),
                draw.choice([1, first]),
                draw.choice([last, INTEGER_MAX]),
                draw.choice([None, early]),
                draw.choice([None, late]),
                draw.random() < 0.5,
            )
            wanted = [
                each
                for each in node.events
                if query.key in each.keys
                and query.first <= each.revision <= query.last
                and (query.from_ms or 0) <= each.wall_ms <= (query.to_ms or INTEGER_MAX)
            ][:: -1 if query.newest_first else 1]
            search = node.search(query, limit := draw.choice([1, 7, 1_000]))
            assert search.found == wanted[:limit]
            assert search.following == (wanted[limit - 1].revision if wanted[limit:] else None)


@pytest.mark.parametrize("newest_first", [False, True])
def test_search_returns_all_events_when_snapshots_are_taken_during_it(
    node, monkeypatch, newest_first
):
    """A search of the lock event history runs in steps, and must miss no event if snapshots are taken between them.

    Each snapshot moves events from memory to disk and closes the database that the search read in its previous step.
    """
    monkeypatch.setattr(history_search, "BLOCKS_PER_STEP", 3)
    node.write(30, "k")
    node.snapshot()
    node.write(21, "k")
    search = HistorySearch(whole("k", newest_first=newest_first), 1_000)
    while not search.scan_blocks(node.log):
        node.write(BLOCK)
        node.snapshot()
    assert search.found == node.events[:51][:: -1 if newest_first else 1]


def test_snapshot_moves_event_blocks_from_memory_to_archive(node):
    node.write(10 * BLOCK)
    assert (len(node.log.unarchived), node.log.first_revision) == (8, 8 * BLOCK + 1)
    assert node.log.find_horizon() == (1, 100 * DAY_MS)
    before = node.machine.state_hash()
    node.snapshot()
    assert (node.log.unarchived, node.machine.state_hash()) == ([], before)
    node.write(3 * BLOCK)
    assert [block.first for block in node.log.unarchived] == [10 * BLOCK + 1]
    with pytest.raises(NoLongerKept):
        node.log.read(0, 1)  # watches keep their window


def test_search_by_key_or_time_reads_only_a_few_blocks(node, monkeypatch):
    """Searching the lock event history on disk must take few reads, even if the node took snapshots frequently.

    Events are stored in blocks, and successive snapshots add their blocks to one indexed group instead of starting new
    groups. A search of 40 blocks for an absent key therefore takes only 8 reads.
    """
    for number in range(40):
        node.pass_time(1_000, 1_000)
        node.write(BLOCK, "hot")
        if number < 6 or number == 39:
            node.snapshot()
    reads = node.count_reads(monkeypatch)
    assert (node.search(whole("absent")).found, len(reads)) == ([], 8)
    reads.clear()
    moment = node.events[70].wall_ms
    assert node.search(whole("hot", from_ms=moment, to_ms=moment)).found == node.events[68:72]
    assert len(reads) == 3  # a bucket, the time index and one block


@pytest.mark.parametrize(("cluster_days", "wall_days"), [(31, 1), (1, 3_000)])
def test_events_expire_only_when_both_cluster_time_and_wall_time_pass_the_retention(
    node, cluster_days, wall_days
):
    node.write(5 * BLOCK, "old")
    node.pass_time(cluster_days * DAY_MS, wall_days * DAY_MS)
    node.write(5 * BLOCK)
    assert node.snapshot().first_revision == 1
    node.pass_time(29 * DAY_MS + 1, 29 * DAY_MS + 1)
    archive = node.snapshot()
    assert node.log.find_horizon() == (5 * BLOCK + 1, (100 + wall_days) * DAY_MS)
    assert (node.search(whole("old")).found, archive.is_cut_short) == ([], False)
    assert verify(node.export()).records == 5 * BLOCK


def test_hash_chain_continues_after_all_archived_events_expire(node):
    node.write(5 * BLOCK)
    node.pass_time(31 * DAY_MS, 31 * DAY_MS)
    archive = node.snapshot()
    assert (archive.size_bytes, archive.oldest_wall_ms) == (0, None)
    assert verify(node.export()).first_revision == node.log.find_horizon().revision == 3 * BLOCK + 1
    head = node.log.head.hex()
    node.write(5 * BLOCK)
    node.snapshot()
    found = verify(node.export())
    assert (found.first_revision, found.before) == (5 * BLOCK + 1, head)


def test_archive_is_pruned_to_its_size_budget_and_reports_the_pruning(node):
    draw, budget = random.Random(1), 400_000  # noqa: S311 - test data
    for turn in range(10):
        for _ in range(100):
            node.write(1, owner=draw.randbytes(1_000).hex())
        archive = node.snapshot(bytes_max=budget)
        assert archive.is_cut_short == (turn > 0)
        assert sum(each.stat().st_size for each in node.path.glob("*.sst")) < 1.2 * budget
    assert 0.9 * budget < archive.size_bytes <= budget
    assert verify(node.export()).first_revision == archive.first_revision
    with pytest.raises(Problem, match=f"oldest retained revision is {archive.first_revision}"):
        node.export(after=1)
    node.pass_time(0, 31 * DAY_MS)
    assert not node.snapshot(bytes_max=budget).is_cut_short


@pytest.mark.parametrize(("total", "cap"), [(4_000, 2_000), (0, INTEGER_MAX)])
def test_event_archive_is_capped_at_half_of_the_disk_when_the_disk_size_is_known(
    node, monkeypatch, total, cap
):
    monkeypatch.setattr("shutil.disk_usage", lambda _: SimpleNamespace(total=total))
    node.write(20 * BLOCK)
    archive = node.snapshot()
    assert 0 < archive.size_bytes <= archive.disk_cap_bytes == cap
    assert archive.is_cut_short == (total > 0)


def test_export_includes_archived_and_in_memory_events_across_a_restore(node):
    node.write(7 * BLOCK + 1)
    node.log.reset_to_revision(AFTER_RESTORE)
    node.snapshot()
    assert verify(node.export()).records == len(node.events)
    node.write(6 * BLOCK + 2)
    lines = node.export()
    found = verify(lines)
    assert (found.first_revision, found.records, found.restores) == (1, len(node.events), 1)
    node.snapshot()
    assert node.export() == lines
    assert verify(node.export(after=BLOCK + 1)).first_revision == BLOCK + 1
    assert verify(node.export(after=7 * BLOCK + 1)).first_revision == AFTER_RESTORE

    older_client = node.export(across_restores=False)
    assert b'"format":1' in older_client[0]
    assert verify(older_client).first_revision == AFTER_RESTORE

    last_before_restore = 1 + 7 * (BLOCK + 1)
    del lines[last_before_restore : last_before_restore + 2]
    with pytest.raises(Tampered, match="does not follow the previous block's hash"):
        verify(lines)


def test_events_before_a_gap_in_revisions_are_searchable_but_not_exported(node):
    node.write(5 * BLOCK + 1, "k")
    node.snapshot()
    node.log.keeps_unarchived = False
    node.log.reset_to_revision(AFTER_RESTORE)
    node.log.keep_unarchived()
    for _ in range(2):
        node.write(3 * BLOCK)
        assert verify(node.export()).first_revision == AFTER_RESTORE
        node.snapshot()
    assert verify(node.export()).first_revision == AFTER_RESTORE
    assert node.search(whole("k")).found == node.events[: 5 * BLOCK]


def test_running_export_survives_a_snapshot_but_fails_if_its_events_are_pruned(node):
    node.write(20 * BLOCK)
    node.snapshot()
    lines = node.export()
    steady, slow = (export_event_log(node.log, "test", 0) for _ in range(2))
    begun = next(steady) + next(steady)
    node.write(5 * BLOCK)
    node.snapshot()
    assert (begun + b"".join(steady)).splitlines() == lines
    node.snapshot(bytes_max=2_000)
    with pytest.raises(NoLongerKept, match="pruned"):
        list(slow)


def test_missing_block_raises_archive_damaged(node):
    node.write(5 * BLOCK, "k")
    node.snapshot()
    writer = Database(node.path, "history", writable=True)
    segment = history_layout.read_catalog(writer).segments[0]
    writer.write([(history_layout.build_block_key(segment, 0), None)])
    writer.close()
    node.snapshot()
    with pytest.raises(ArchiveDamaged, match="lacks the entry") as raised:
        node.search(whole("k"))
    assert node.log.archive.damage == str(raised.value)
