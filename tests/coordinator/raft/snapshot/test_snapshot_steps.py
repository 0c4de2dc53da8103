"""Tests that snapshots are built in bounded steps whose priority follows the backlog.

They also check that a paused node accepts no entries.
"""

from __future__ import annotations

import asyncio
import json
import os
import sys
from pathlib import Path

import pytest
from snapshot_lives import Nodes, replayer
from test_compactor import LIST_PROCESS, RealLife, words

from holdfast_coordinator.raft.errors import SnapshotError
from holdfast_coordinator.raft.snapshot import compaction, steps
from holdfast_coordinator.raft.snapshot.compactor import build_snapshot
from holdfast_coordinator.raft.snapshot.steps import ENTRY_OVERHEAD_BYTES, Step
from kit.waiting import until

DUE_ENTRIES = 10


@pytest.fixture
def life(tmp_path, monkeypatch):
    """Return a node whose snapshots are due after about `DUE_ENTRIES` short entries."""
    monkeypatch.setattr(steps, "DUE_BYTES_MIN", DUE_ENTRIES * ENTRY_OVERHEAD_BYTES)
    life = RealLife(tmp_path / "n1")
    yield life
    life.close()
    assert life.failures == []


def build_inline_compactor(life, failing=()):
    """Return a compactor that runs without a subprocess, and the list of its jobs.

    The jobs whose 1-based numbers are in `failing` raise an error.
    """
    compactor, jobs = life.compactor((), after_bytes=1_000), []

    def run(job):
        jobs.append(job)
        if len(jobs) in failing:
            raise SnapshotError("the disk is full")
        return build_snapshot(life.directory.files, job, replayer)

    compactor._run_subprocess = run
    return compactor, jobs


async def test_large_backlog_is_worked_off_in_consecutive_steps_at_the_nodes_priority(life):
    life.propose(*words(50))
    compactor, jobs = build_inline_compactor(life)
    compactor.start_if_due()
    await until(lambda: compactor._task is None)
    assert [(job.base, job.index) for job in jobs] == [(0, 15), (15, 30), (30, 45)]
    assert {job.parameters["step"]["niceness"] for job in jobs} == {0}
    left = life.journal[46 - life.journal[0][1] :]
    assert compactor.backlog.size_bytes == pytest.approx(
        sum(len(entry[0]) + ENTRY_OVERHEAD_BYTES for entry in left), abs=2
    )


async def test_snapshot_on_request_takes_steps_until_all_applied_entries_are_covered(life):
    life.propose(*words(50))
    compactor, jobs = build_inline_compactor(life)
    info = await compactor.take_snapshot_now()
    assert (info.index, compactor.backlog.size_bytes) == (life.kernel.applied_index, 0)
    assert [job.parameters["step"]["niceness"] for job in jobs] == [0, 0, 0, 19]
    assert life.store.load(info.index)[1] == life.host.snapshot()


@pytest.mark.timeout(60)  # the fault is a loop that never yields
async def test_request_in_the_turn_in_which_a_step_ends_waits_for_the_next_steps(life):
    life.propose(*words(50))
    compactor, _ = build_inline_compactor(life)
    requests = []

    def request_snapshot(seconds):
        compactor.stats.observer = None
        requests.append(asyncio.create_task(compactor.take_snapshot_now()))

    compactor.stats.observer = request_snapshot
    compactor.start_if_due()
    await until(lambda: requests)
    assert (await requests[0]).index == life.kernel.applied_index


async def test_failed_step_keeps_the_earlier_ones_and_is_reported_until_an_early_retry(life):
    life.propose(*words(50))
    compactor, jobs = build_inline_compactor(life, failing={2})
    assert await compactor.take_snapshot_now() is None
    assert (life.store.newest.index, compactor.backlog.failure) == (15, "the disk is full")
    life.clock.now += compaction.URGENT_RETRY_SECONDS
    compactor.start_if_due()
    await until(lambda: compactor._task is None)
    assert (jobs[2].base, compactor.backlog.failure) == (15, None)


async def test_failed_snapshot_on_request_is_retried_although_none_is_due(life):
    life.propose(b"one")
    compactor, _ = build_inline_compactor(life, failing={1})
    await compactor.take_snapshot_now()
    life.clock.now += compaction.RETRY_SECONDS
    compactor.start_if_due()
    await until(lambda: compactor._task is None)
    assert (compactor.stats.taken, compactor.backlog.failure) == (1, None)


async def test_starved_step_is_restarted_once_at_the_nodes_priority_and_a_stall_is_reported(
    life, tmp_path
):
    """A low-priority snapshot subprocess that gets no CPU time must be restarted once, at the node's own priority.

    If it still does not finish, the node must report that. The test's fake subprocess simply blocks on stdin.
    """
    recorded = tmp_path / "jobs"
    recorded.touch()
    script = 'read -r job; printf "%s\\n" "$job" >> "$0"; read more'
    compactor = life.compactor(("sh", "-c", script, str(recorded)), after_bytes=1, after_entries=1)

    async def pass_time_with_job(count, seconds):
        await until(lambda: recorded.read_text().count("\n") == count)
        life.clock.now += seconds
        compactor.start_if_due()

    life.propose(b"one")
    compactor.start_if_due()
    await pass_time_with_job(1, steps.STARVED_SECONDS_MIN)
    assert not compactor._is_restarting
    life.propose(*words(2 * DUE_ENTRIES))
    await pass_time_with_job(1, 0)
    await pass_time_with_job(2, compaction.STALLED_SECONDS + 1)
    jobs = map(json.loads, recorded.read_text().splitlines())
    assert [job["parameters"]["step"]["niceness"] for job in jobs] == [19, 0]
    assert (compactor._is_restarting, compactor.stats.failed) == (False, 0)
    assert "has been running for 121 s" in compactor.backlog.failure
    await compactor.stop()


@pytest.mark.parametrize(
    ("seconds", "cpu_seconds", "is_needed", "expected"),
    [(2, 0, True, False), (4, 0.1, True, True), (4, 3, True, False), (59, 0, False, False), (60, 1, False, True)],
)  # fmt: skip
def test_step_is_starved_only_if_it_has_had_little_cpu_for_long(
    seconds, cpu_seconds, is_needed, expected
):
    assert Step(0, 19).is_starved(seconds, cpu_seconds, is_needed=is_needed) == expected


@pytest.mark.skipif(sys.platform != "linux", reason="it reads /proc")
def test_cpu_time_of_a_process_is_read_from_the_kernel():
    assert steps.read_cpu_seconds(os.getpid()) == pytest.approx(sum(os.times()[:2]), abs=0.1)


@pytest.mark.slow
@pytest.mark.parametrize(("entries", "niceness"), [(1, 19), (13, 0)])
async def test_subprocess_runs_at_the_priority_of_its_job(life, entries, niceness):
    expected = min(19, os.nice(0) + niceness)
    code = LIST_PROCESS.format(tests=str(Path(__file__).parent))
    life.propose(*words(entries))
    probe = f"""
import os
def replayer(*arguments, replayer=replayer):
    assert os.nice(0) == {expected}
    return replayer(*arguments)
sys.exit("""
    command = (sys.executable, "-c", code.replace("\nsys.exit(", probe))
    compactor = life.compactor(command, after_bytes=1)
    assert await compactor.take_snapshot_now() is not None
    assert compactor.stats.last_peak_mib > 0 or sys.platform != "linux"


@pytest.mark.parametrize("is_compacted", [False, True])
def test_paused_leader_hands_over_takes_no_entries_and_catches_up_afterwards(is_compacted):
    nodes = Nodes(seed=3)
    paused = nodes.elect()
    nodes.settle(*nodes.names)

    def set_paused(*names):
        for life in nodes.lives.values():
            life.kernel.set_paused_nodes(frozenset(names))

    set_paused(paused)
    nodes.cluster.run_until(lambda: nodes.leader() not in (None, paused), within=0.3)
    leader, last = nodes.leader(), nodes.lives[paused].kernel.last_index
    term = nodes.lives[leader].kernel.term
    nodes.propose(leader, *words(30))
    nodes.cluster.run_for(3)
    if is_compacted:
        nodes.lives[leader].take_snapshot(keep=1)
        assert nodes.lives[leader].journal[0][1] > last + 1
    assert nodes.lives[paused].kernel.last_index == last
    set_paused()
    nodes.settle(*nodes.names)
    assert nodes.lives[paused].host.state == nodes.lives[leader].host.state
    assert bool(nodes.lives[paused].host.restored) == is_compacted
    assert nodes.lives[paused].kernel.term == term
