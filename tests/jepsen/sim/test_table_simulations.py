"""Tests that the `sim.table` simulations pass and detect their mutants, and that the Redis checker finds bad histories."""

from __future__ import annotations

import pytest

from holdfast_coordinator.node import limits_keeper
from holdfast_jepsen.checker import redis_requests
from holdfast_jepsen.history.redis_requests import Key, Observation, Proposal, Request
from holdfast_jepsen.mutation.scoreboard.table_mutants import TABLE_MUTANTS
from holdfast_jepsen.sim.reach.table import SCENARIOS
from holdfast_jepsen.sim.table import limit_lift, redis_port, walk

EMPTY = Observation(0, 0, 0, 9, {})
WRITTEN = Observation(0, 0, 1, 9, {"k": Key("x", "string", None, 1)}, is_transaction=True)


@pytest.mark.slow
@pytest.mark.parametrize("focus", walk.WEIGHTS)
def test_random_operation_sequences_find_no_violation_in_the_unmodified_lock_table(focus):
    assert walk.check_walks(focus, 1, walks=4) == []


@pytest.mark.slow
def test_simulation_of_the_redis_protocol_finds_no_violation_in_unmodified_code():
    assert redis_port.check_runs(1, runs=4) == []


def test_simulation_of_raising_old_default_limits_finds_no_violation_in_unmodified_code():
    assert limit_lift.check_runs(1) == []


@pytest.mark.release
@pytest.mark.parametrize("mutant", TABLE_MUTANTS, ids=lambda each: each.name)
def test_each_lock_table_simulation_reports_a_mismatch_for_the_mutant_it_targets(mutant):
    check = SCENARIOS[mutant.options["scenario"]].also_check
    with mutant.applied():  # not every seed reaches the rarest mutants
        (violation,) = next(filter(None, map(check, range(4))), ["no violation"])
    is_unobservable = mutant.name == "arguments-survive"  # no outcome or view shows them
    assert ("has kept arguments" if is_unobservable else "Mismatch") in violation


def test_simulation_detects_a_mutant_that_never_raises_the_old_default_limits(monkeypatch):
    monkeypatch.setattr(limits_keeper, "lift_former_defaults", lambda limits, configured: limits)
    (violation,) = limit_lift.check_runs(0)
    assert "the limits in the end" in violation


def build_write(reply="OK", value="x"):
    return Request(0, 0, (("SET", "k", value),), returned=1, reply=reply, proposal=Proposal(1))


@pytest.mark.parametrize("reply", ["OK", redis_requests.UNKNOWN], ids=["ok", "unknown"])
def test_redis_checker_accepts_a_write_that_matches_the_committed_state_change(reply):
    assert redis_requests.check([build_write(reply)], [EMPTY, WRITTEN]) is None


@pytest.mark.parametrize(
    "write",
    [build_write(value="y"), build_write(reply=None), build_write(redis_requests.NO_EFFECT)],
    ids=["other-value", "other-reply", "said-to-have-no-effect"],
)
def test_redis_checker_rejects_a_write_that_contradicts_the_committed_state_change(write):
    assert "entry 1 turns" in (redis_requests.check([write], [EMPTY, WRITTEN]) or "")


def test_redis_checker_accepts_an_old_value_only_from_a_concurrent_read():
    read = Request(1, 0, (("GET", "k"),), called=0, returned=1, reply=None)
    assert redis_requests.check([build_write(), read], [EMPTY, WRITTEN]) is None
    read.called = 1
    assert "no position" in (redis_requests.check([build_write(), read], [EMPTY, WRITTEN]) or "")


def test_redis_checker_requires_exec_to_abort_after_a_watched_key_changed():
    watch = Request(1, 0, (("WATCH", "k"),), returned=0, reply="OK")
    block = Request(1, 0, (("GET", "k"),), (watch,), called=1, returned=1, reply=None)
    history = [watch, build_write(), block]
    assert redis_requests.check(history, [EMPTY, WRITTEN]) is None
    block.reply = ["x"]
    assert "no position" in (redis_requests.check(history, [EMPTY, WRITTEN]) or "")


def test_redis_checker_reports_a_request_without_a_reply():
    assert "never answered" in (
        redis_requests.check([Request(0, 0, (("GET", "k"),))], [EMPTY]) or ""
    )
