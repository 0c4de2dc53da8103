"""Tests of the checker of runs in which a store loses writes. Each of its demands must be able to fail."""

from __future__ import annotations

from dataclasses import replace

import pytest

from holdfast_jepsen.checker.lost_grants import Call, Hold, Observations, find_violations

RELEASED = 30


def hold(worker, begun, ended, fence, kind="lock", keys=("k",), **details):
    """Return a call that held its keys between two seconds, and then returned."""
    fences = {} if kind == "permit" else dict.fromkeys(keys, fence)
    held = Hold(fences, begun, ended, **{"trusted_until": ended} | details)
    return Call(worker, kind, keys, asked=begun, hold=held, answered=ended)


def judge(*calls, failovers=(10,), resumed=("k", "other")):
    """Return the kinds of the violations of a run, after which a newcomer got the keys in `resumed`."""
    last = Call("late", "lock", resumed, asked=RELEASED + 5, answered=RELEASED + 6)
    seen = Observations([*calls, last], failovers, frozenset({"victim"}), RELEASED)
    return [each.partition(":")[0] for each in find_violations(seen)]


def test_holder_that_keeps_its_lock_before_a_newcomer_is_valid():
    refused = Call("late", "lock", ("k",), asked=11, answered=26, error="Unreachable: paused")
    assert judge(hold("a", 5, 30, 1), refused, hold("late", 30, 31, 2)) == []


@pytest.mark.parametrize(
    ("first", "second"),
    [
        ("lock", "lock"),
        ("reader", "lock"),
        ("lock", "reader"),
        ("once", "once"),
        ("payment", "payment"),
    ],
)
def test_second_holder_of_a_key_is_an_overlap(first, second):
    assert judge(hold("a", 5, 30, 1, first), hold("b", 20, 21, 2, second)) == ["overlap"]


def test_overlap_is_found_on_any_key_of_a_set():
    both = hold("a", 5, 30, 1, keys=("other", "k"))
    assert judge(both, hold("b", 20, 21, 2)) == ["overlap"]


def test_readers_may_share_a_key_and_its_fence():
    assert judge(*(hold(name, 5, 30, 1, "reader") for name in "abc")) == []


@pytest.mark.parametrize(("third_begins", "violations"), [(19, ["overlap"]), (20, [])])
def test_semaphore_admits_no_more_than_its_limit(third_begins, violations):
    spans = {"a": (5, 30), "b": (6, 20), "c": (third_begins, 25)}
    assert judge(*(hold(name, *span, None, "permit") for name, span in spans.items())) == violations


@pytest.mark.parametrize(
    ("worker", "trusted_until", "violations"),
    [("victim", 15, []), ("victim", 22, ["overlap"]), ("a", 15, ["overlap"])],
)
def test_only_a_disturbed_worker_is_excused_and_only_once_it_distrusts_its_grant(
    worker, trusted_until, violations
):
    first = hold(worker, 5, 30, 1, trusted_until=trusted_until)
    assert judge(first, hold("b", 20, 21, 2)) == violations


@pytest.mark.parametrize(
    ("first", "second", "fence"),
    [
        ("lock", "lock", 6),
        ("lock", "lock", 7),
        ("lock", "reader", 7),
        ("reader", "lock", 7),
        ("reader", "reader", 6),
    ],
)
def test_fence_that_does_not_rise_is_a_violation(first, second, fence):
    assert judge(hold("a", 5, 8, 7, first), hold("b", 20, 21, fence, second)) == ["falling fence"]


def test_fence_must_also_exceed_that_of_a_killed_worker():
    assert judge(hold("victim", 5, 11, 7), hold("b", 25, 26, 6)) == ["falling fence"]


@pytest.mark.parametrize(("worker", "violations"), [("a", ["lost lock"]), ("victim", [])])
def test_only_a_disturbed_worker_may_lose_its_lock(worker, violations):
    assert judge(hold(worker, 5, 30, 1, is_lost=True)) == violations
    assert judge(replace(hold(worker, 5, 11, 1), error="LockLost: at its release")) == violations


@pytest.mark.parametrize("kind", ["once", "payment"])
@pytest.mark.parametrize(
    ("worker", "failovers", "violations"),
    [("a", (10,), ["repeated handler"]), ("a", (10, 15), []), ("victim", (10,), [])],
)
def test_handler_runs_again_only_if_its_worker_failed_or_its_result_was_lost(
    kind, worker, failovers, violations
):
    runs = hold(worker, 5, 11, 1, kind), hold("b", 25, 26, 2, kind)
    assert judge(*runs, failovers=failovers) == violations


@pytest.mark.parametrize(("worker", "violations"), [("a", ["hanging holder"]), ("victim", [])])
def test_call_of_a_connected_holder_must_end(worker, violations):
    assert judge(replace(hold(worker, 5, 30, 1), answered=None)) == violations


@pytest.mark.parametrize(
    ("worker", "kind", "violations"),
    [
        ("a", "lock", ["stuck key"]),
        ("a", "once", ["stuck key"]),
        ("victim", "lock", ["stuck key"]),
        ("victim", "once", []),
    ],
)
def test_grants_must_resume_unless_a_disturbed_handler_left_a_doubt(worker, kind, violations):
    refused = Call("late", kind, ("k",), asked=31, answered=32, error="NotAcquired: held")
    assert judge(hold(worker, 5, 12, 1, kind), refused, resumed=()) == violations


def test_key_may_be_in_doubt_if_a_second_failover_has_lost_its_result():
    assert judge(hold("a", 5, 12, 1, "once"), failovers=(10, 15), resumed=()) == []
