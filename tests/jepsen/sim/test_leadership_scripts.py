"""Tests that the scripted leadership scenarios pass, and that each of their checkers reports a planted bug."""

from __future__ import annotations

import functools
from dataclasses import replace
from unittest import mock

import pytest

from holdfast_coordinator.node.node import Node
from holdfast_coordinator.node.orphans import OrphanCleaner
from holdfast_coordinator.raft.core.election import Election
from holdfast_coordinator.raft.core.pysyncobj_adapter import Raft
from holdfast_jepsen.mutation.scoreboard.steered_mutants import SCENARIO_MUTANTS
from holdfast_jepsen.mutation.scoreboard.write_mutants import WRITE_MUTANTS
from holdfast_jepsen.nemesis import generators, schedule
from holdfast_jepsen.sim.reach import raft
from holdfast_jepsen.sim.run import run

pytestmark = pytest.mark.slow

MUTANT_SCRIPTS = {
    "resumes-newer-term": ("late-acks-in-newer-term", "lead term"),
    "keeps-accepted-ranges": ("re-election", "got no response"),
    "stall-counted-again": ("hung-leader", "cluster time has gained"),
    "leader-counts-early": ("slow-leader-and-follower", "copies on disk"),
    "answers-before-sync": ("slow-leader", "acknowledged entry"),
    "votes-early": ("overtaken-write", "sent Vote in term"),
    "stale-write-counts": ("overtaken-write", "has written another"),
}


def run_scripts(kinds, fault_seconds, seed=1):
    faults = functools.partial(generators.draw_scripts, kinds=kinds)
    thresholds = raft.SCENARIOS["slow-leaders"].thresholds
    options = replace(
        raft.SCENARIOS["resumed-leaders"], size=3, more_faults=faults, thresholds=thresholds
    )
    return run(seed, run_options=options, fault_seconds=fault_seconds)


def test_unmodified_cluster_passes_every_scripted_leadership_fault():
    kinds = (*schedule.LEADERSHIP_SCRIPTS, *schedule.SLOW_DISK_SCRIPTS)
    result = run_scripts(kinds, 30.0)
    assert (result.verdict, result.reasons) == ("valid", [])
    assert result.fired.keys() >= set(kinds)


@pytest.mark.release
@pytest.mark.parametrize("mutant", SCENARIO_MUTANTS + WRITE_MUTANTS, ids=lambda each: each.name)
def test_each_scripted_leadership_fault_detects_the_mutant_it_targets(mutant):
    kind, symptom = MUTANT_SCRIPTS[mutant.name]
    with mutant.applied():
        result = run_scripts((kind,), 4.0)
    assert any(symptom in reason for reason in result.reasons), result.reasons


@pytest.mark.release
@pytest.mark.parametrize(
    ("owner", "method", "result", "kind", "symptom"),
    [
        (Raft, "resume_leading", None, "late-acks", "did not resume term"),
        (Election, "is_other_leader_active", False, "early-election", "deposed by one follower"),
        (Node, "abandon", None, "transfer-under-load", "still waits, although its caller"),
        (OrphanCleaner, "withdraw_waiters_of_lost_peers", None, "lost-followers", "still waits"),
    ],
)
def test_checkers_report_a_violation_when_a_raft_method_is_stubbed_to_return_a_constant(
    owner, method, result, kind, symptom
):
    with mock.patch.object(owner, method, return_value=result):
        reasons = run_scripts((kind,), 6.0).reasons
    assert any(symptom in reason for reason in reasons), reasons


@pytest.mark.release
def test_checkers_report_a_candidate_that_does_not_count_its_pre_votes():
    """Only a short election timeout lets the isolated follower stand, and about one seed in four draws one."""
    reasons = []
    with mock.patch.object(Election, "_has_pre_vote_quorum", return_value=True):
        for seed in range(1, 21):
            reasons += run_scripts(("lost-followers",), 6.0, seed).reasons
            if any("without the pre-votes" in reason for reason in reasons):
                return
    pytest.fail(f"no seed showed the candidate; the reasons were {reasons}")
