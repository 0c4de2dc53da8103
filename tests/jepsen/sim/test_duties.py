"""Tests that the checks of walks, batches, backlogs and mixed releases can fail. `test_reach.py` runs them unmodified."""

from __future__ import annotations

from dataclasses import replace
from functools import partial

import pytest

from holdfast.locks import election
from holdfast.locks.acquiring.waiter import Waiter
from holdfast.payments.flow import PaymentCall
from holdfast.stores.connection.turns import LongTurns
from holdfast_coordinator.node.cleanup_driver import CleanupDriver
from holdfast_coordinator.node.node import Node
from holdfast_jepsen.mutation.scoreboard.duplicate_mutants import DUPLICATE_MUTANTS
from holdfast_jepsen.mutation.scoreboard.lookup_mutants import LOOKUP_MUTANTS
from holdfast_jepsen.nemesis.generators import draw_scripts
from holdfast_jepsen.sim.library.batches import run_batch
from holdfast_jepsen.sim.library.observers import observe_election
from holdfast_jepsen.sim.library.payment_walk import walk_payment
from holdfast_jepsen.sim.library.store import check_runs
from holdfast_jepsen.sim.reach import SCENARIOS
from holdfast_jepsen.sim.run import run

pytestmark = pytest.mark.slow


@pytest.mark.release
@pytest.mark.parametrize(
    ("simulate", "owner", "method", "symptom"),
    [
        (walk_payment, PaymentCall, "_has_whole_history", "instead of"),
        (run_batch, Waiter, "_may_skip", "a cycle"),
    ],
)
def test_library_simulation_reports_a_condition_that_is_never_true(
    simulate, owner, method, symptom, monkeypatch
):
    monkeypatch.setattr(owner, method, lambda _: False)
    (violation,) = check_runs(simulate, 0, 100)
    assert symptom in violation


@pytest.mark.parametrize("mutant", LOOKUP_MUTANTS, ids=lambda each: each.name)
def test_walks_of_one_seed_detect_a_mutant_of_each_rule(mutant):
    with mutant.applied():
        (violation,) = SCENARIOS[mutant.options["scenario"]].also_check(0)
    assert "Mismatch" in violation


@pytest.mark.parametrize("mutant", DUPLICATE_MUTANTS, ids=lambda each: each.name)
def test_scenario_reports_a_duplicate_that_a_stale_leader_has_answered(mutant):
    results = (run(seed, run_options=mutant.run_options()) for seed in range(10))
    assert any("answered a duplicate" in reason for each in results for reason in each.reasons)


@pytest.mark.release
def test_library_simulation_reports_long_turns_without_a_limit(monkeypatch):
    monkeypatch.setattr(LongTurns, "request", lambda *_: True)
    (violation,) = check_runs(run_batch, 0, 100)
    assert "behind long turns" in violation


@pytest.mark.release
@pytest.mark.parametrize(
    ("scenario", "scripts", "owner", "method", "symptom"),
    [
        ("resumed-leaders", ("mass-expiry",), CleanupDriver, "schedule", "did not clean up"),
        ("backlogs", (), Node, "_exchange_reports", "still takes the condition"),
    ],
)
def test_scenario_reports_a_node_that_neglects_a_duty(
    scenario, scripts, owner, method, symptom, monkeypatch
):
    monkeypatch.setattr(owner, method, lambda *_: True)
    faults = partial(draw_scripts, kinds=scripts)
    options = replace(SCENARIOS[scenario], more_faults=faults, also_check=lambda seed: [])
    reasons = run(1, run_options=options, fault_seconds=2).reasons
    assert any(symptom in reason for reason in reasons), reasons


def test_observer_reports_every_leader_through_outages_and_cancelled_reads():
    assert check_runs(observe_election, 0, 50) == []


@pytest.mark.release
def test_observer_workload_reports_an_observer_that_raises_in_an_outage(monkeypatch):
    monkeypatch.setattr(election, "_may_pass", lambda _: False)
    (violation,) = check_runs(observe_election, 0, 50)
    assert "the observer ended with Unreachable" in violation
