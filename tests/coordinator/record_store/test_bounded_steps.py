"""Tests that each snapshot step stores a bounded part of the backlog, and that the steps together store all of it."""

from dataclasses import replace

from holdfast_coordinator.node.compaction import LockTableReplayer
from holdfast_coordinator.raft.snapshot.compactor import STEP_PARAMETER, build_snapshot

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
