"""Tests of shrinking, which reduces the faults of a failing simulated run to those that the violation needs."""

from __future__ import annotations

from dataclasses import replace
from types import SimpleNamespace

import pytest

from holdfast_jepsen.sim import shrink as shrinking
from holdfast_jepsen.sim.options import RunOptions
from holdfast_jepsen.sim.run import run
from holdfast_jepsen.sim.shrink import shrink

COUNT = 20


def test_shrinker_removes_faults_irrelevant_to_violation(monkeypatch: pytest.MonkeyPatch) -> None:
    tried: list[tuple[int, ...]] = []

    def pretend(seed: int, *, run_options: RunOptions, fault_seconds: float) -> SimpleNamespace:
        del seed, fault_seconds
        left = tuple(range(COUNT)) if run_options.only is None else run_options.only
        tried.append(left)
        return SimpleNamespace(
            plan=list(left), verdict="invalid" if {3, 17} <= set(left) else "valid"
        )

    monkeypatch.setattr(shrinking, "run", pretend)
    assert shrink(1) == (3, 17)
    assert len(tried) <= shrinking.RUNS_MAX + 1
    tried.clear()
    shrink(1, runs_max=4)
    assert len(tried) == 5  # the first one counts the faults


@pytest.mark.slow
def test_replay_restricted_to_selected_faults_keeps_them_unchanged_and_drops_the_rest() -> None:
    paused = RunOptions(kinds=("pause",))
    whole = run(11, run_options=paused, fault_seconds=3.0).plan
    part = run(11, run_options=replace(paused, only=(1,)), fault_seconds=3.0).plan
    assert part == whole[1:2]
    assert len(whole) > 2
