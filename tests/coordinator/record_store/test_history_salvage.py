"""Tests that damage in the history causes only a reported gap.

It must never prevent a start, a snapshot or a rescue, or lose a done record.
"""

import errno
import os
import random
import shutil
from contextlib import closing

import msgspec
import pytest

from coordinator.record_store.stored_node import StoredNode, read_whole_state
from holdfast.protocol.history.export import export_event_log
from holdfast.protocol.history.history_details import (
    ClosedKeysSearch,
    ExplanationSearch,
    HoldEndCache,
)
from holdfast.protocol.history.history_search import HistorySearch
from holdfast.protocol.history.history_views import explanation_view
from holdfast.protocol.problems import Problem
from holdfast.protocol.views import build_closed_key_view
from holdfast.table.event_log import ArchiveDamaged, EventQuery
from holdfast.table.limits.definitions import Limits
from holdfast.verifying import Incomplete, Tampered, verify
from holdfast.wire import INTEGER_MAX
from holdfast_coordinator.raft.snapshot import attachments
from holdfast_coordinator.record_store import (
    history,
    history_layout,
    history_salvage,
    history_writer,
)
from holdfast_coordinator.record_store.database import Database
from kit.command import run, run_for_json

BLOCK = 4
PAYMENTS = 30
EVENTS = 2 * PAYMENTS


@pytest.fixture
def node(tmp_path, monkeypatch):
    """Return a node with two event blocks in memory and its history in one large table file.

    Each event block fills one checksummed RocksDB block.
    """
    monkeypatch.setattr("holdfast.table.event_log.EVENT_BLOCK_RECORDS", BLOCK)
    monkeypatch.setattr("holdfast_coordinator.record_store.database.BLOCK_BYTES", 500)
    monkeypatch.setattr(history_writer, "SEGMENT_BLOCKS_MAX", 3)
    monkeypatch.setattr(attachments, "SMALL_FILE_BYTES", 10_000)
    monkeypatch.setattr(os, "fsync", lambda _: None)
    monkeypatch.setattr(os, "fdatasync", lambda _: None)
    made = StoredNode(tmp_path / "n1", Limits(trail_blocks_max=2))
    made.machine.event_log.keep_unarchived()
    pay(made, range(PAYMENTS))
    made.take_snapshot()
    yield made
    made.close()


def name_key(number):
    return f"pay/{number}/{random.Random(number).randbytes(200).hex()}"  # noqa: S311 - seeded test data


def pay(node, numbers):
    for number in numbers:
        node.complete(name_key(number))


def find(node, pattern):
    return min(node.store_path.glob(f"history/{pattern}"))


def flip_bit(path, offset):
    with path.open("r+b") as file:
        file.seek(offset, os.SEEK_END if offset < 0 else os.SEEK_SET)
        byte = file.read(1)[0]
        file.seek(-1, os.SEEK_CUR)
        file.write(bytes([byte ^ 1]))


def damage_event(node, number):
    """Flip a bit in the stored events of one payment."""
    needle = name_key(number).encode()[20:40]
    (table,) = [
        each for each in node.store_path.glob("history/*.sst") if needle in each.read_bytes()
    ]
    flip_bit(table, table.read_bytes().index(needle))


def reopen(node):
    """Close and reopen the record store, as a restart does."""
    node.snapshots.load(node.snapshots.newest.index)
    node.store.close()
    node.store.switch(node.machine, node.store_path)


def search(node, number):
    found = HistorySearch(EventQuery(name_key(number), 1, INTEGER_MAX), 10)
    assert any(found.scan_blocks(node.machine.event_log) for _ in range(100))
    return [each.revision for each in found.found]


def export(node, after=0, *, across_gaps=True):
    pieces = export_event_log(node.machine.event_log, "c", after, across_gaps=across_gaps)
    return b"".join(pieces).splitlines()


def verify_gaps(lines):
    try:
        return verify(lines)
    except Incomplete as incomplete:
        return incomplete.found


def salvage(node, payments=PAYMENTS):
    """Take a snapshot, verify it, assert that every event is either found or in a gap, and return the gaps."""
    node.apply()
    node.take_snapshot()
    assert read_whole_state(node.snapshots) == node.twin.snapshot()
    assert (node.damage, node.store.is_salvage_due) == ([], False)
    gaps = [(gap.first_revision, gap.last_revision) for gap in node.machine.event_log.gaps]
    lost = {revision for first, last in gaps for revision in range(first, last + 1)}
    found = [revision for number in range(payments) for revision in search(node, number)]
    assert found == [each for each in range(1, 2 * payments + 1) if each not in lost]
    exported = verify_gaps(export(node))
    assert (list(exported.gaps), exported.records) == (gaps, len(found))
    return gaps


ALL_ON_DISK = [(1, EVENTS - 2 * BLOCK)]
slow = pytest.mark.slow


@pytest.mark.parametrize(
    ("damage", "gaps"),
    [
        pytest.param(lambda node: flip_bit(find(node, "MANIFEST-*"), -1), [], id="manifest"),
        pytest.param(lambda node: shutil.rmtree(find(node, "*").parent), ALL_ON_DISK, id="folder"),
        *(
            pytest.param(damage, gaps, id=name, marks=slow)
            for name, damage, gaps in [
                ("empty manifest", lambda node: os.truncate(find(node, "MANIFEST-*"), 0), []),
                ("no manifest", lambda node: find(node, "MANIFEST-*").unlink(), []),
                ("catalog copy", lambda node: flip_bit(find(node, "CATALOG"), 20), []),
                ("footer", lambda node: flip_bit(find(node, "*.sst"), -1), ALL_ON_DISK),
                ("short table", lambda node: os.truncate(find(node, "*.sst"), 12_000), ALL_ON_DISK),
                ("no table", lambda node: find(node, "*.sst").unlink(), ALL_ON_DISK),
            ]
        ),
    ],
)
def test_node_starts_with_a_damaged_history_and_refuses_reads_until_it_is_salvaged(
    node, damage, gaps
):
    damage(node)
    reopen(node)
    assert node.store.needs_entry_for_salvage(node.snapshots.newest.index)
    assert node.machine.closure(name_key(0)).result == "paid"
    for read in (lambda: search(node, 0), lambda: export(node)):
        with pytest.raises(ArchiveDamaged):
            read()
    assert salvage(node) == gaps


def test_flipped_bit_found_by_a_read_costs_one_block_and_is_reported_as_a_gap(node):
    damage_event(node, 8)
    reopen(node)
    assert (search(node, 0), node.store.is_salvage_due) == ([1, 2], False)
    with pytest.raises(ArchiveDamaged, match="checksum"):
        search(node, 8)
    node.store.mark_history_damage()
    reopen(node)  # the mark outlasts a restart
    assert node.store.is_salvage_due
    assert salvage(node) == [(17, 20)]

    (gap,) = node.machine.event_log.gaps
    assert [EventQuery("k", first, 99).overlaps_gap(gap) for first in (20, 21)] == [True, False]
    assert verify_gaps(export(node, after=18)).gaps == ((19, 20),)
    assert verify(export(node, after=20, across_gaps=False)).first_revision == 21
    with pytest.raises(Problem, match="revisions 17 to 20 were lost"):
        export(node, across_gaps=False)
    lines = export(node)
    with pytest.raises(Incomplete, match="17 to 20"):
        verify(lines)
    position = lines.index(b'{"line":"gap","first":17,"last":20}')
    for start, end in [(position, position + 1), (position - BLOCK - 1, position)]:
        with pytest.raises(Tampered):
            verify(lines[:start] + lines[end:])

    view = explanation_view(node.machine.explain(name_key(0), 1), str, 1)
    explanation = ExplanationSearch(view, EVENTS)
    assert explanation.scan_blocks(node.machine.event_log)
    assert (explanation.view.last_end, explanation.view.grants.since_revision) == (None, 21)


def test_closed_keys_are_listed_without_their_owners_while_the_history_is_damaged(node):
    find(node, "MANIFEST-*").unlink()
    reopen(node)
    view = build_closed_key_view(node.machine.closure(name_key(0)))
    closed = [msgspec.structs.replace(view, result=None, ended_wall_ms=msgspec.UNSET)]
    cache = HoldEndCache()
    listing = ClosedKeysSearch(closed, cache)
    assert any(listing.scan_blocks(node.machine.event_log) for _ in range(3))
    assert (listing.closed, cache.ends) == (closed, {})


@slow
def test_damage_that_is_found_during_a_snapshot_is_salvaged_by_the_next(node):
    damage_event(node, 8)
    node.apply()
    unaware = node.build_snapshot()
    node.store.report_history_damage("the scrub found it")
    node.commit_snapshot(*unaware)
    assert node.store.is_salvage_due
    assert salvage(node) == [(17, 20)]


@slow
def test_snapshot_succeeds_when_its_compaction_meets_damage(node):
    damage_event(node, 8)
    for number in range(PAYMENTS, PAYMENTS + 6, 2):
        pay(node, (number, number + 1))
        node.take_snapshot()
    assert node.machine.event_log.gaps
    assert salvage(node, PAYMENTS + 6) != []


@slow
def test_second_salvage_keeps_earlier_gaps_and_an_older_version_exports_after_them(node):
    for number, gaps in [(8, [(17, 20)]), (20, [(17, 20), (41, 44)])]:
        damage_event(node, number)
        node.store.report_history_damage("the scrub found it")
        assert salvage(node) == gaps
    find(node, "MANIFEST-*").unlink()
    assert salvage(node) == gaps
    with closing(Database(node.store_path / "history", "history", writable=False)) as database:
        assert history_layout.read_catalog(database).chain_first_revision == 45


@slow
def test_salvage_rewrites_no_more_than_its_bound_and_prefers_newer_events(node, monkeypatch):
    monkeypatch.setattr(history_salvage, "REWRITE_BYTES_MAX", 12_000)
    damage_event(node, 0)
    node.store.report_history_damage("the scrub found it")
    assert salvage(node) == [(1, 36)]


@slow
def test_gap_is_forgotten_when_the_events_after_it_are_pruned(node, monkeypatch):
    shutil.rmtree(node.store_path / "history")
    assert salvage(node) == ALL_ON_DISK
    node.apply(elapsed_ms=1)
    pay(node, range(PAYMENTS, PAYMENTS + 12))
    monkeypatch.setattr(history, "DEFAULT_BYTES_MAX", 6_000)
    node.take_snapshot()
    assert (node.machine.event_log.gaps, verify(export(node)).gaps) == ([], ())


@pytest.fixture
def restore(tmp_path):
    """Return a function that restores a source into a new directory, and returns the command's result."""
    config = tmp_path / "cluster.yml"
    config.write_text(
        "cluster: c\nincarnation: 1\ndata_dir: ./data\nlimits: {trail_blocks_max: 2}\n"
        "nodes: [{name: n1, http: '127.0.0.1:1', raft: '127.0.0.1:2'}]\n"
    )

    def run_restore(source):
        shutil.rmtree(tmp_path / "data", ignore_errors=True)
        return run("restore", source, "--holds", "drop", "--config", config)

    return run_restore


def stop(node):
    """Return a copy of the node's data directory, as a stopped node would leave it."""
    node.journal.sync()
    return shutil.copytree(node.path, node.path.with_name("survivor"))


def fingerprint(directory):
    return {path: path.stat().st_ctime_ns for path in (directory, *directory.rglob("*"))}


@slow
@pytest.mark.parametrize(
    ("damage", "gap"),
    [
        (lambda node: damage_event(node, 8), "revisions 17 to 20"),
        (lambda node: shutil.rmtree(node.store_path / "history"), "revisions 1 to 52"),
    ],
    ids=["flipped bit", "no folder"],
)
def test_last_survivor_is_rescued_with_a_warning_that_names_the_gap(
    node, restore, tmp_path, damage, gap
):
    damage(node)
    source = stop(node)
    before = fingerprint(source)
    found = run_for_json("backup", "--data-dir", source, tmp_path / "file")
    assert found["done"] == PAYMENTS
    assert gap in found["source"]["warnings"][-1]
    for each in (tmp_path / "file", source, next(source.glob("snapshot-*"))):
        result = restore(each)
        assert (result.exit_code, result.stderr.count(gap)) == (0, 1), result.stderr
        (snapshot,) = tmp_path.glob("data/n1/snapshot-*")
        assert run_for_json("snapshot", "inspect", snapshot)["done"] == PAYMENTS
    assert fingerprint(source) == before


@slow
def test_backup_file_is_restored_despite_damaged_history_but_not_damaged_records(
    node, restore, tmp_path
):
    source, file = stop(node), tmp_path / "file"
    run_for_json("backup", "--data-dir", source, file)
    content, needle = file.read_bytes(), name_key(8).encode()[20:40]
    store_bytes = run_for_json("snapshot", "inspect", file)["store_bytes"]
    flip_bit(file, content.index(needle, -store_bytes))
    assert "only the history is damaged" in run("backup", "verify", file).stderr
    result = restore(file)
    assert (result.exit_code, "revisions 17 to 20" in result.stderr) == (0, True)

    flip_bit(file, content.rindex(needle))
    flip_bit(next(source.glob("store-*/records/*.sst")), 100)
    for each in (file, source, next(source.glob("snapshot-*"))):
        result = restore(each)
        assert (result.exit_code, "records/0" in result.stderr) == (1, True), result.stderr


@slow
def test_small_volume_costs_an_offline_backup_no_history_and_a_restore_says_what_it_leaves_out(
    node, restore, tmp_path, monkeypatch
):
    usage = shutil.disk_usage(tmp_path)
    monkeypatch.setattr(shutil, "disk_usage", lambda _: usage._replace(total=30_000))
    run_for_json("backup", "--data-dir", stop(node), tmp_path / "file")
    assert "The history before revision 37 was left out" in restore(tmp_path / "file").stderr
    monkeypatch.setattr(shutil, "disk_usage", lambda _: usage)
    assert restore(tmp_path / "file").exit_code == 0
    (store,) = tmp_path.glob("data/n1/store-*")
    with closing(Database(store / "history", "history", writable=False)) as database:
        assert history_layout.read_catalog(database).first_revision == 1


def test_store_file_that_cannot_be_opened_for_lack_of_descriptors_is_not_damage(node, monkeypatch):
    def fail(*_):
        raise OSError(errno.EMFILE, os.strerror(errno.EMFILE))

    monkeypatch.setattr("hashlib.file_digest", fail)
    with pytest.raises(OSError, match="Too many open files"):
        attachments.find_damage(node.store_path, node.snapshots.manifest, thoroughly=False)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("pattern", "gaps"), [("*.sst", ALL_ON_DISK), ("MANIFEST-*", []), ("CATALOG", [])]
)
def test_snapshot_sent_without_a_damaged_file_has_all_records_and_is_salvaged(node, pattern, gaps):
    store, lost = node.snapshots, find(node, pattern)
    lost.unlink()
    store.damaged_history = frozenset(f for f in store.manifest if f.path == f"history/{lost.name}")
    with closing(store.open_reader(store.newest, skips_damage=True)) as reader:
        writer = store.create_writer(reader.info)
        while not writer.is_complete:
            writer.write(reader.read(writer.received, 5_000))
    writer.verify_and_close()
    node.store.close()
    node.commit_snapshot(writer.name, writer.info)
    assert node.machine.closure(name_key(0)).result == "paid"
    assert salvage(node) == gaps
