"""Tests that asyncio tasks which share a blocking client exclude each other, and that planted bugs are detected."""

from collections import Counter

import pytest

from holdfast.api.blocking import calling_task
from holdfast.locks.sessions import callers, holds
from holdfast_jepsen.threads.careless_tasks import ROUTES, WRAPPINGS, run_seed

SEEDS = range(40)

pytestmark = pytest.mark.slow


def test_no_order_of_careless_tasks_breaks_an_invariant():
    reached = Counter()
    for seed in SEEDS:
        report = run_seed(seed)
        assert report.violations == [], f"seed {seed}"
        reached += report.reached
    expected = [
        *ROUTES,
        *WRAPPINGS,
        "repeated acquire",
        "release after a refusal",
        "refused block",
        "re-entry",
    ]
    assert [each for each in expected if not reached[each]] == []
    assert run_seed(0) == run_seed(0)


@pytest.mark.release
@pytest.mark.parametrize(
    ("owner", "name", "mistake", "violation"),
    [
        (calling_task, "call_with_value", lambda _, __, call, *args: call(*args), "a refused task"),
        (callers.Caller, "note_failure", lambda *_: None, "a refused task has released"),
        (callers.Origin, "has_no_lock", lambda *_: True, "could not release"),
        (holds, "is_in_context", lambda _: True, "without having the key to itself"),
        (holds, "is_in_context", lambda _: False, "child task could not enter"),
    ],
)
def test_careless_tasks_expose_each_injected_bug(monkeypatch, owner, name, mistake, violation):
    monkeypatch.setattr(owner, name, mistake)
    assert any(violation in each for seed in SEEDS for each in run_seed(seed).violations)
