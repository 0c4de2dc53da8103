"""Tests of bare Raft kernels under faults from a Hypothesis state machine, which must also detect planted bugs.

`HOLDFAST_TEST_KERNEL_EXAMPLES=2000` runs more examples.
"""

from __future__ import annotations

import logging
import os

import pytest

from holdfast_coordinator.raft.core.election import Election
from holdfast_coordinator.raft.core.kernel import Kernel
from holdfast_coordinator.raft.core.pysyncobj_adapter import Raft
from holdfast_coordinator.raft.core.replica import Replica
from holdfast_coordinator.raft.core.write_pipeline import WritePipeline
from holdfast_coordinator.raft.membership.evidence import Evidence
from holdfast_jepsen.doubles.memory_cluster import MemoryJournal
from holdfast_jepsen.kernels import liveness, machine
from holdfast_jepsen.kernels.cluster import KernelCluster, Settings
from holdfast_jepsen.kernels.history import Situation, Violation
from holdfast_jepsen.kernels.machine import KernelMachine, explore
from holdfast_jepsen.mutation.scoreboard.mutant import Edit, edit_function

EXAMPLES = int(os.environ.get("HOLDFAST_TEST_KERNEL_EXAMPLES", "50"))


@pytest.fixture(autouse=True)
def _silence_engine_log(caplog):
    """Keep the warnings about slow disks and refused copies out of a failure's report."""
    caplog.set_level(logging.CRITICAL, "holdfast_coordinator.raft")


@pytest.mark.slow
@pytest.mark.timeout(max(300, 2 * EXAMPLES))
def test_random_faults_violate_no_invariant_and_reach_every_coverage_target():
    situations = explore(EXAMPLES)
    assert [each.name for each in Situation if not situations[each]] == []


@pytest.mark.slow
@pytest.mark.sampled("sync_seconds", "nodes")
@pytest.mark.parametrize("sync_seconds", [0.002, 0.0004], ids=["writer", "in_place"])
@pytest.mark.parametrize("nodes", [3, 5])
@pytest.mark.parametrize("experiment", liveness.EXPERIMENTS, ids=lambda each: each.__name__)
def test_healthy_cluster_recovers_from_a_single_fault_in_time_and_resets_its_timeouts(
    experiment, nodes, sync_seconds
):
    cluster = KernelCluster(Settings(nodes=nodes, sync_seconds=sync_seconds))
    liveness.converge(cluster)
    cluster.run_for(1.0)  # a kernel runs its first writes in place on any disk
    experiment(cluster, liveness.converge(cluster))
    liveness.calm_down(cluster)


def test_rollback_detector_refuses_a_follower_that_is_known_to_have_lost_entries():
    cluster = KernelCluster(Settings())
    leader = liveness.converge(cluster).node
    follower = next(each.node for each in cluster.members if each.node is not leader)
    assert not leader.rollback_detector.is_refused(follower.name, follower.directory.id)
    leader.registry.record_lost_entries(follower.name)
    assert leader.rollback_detector.is_refused(follower.name, follower.directory.id)


def test_same_settings_and_faults_give_the_same_history():
    def run(seed):
        state = KernelMachine()
        state.start(Settings(nodes=5, seed=seed))
        state.disturb_elections("voter", "power cut", times=3)
        state.teardown()
        history = state.cluster.history
        return state.cluster.now, history.leaders, history.votes, history.committed.state

    assert run(1) == run(1) != run(2)


def plant(monkeypatch, owner, name, correct, mistake):
    """Replace one piece of a method's source for the rest of the test."""
    monkeypatch.setattr(owner, name, edit_function(getattr(owner, name), Edit(correct, mistake)))


MISTAKES = {
    "resuming in the term of another leader": (
        "election safety",
        (
            Election,
            "resume_leading_if_quorum_responds",
            "not ack.term == raft.term == self._led_term",
            "ack.term != self._led_term",
        ),
    ),
    "counting the leader's copy early": (
        "durability",
        (Raft, "_is_durable_on_quorum", "index <= self._SyncObj__raftLog.durable_index", "True"),
    ),
    "acknowledging early": (
        "durability",
        (
            Kernel,
            "_queue_pysyncobj_message",
            "queue_ack(peer, message)",
            "queue_ack(peer, message); self._replication._appends.append(self._replica.outbox.pop())",
        ),
    ),
    "voting early": (
        "durability",
        (
            Kernel,
            "_queue_pysyncobj_message",
            'self._replica.send(peer, messages.Vote(message["term"]))',
            'self._writes.waiting.append((peer, messages.Vote(message["term"])))',
        ),
    ),
    "releasing messages at the end of an earlier write": (
        "durability",
        (
            WritePipeline,
            "take_sendable_messages",
            "not journal.is_changed",
            "not journal.is_changed or journal.write_in_flight",
        ),
    ),
    "counting a stale write for the entries that replaced its own": (
        "durability",
        (
            MemoryJournal,
            "finish_write",
            "self._counted = self._durable",
            "self._counted = [e for e in self._entries if e[1] <= self._durable[0][-1][1]], *self._durable[1:]",
        ),
    ),
    "voting while adopting a term": (
        "election restriction",
        (Replica, "adopt_term", '"last_log_term": -1', '"last_log_term": term'),
    ),
    "holding a truncated entry against a node": (
        "false accusation",
        (Evidence, "_find_loss_at", " if is_same_term else 0", ""),
    ),
}


def find_failing_steps(rule, **options):
    """Return the program with which the state machine reports a violation of `rule`."""
    with pytest.raises(Violation, match=f"^{rule}:") as failure:
        explore(100, **options)
    return [note for note in failure.value.__notes__ if note.startswith("state")]


@pytest.mark.release
@pytest.mark.parametrize(("rule", "mistake"), MISTAKES.values(), ids=MISTAKES)
def test_injected_bug_is_found_with_a_short_reproducer_that_passes_without_the_bug(
    monkeypatch, rule, mistake
):
    with monkeypatch.context() as planted:
        plant(planted, *mistake)
        program = "\n".join(find_failing_steps(rule, steps_max=4, shrinks=False))
        with pytest.raises(Violation, match=f"^{rule}:"):
            run_program(program)
    run_program(program)


@pytest.mark.release
def test_shrinking_removes_the_faults_that_a_failure_does_not_need(monkeypatch):
    rule, mistake = MISTAKES["counting a stale write for the entries that replaced its own"]
    plant(monkeypatch, *mistake)
    found = find_failing_steps(rule, steps_max=6, shrinks=False)
    shrunk = find_failing_steps(rule, steps_max=6)
    assert len(shrunk) < len(found)
    with pytest.raises(Violation, match=f"^{rule}:"):
        run_program("\n".join(shrunk))


def run_program(program):
    exec(program, dict(vars(machine)))  # noqa: S102 - the steps that Hypothesis has printed
