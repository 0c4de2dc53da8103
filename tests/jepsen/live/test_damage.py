"""Tests of record store corruption: bit flips and their audit in live runs, and simulated repairs with planted bugs."""

from __future__ import annotations

from types import SimpleNamespace
from unittest.mock import AsyncMock

import pytest

from holdfast_coordinator.raft.snapshot import attachments, snapshots
from holdfast_coordinator.raft.storage.disk import OsDirectory
from holdfast_jepsen.cli.live import DEFAULT_NEMESIS
from holdfast_jepsen.live.disks import bit_flips
from holdfast_jepsen.live.done_records import DoneRecords
from holdfast_jepsen.live.nemesis.damage import REPAIRED_LOG_TEXT, SALVAGED_LOG_TEXT, DamageNemesis
from holdfast_jepsen.live.verdict import LiveResult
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
    for part in set(bit_flips.PARTS) - {bit_flips.SNAPSHOT}:
        database = tmp_path / snapshots.attachments_name(snapshots.file_name(7)) / part
        database.mkdir(parents=True)
        (database / "000001.sst").write_text(part)
    seal_snapshot(tmp_path)
    return tmp_path


def test_default_live_run_has_every_kind_of_damage_once():
    kinds = live_schedule.parse_kinds(DEFAULT_NEMESIS.split(","))
    faults = live_schedule.draw_consecutive(1, seconds=1, kinds=kinds)[len(live_schedule.OUTAGES) :]
    assert sorted(fault.kind for fault in faults) == sorted(live_schedule.DAMAGE)


@pytest.mark.parametrize("part", bit_flips.PARTS)
def test_flipped_bit_in_any_part_fails_the_verification(data_dir, part):
    assert bit_flips.find_damage(data_dir, ()) is None
    assert part in str(
        bit_flips.flip_in_snapshot(data_dir, part, Rng(1)).path.relative_to(data_dir)
    )
    assert bit_flips.find_damage(data_dir, ()) is not None


def test_flipped_file_stays_damaged_when_a_snapshot_lists_its_new_checksum(data_dir):
    flip = bit_flips.flip_in_snapshot(data_dir, "records", Rng(1))
    seal_snapshot(data_dir)
    assert bit_flips.find_damage(data_dir, ()) is None
    assert bit_flips.find_damage(data_dir, [flip]) == f"{flip.path} has a flipped bit"


@pytest.mark.parametrize("seed", range(5))
def test_flip_hits_the_written_part_of_a_segment_and_is_present_until_a_rewrite(tmp_path, seed):
    path, contents = tmp_path / "journal-00000001.segment", b"entries" + bytes(1_000)
    assert bit_flips.flip_in_file(tmp_path, bit_flips.SEGMENTS, Rng(seed)) is None
    path.write_bytes(contents)
    flip = bit_flips.flip_in_file(tmp_path, bit_flips.SEGMENTS, Rng(seed))
    assert (flip.offset < len(b"entries"), flip.is_present()) == (True, True)
    path.write_bytes(contents)
    assert not flip.is_present()


@pytest.mark.parametrize(
    ("flips", "log", "doubts"),
    [
        (1, REPAIRED_LOG_TEXT, []),
        (0, SALVAGED_LOG_TEXT, ["no bit was flipped", "no node was repaired from a peer"]),
    ],
)
async def test_run_without_a_flip_or_a_repair_is_inconclusive(data_dir, flips, log, doubts):
    cluster = SimpleNamespace(
        names=["n1"],
        small_disks={},
        reap_exited=lambda name: None,
        is_running=lambda name: True,
        data_dir=lambda name: data_dir,
        log=lambda name: log,
        get=AsyncMock(return_value={"closed": [{"key": "a", "result": "1"}], "next": None}),
    )
    nemesis = DamageNemesis(cluster, None, LiveResult(), lambda line: None, lambda: 0)
    nemesis._records.results["a"] = "1"
    nemesis._flips += [bit_flips.Flip(data_dir, 0, 0, b"")] * flips
    await nemesis.audit_damage()
    assert (nemesis.result.violations, nemesis.result.doubts) == ([], doubts)


async def test_missing_or_changed_done_record_is_reported_for_its_node():
    stored = {"n1": {"a": "1", "b": "2"}, "n2": {"a": "1"}, "n3": {"a": "0", "b": "2"}, "n4": None}

    async def get(name, path, **query):
        rows = [{"key": key, "result": result} for key, result in (stored[name] or {}).items()]
        return stored[name] and {"closed": rows, "next": None}

    records = DoneRecords()
    records.results = stored["n1"]
    assert await records.find_losses(SimpleNamespace(names=list(stored), get=get)) == [
        "n2 has lost 1 done records, such as b",
        "n3 has lost 1 done records, such as a",
        "n4 does not list its done records",
    ]


@pytest.mark.release
@pytest.mark.parametrize("name", [each.name for each in repair_mutants.IN_SCENARIO])
def test_simulator_detects_planted_bug_in_the_repair(name):
    seed, _ = find_killing_seed(BY_NAME[name], 4, fault_seconds=6.0)
    assert seed is not None, f"{name} survived"
