"""Tests that the simulator's storage doubles behave like the real components, and that each storage checker can fail."""

from dataclasses import replace
from pathlib import Path
from unittest import mock

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from holdfast.table.event_log import EventLog
from holdfast_coordinator.raft.membership.evidence import Evidence, EvidenceFile
from holdfast_coordinator.raft.membership.peers import PeerRegistry
from holdfast_coordinator.raft.membership.rollback import RollbackDetector
from holdfast_coordinator.raft.snapshot.snapshots import SnapshotStore
from holdfast_coordinator.record_store import rocksdb_records
from holdfast_coordinator.record_store.database import Database, StoreDamaged
from holdfast_coordinator.record_store.history import HistoryArchive
from holdfast_jepsen.doubles.memory_disk import MemoryDisk
from holdfast_jepsen.doubles.memory_paths import TreeDirectory, TreeDisk
from holdfast_jepsen.mutation.scoreboard.mutants import BY_NAME
from holdfast_jepsen.sim.node.stores import simulated_stores
from holdfast_jepsen.sim.options import RunOptions
from holdfast_jepsen.sim.run import run

ROOT = Path("/data")
KEYS = st.sampled_from([bytes([number]) for number in range(8)])
WRITES = st.lists(st.tuples(KEYS, st.none() | st.binary(max_size=2)), max_size=4)


def read_generations(path, generations):
    """Write each generation to a database at `path`, and return what a reader then finds."""
    found = []
    for writes, (start, end) in generations:
        writer = Database(path, "records", writable=True)
        writer.delete_range(start, max(start, end))
        writer.write(writes)
        writer.close()
        reader = Database(path, "records", writable=False)
        found.append((reader.scan(start, 3), reader.last_before(end), reader.get(start)))
        reader.close()
    return found


@pytest.mark.slow
@settings(max_examples=5, derandomize=True, deadline=None)
@given(generations=st.lists(st.tuples(WRITES, st.tuples(KEYS, KEYS)), min_size=5, max_size=5))
def test_simulated_database_answers_like_rocksdb(tmp_path_factory, generations):
    expected = read_generations(tmp_path_factory.mktemp("rocks") / "records", generations)
    with simulated_stores():
        path = TreeDisk(MemoryDisk()).open_directory(ROOT).path / "records"
        assert read_generations(path, generations) == expected


def test_simulated_database_with_a_changed_byte_is_reported_as_damaged():
    path = TreeDisk(MemoryDisk()).open_directory(ROOT).path / "records"
    with simulated_stores():
        read_generations(path, [([(b"key", b"value")], (b"", b""))])
        [table] = path.glob("*.sst")
        table.write_bytes(table.read_bytes().replace(b"value", b"valid"))
        with pytest.raises(StoreDamaged, match="Corruption"):
            Database(path, "records", writable=False)


@pytest.mark.parametrize("unsynced", ["file", "folder", "parent", None])
def test_new_file_survives_power_loss_only_if_it_and_both_directories_above_it_were_synced(
    unsynced,
):
    disk = MemoryDisk()
    parent = TreeDisk(disk).open_directory(ROOT)
    (parent.path / "folder").mkdir()
    folder = TreeDirectory(parent.path / "folder")
    file = folder.create("file")
    file.write(0, b"data")
    for name, each in {"file": file, "folder": folder, "parent": parent}.items():
        if name != unsynced:
            each.sync()
    path = TreeDisk(disk.copy_after_power_cut()).open_directory(ROOT).path / "folder/file"
    has_survived = path.exists() and path.read_bytes() == b"data"
    assert has_survived == disk.is_durable(ROOT, "folder") == (unsynced is None)


def find_reasons(options, fault_seconds):
    """Return the reasons for which a short run is invalid, as one text."""
    result = run(1, run_options=options, fault_seconds=fault_seconds)
    assert result.verdict == "invalid"
    return "\n".join(result.reasons)


_save_evidence = EvidenceFile.save


@pytest.mark.release
@pytest.mark.parametrize(
    ("scenario", "owner", "name", "value", "message"),
    [
        ("store-crashes", HistoryArchive, "probe_blocks", lambda *_: (), "finds revisions"),
        ("store-crashes", EventLog, "keep_unarchived", lambda _: None, "within its retention"),
        ("store-crashes", SnapshotStore, "remove_older_snapshots", lambda _: None, "still has"),
        (
            "store-crashes",
            rocksdb_records.RocksRecordStore,
            "get",
            lambda *_: None,
            "lookup misses",
        ),
        ("rollbacks", RollbackDetector, "check_self", lambda *_: None, "older copy of its disk"),
        ("rollbacks", RollbackDetector, "observe_messages", lambda *_: None, "but has heard"),
        ("rollbacks", Evidence, "find_loss", lambda *_: None, "would accept a node"),
        ("rollbacks", Evidence, "find_loss", lambda *_: "a loss", "is intact, but excludes"),
        ("rollbacks", PeerRegistry, "may_vote", lambda *_: True, "in which it was admitted"),
        (
            "rollbacks",
            EvidenceFile,
            "save",
            lambda file, sync: _save_evidence(file, sync=False),
            "a power cut can make",
        ),
    ],
    ids=lambda each: each if isinstance(each, str) else "",
)
def test_checkers_report_a_bug_injected_into_each_storage_component(
    scenario, owner, name, value, message
):
    options = RunOptions(scenario=scenario, around=lambda: mock.patch.object(owner, name, value))
    assert message in find_reasons(options, 6 if scenario == "rollbacks" else 2)


@pytest.mark.release
def test_checker_reports_received_database_files_that_are_committed_before_fsync():
    assert "for synced" in find_reasons(BY_NAME["received-store-unsynced"].run_options(), 3)


@pytest.mark.slow
def test_node_with_a_rolled_back_disk_is_excluded_and_causes_no_violation():
    options = replace(RunOptions().with_nemesis("rollback"), workload="done")
    result = run(1, run_options=options, fault_seconds=4)
    assert (result.verdict, result.reasons) == ("valid", [])
    assert result.fired["rollback"] > 0
    assert result.situations["an excluded node meets another peer"] > 0
