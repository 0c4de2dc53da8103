"""Tests of a running node whose program was replaced on disk, so that its snapshot subprocess has another version."""

from __future__ import annotations

import json

import pytest

from holdfast_coordinator.raft.snapshot.job import JOB_VERSION, SnapshotJob

JOB_OF_0_8_0 = {
    "data_dir": "d",
    "directory_id": "00",
    "cluster": "c",
    "base": 0,
    "index": 9,
    "term": 1,
    "output": "o",
    "parameters": {},
    "version": 3,
}


def test_snapshot_job_has_the_fields_that_the_previous_release_writes_and_reads() -> None:
    assert json.loads(SnapshotJob.from_json(json.dumps(JOB_OF_0_8_0)).to_json()) == JOB_OF_0_8_0


@pytest.mark.parametrize("version", [None, 2, JOB_VERSION + 1])
def test_snapshot_job_of_another_version_is_refused_with_the_remedy(version) -> None:
    with pytest.raises(ValueError, match="reinstall that release or restart the node"):
        SnapshotJob.from_json(json.dumps(JOB_OF_0_8_0 | {"version": version}))
