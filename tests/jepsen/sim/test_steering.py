"""Tests that scripted faults reach Raft's rare situations and expose the bugs that matter only there."""

from __future__ import annotations

import pytest

from holdfast_jepsen.mutation.scoreboard.mutant import Mutant
from holdfast_jepsen.mutation.scoreboard.mutants import BY_NAME
from holdfast_jepsen.mutation.scoreboard.runner import find_killing_seed
from holdfast_jepsen.mutation.scoreboard.steered_mutants import STEERED_MUTANTS
from holdfast_jepsen.nemesis.schedule import STEERED_KINDS
from holdfast_jepsen.sim.options import RunOptions
from holdfast_jepsen.sim.run import run

pytestmark = pytest.mark.slow
SYMPTOMS = {
    "divergent-logs": ("without committed entry", "which was committed"),
    "figure-8": ("without committed entry", "which was committed"),
    "truncated-members": ("but its log names",),
}


@pytest.mark.release
def test_runs_with_scripted_faults_reach_every_rare_raft_scenario_within_three_seeds() -> None:
    """The simulator scripts faults to provoke rare Raft situations, and each situation must really occur.

    A situation counts only if the nodes' Raft logs show it. The first of the three simulation runs usually reaches all.
    """
    run_options = RunOptions(
        steered_share=1.0, size=3, pace=20, workload="hot-key", model_checked_share=0.0
    )
    reached: set[str] = set()
    for seed in range(3):
        outcome = run(seed, run_options=run_options, fault_seconds=12.0)
        assert (outcome.verdict, outcome.reasons) == ("valid", [])
        reached |= outcome.fired.keys()
        if reached.issuperset(STEERED_KINDS):
            break
    assert reached.issuperset(STEERED_KINDS)


@pytest.mark.release
@pytest.mark.parametrize("mutant", STEERED_MUTANTS, ids=lambda each: each.name)
def test_runs_with_scripted_faults_detect_the_mutant_that_each_script_targets(
    mutant: Mutant,
) -> None:
    seed, why = find_killing_seed(BY_NAME[mutant.name], 5, fault_seconds=5.0)
    assert seed is not None, f"{mutant.name} survived"
    assert any(symptom in why for symptom in SYMPTOMS[mutant.options["kinds"][0]]), why
