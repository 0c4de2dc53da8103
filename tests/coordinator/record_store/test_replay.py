"""Tests of the replay with which a running node of release 0.4.0 gets its snapshots from this release's program."""

from dataclasses import replace

from holdfast_coordinator.node.compaction import LockTableReplayer
from holdfast_coordinator.raft.snapshot.attachments import split_manifest
from holdfast_coordinator.raft.snapshot.replay import STEP_PARAMETER, build_snapshot

from .stored_node import StoredNode, read_whole_state


def test_steps_end_at_their_bound_and_free_the_memory_of_their_records(tmp_path):
    """A node moves stored results from memory to disk in steps of limited size, and each step must free their memory.

    Each result here counts twice, as a log entry and as a record, so a limit of 60,000 bytes fits about ten per step.
    """
    node = StoredNode(tmp_path / "n1")
    try:
        for number in range(25):
            node.complete(f"k{number}", "r" * 2_500)
        unstored = [node.machine.unstored_bytes]
        for _ in range(3):
            job = node.build_job()
            job = replace(job, parameters={**job.parameters, STEP_PARAMETER: {"bytes_max": 60_000}})
            node.commit_snapshot(
                job.output, build_snapshot(node.directory.files, job, LockTableReplayer)
            )
            unstored.append(node.machine.unstored_bytes)
        assert [each // 2_850 for each in unstored] == [25, 14, 3, 0]
        assert read_whole_state(node.snapshots) == node.twin.snapshot()
    finally:
        node.close()


def test_replay_and_capture_write_the_same_state(tmp_path):
    node = StoredNode(tmp_path / "n1")
    try:
        for generation in range(3):
            for number in range(150):
                node.complete(f"k{generation}-{number}", retain_ms=1_000)
                node.acquire(f"expires{number}")
                node.apply(elapsed_ms=20)
            job = node.build_job()
            replayed = job.output, build_snapshot(node.directory.files, job, LockTableReplayer)
            captured = node.build_snapshot()
            one, other = (
                split_manifest(node.snapshots.read_payload(*each))[1]
                for each in (replayed, captured)
            )
            assert one == other
            node.commit_snapshot(*(replayed if generation == 1 else captured))
            assert read_whole_state(node.snapshots) == node.twin.snapshot()
    finally:
        node.close()
