"""Tests of shrinking, which reduces the faults of a failing simulated run to those that the violation needs."""

from __future__ import annotations

from dataclasses import replace
from types import SimpleNamespace

import pytest

from holdfast_jepsen.history import Violation
from holdfast_jepsen.sim import shrink as shrinking
from holdfast_jepsen.sim.options import RunOptions
from holdfast_jepsen.sim.run import run
from holdfast_jepsen.sim.shrink import shrink

COUNT = 20


def pretend(seed: int, *, run_options: RunOptions, **_: float) -> SimpleNamespace:
    """Stand in for a run in which faults 3 and 17 cause one violation, and fault 12 causes another one later."""
    left = range(COUNT) if run_options.only is None else run_options.only
    reasons = [Violation("n1 has no leader", 19)] * (12 in left)
    reasons += [Violation(f"token {len(left)} was granted twice", 18)] * ({3, 17} <= set(left))
    plan = [SimpleNamespace(at=number) for number in left]
    return SimpleNamespace(
        seed=seed, plan=plan, reasons=reasons, verdict="invalid" if reasons else "valid"
    )


@pytest.mark.parametrize("only", [None, (2, 3, 12, 17)])
def test_shrinker_keeps_only_the_faults_of_the_earliest_violation(monkeypatch, only) -> None:
    monkeypatch.setattr(shrinking, "run", pretend)
    options, said = RunOptions(only=only), []
    assert shrink(pretend(1, run_options=options), options, say=said.append) == (3, 17)
    assert any("another violation" in line for line in said)


def test_shrinker_stops_at_its_limit_of_runs(monkeypatch) -> None:
    monkeypatch.setattr(shrinking, "run", pretend)
    said: list[str] = []
    kept = shrink(pretend(1, run_options=RunOptions()), RunOptions(), runs_max=2, say=said.append)
    assert kept == tuple(range(19))
    assert said == [
        "run 1 of at most 2: no violation with 0 of 20 faults",
        "run 2 of at most 2: the same violation with 19 of 20 faults",
    ]


@pytest.mark.release
def test_replay_restricted_to_selected_faults_keeps_them_unchanged_and_drops_the_rest() -> None:
    paused = RunOptions(kinds=("pause",))
    whole = run(11, run_options=paused, fault_seconds=3.0).plan
    part = run(11, run_options=replace(paused, only=(1,)), fault_seconds=3.0).plan
    assert part == whole[1:2]
    assert len(whole) > 2
