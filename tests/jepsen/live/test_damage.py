"""Tests of record store corruption: bit flips and their audit in live runs, and simulated repairs with planted bugs."""

from __future__ import annotations

from types import SimpleNamespace

import pytest

from holdfast_coordinator.raft.snapshot import attachments, snapshots
from holdfast_coordinator.raft.storage.disk import OsDirectory
from holdfast_jepsen.cli.live import DEFAULT_NEMESIS
from holdfast_jepsen.live.disks import journal_files, store_files
from holdfast_jepsen.live.done_records import DoneRecords
from holdfast_jepsen.live.verdict import DamageReport
from holdfast_jepsen.mutation.scoreboard import repair_mutants
from holdfast_jepsen.mutation.scoreboard.mutants import BY_NAME
from holdfast_jepsen.mutation.scoreboard.runner import find_killing_seed
from holdfast_jepsen.nemesis import live_schedule
from holdfast_jepsen.rng import Rng


def seal_snapshot(data_dir):
    """Write the snapshot file that lists the store's files as they are now."""
    name = snapshots.file_name(7)
    manifest = attachments.seal_directory(data_dir / snapshots.attachments_name(name), ())
    payload, files = attachments.prepend_manifest(manifest, b"state"), OsDirectory(data_dir)
    (data_dir / name).unlink(missing_ok=True)
    snapshots.write_snapshot(files, name, cluster="test", index=7, term=1, payload=payload)
    files.close()


@pytest.fixture
def data_dir(tmp_path):
    for part in set(store_files.PARTS) - {store_files.SNAPSHOT}:
        database = tmp_path / snapshots.attachments_name(snapshots.file_name(7)) / part
        database.mkdir(parents=True)
        (database / "000001.sst").write_text(part)
    seal_snapshot(tmp_path)
    return tmp_path


def test_default_live_run_has_every_kind_of_damage_once():
    kinds = live_schedule.parse_kinds(DEFAULT_NEMESIS.split(","))
    faults = live_schedule.draw_damage(Rng(1), kinds=kinds)
    assert sorted(fault.kind for fault in faults) == sorted(live_schedule.DAMAGE)


@pytest.mark.parametrize("part", store_files.PARTS)
def test_flipped_bit_in_any_part_fails_the_verification(data_dir, part):
    assert store_files.find_damage(data_dir, ()) is None
    assert part in str(store_files.flip_bit(data_dir, part, Rng(1)).path.relative_to(data_dir))
    assert store_files.find_damage(data_dir, ()) is not None


def test_flipped_file_stays_damaged_when_a_snapshot_lists_its_new_checksum(data_dir):
    flip = store_files.flip_bit(data_dir, "records", Rng(1))
    seal_snapshot(data_dir)
    assert store_files.find_damage(data_dir, ()) is None
    assert store_files.find_damage(data_dir, [flip]) == f"{flip.path} has a flipped bit"


@pytest.mark.parametrize("seed", range(5))
def test_flip_hits_the_written_part_of_a_segment_and_is_present_until_a_rewrite(tmp_path, seed):
    path, contents = tmp_path / "journal-00000001.segment", b"entries" + bytes(1_000)
    assert journal_files.flip_bit(tmp_path, journal_files.SEGMENTS, Rng(seed)) is None
    path.write_bytes(contents)
    flip = journal_files.flip_bit(tmp_path, journal_files.SEGMENTS, Rng(seed))
    assert (flip.offset < len(b"entries"), flip.is_present()) == (True, True)
    path.write_bytes(contents)
    assert not flip.is_present()


def test_run_without_a_flip_or_a_repair_is_inconclusive():
    assert DamageReport(flips=1, repairs=1, salvages=0, records=1).doubts == []
    assert DamageReport(flips=0, repairs=0, salvages=1, records=1).doubts == [
        "no bit was flipped",
        "no node was repaired from a peer",
    ]


async def test_missing_or_changed_done_record_is_reported_for_its_node():
    stored = {"n1": {"a": "1", "b": "2"}, "n2": {"a": "1"}, "n3": {"a": "0", "b": "2"}, "n4": None}

    async def get(name, http, path, **query):
        rows = [{"key": key, "result": result} for key, result in (stored[name] or {}).items()]
        return stored[name] and {"closed": rows, "next": None}

    records = DoneRecords()
    records.results = stored["n1"]
    assert await records.find_losses(SimpleNamespace(names=list(stored), get=get), None) == [
        "n2 has lost 1 done records, such as b",
        "n3 has lost 1 done records, such as a",
        "n4 does not list its done records",
    ]


@pytest.mark.slow
@pytest.mark.parametrize("name", [each.name for each in repair_mutants.IN_SCENARIO])
def test_simulator_detects_planted_bug_in_the_repair(name):
    seed, _ = find_killing_seed(BY_NAME[name], 4, fault_seconds=6.0)
    assert seed is not None, f"{name} survived"
