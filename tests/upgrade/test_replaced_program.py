"""Tests of a running node whose program was replaced on disk, so that its snapshot subprocess has another version.

The subprocess must either write the snapshot that the node would have written, or write none.
"""

from __future__ import annotations

import dataclasses
import json

import kept
import pytest

from holdfast.table.formats.levels import FormatLevelRange
from holdfast.table.limits.definitions import Limits
from holdfast.table.machine import Machine
from holdfast.table.operations import Entry
from holdfast_coordinator.node import compaction
from holdfast_coordinator.raft.snapshot.job import JOB_VERSION, SnapshotJob
from holdfast_jepsen.doubles.entries import encode_entry

PARAMETERS = compaction.serialize_limits(Limits())
FIELDS_OF_THE_FIRST_VERSION = {
    *("data_dir", "directory_id", "cluster", "base", "index", "term", "output", "parameters"),
}


def job(**changed: object) -> SnapshotJob:
    given = {"base": 0, "index": 9, "term": 1, "parameters": PARAMETERS, "version": JOB_VERSION}
    return SnapshotJob(
        data_dir="d", directory_id="00", cluster="c", output="o", **{**given, **changed}
    )  # type: ignore[arg-type]


@pytest.mark.parametrize("level", kept.LEVELS)
def test_newer_compaction_process_writes_snapshots_in_the_format_of_the_older_node(
    level: int,
) -> None:
    replayer = compaction.LockTableReplayer(PARAMETERS, None)
    for index, each in enumerate(kept.read_json(level, "entries.json")["entries"], 1):
        replayer.apply(index, 1, bytes.fromhex(each))
    assert replayer.snapshot() == (kept.folder(level) / "snapshot.bin").read_bytes()


def test_compactor_fails_on_an_entry_from_a_newer_version() -> None:
    """The subprocess that writes a node's snapshots must fail on a Raft log entry from a newer version of Holdfast.

    The first release's subprocess lacks this check, so its job description now has a `version` field that it cannot parse.
    """
    replayer = compaction.LockTableReplayer(PARAMETERS, None)
    newer = encode_entry(Entry(1, 0, level=FormatLevelRange().highest + 1))
    with pytest.raises(ValueError, match="log entry 7 cannot be read by this version"):
        replayer.apply(7, 1, newer)
    written = json.loads(job().to_json())
    assert set(written) - FIELDS_OF_THE_FIRST_VERSION == {"version"}


def test_compactor_refuses_job_of_newer_node_and_accepts_older() -> None:
    with pytest.raises(ValueError, match="newer version than the installed program"):
        SnapshotJob.from_json(job(version=JOB_VERSION + 1).to_json())
    older = {name: value for name, value in dataclasses.asdict(job()).items() if name != "version"}
    done = SnapshotJob.from_json(json.dumps(older))
    assert (done.version, done.index, done.output) == (1, 9, "o")


def test_compactor_uses_defaults_for_limits_that_an_older_node_omits() -> None:
    limits = {name: value for name, value in PARAMETERS["limits"].items() if name != "done_max"}
    replayer = compaction.LockTableReplayer({"limits": limits}, None)
    assert replayer.machine.state.limits == Limits()
    assert replayer.snapshot() == Machine(Limits()).snapshot()
