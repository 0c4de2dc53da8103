"""Tests that each rule of the client request checker can fail, and that client scenarios detect their mutants."""

import asyncio
from types import SimpleNamespace

import pytest

from holdfast.errors import LimitReached, UnknownOutcome, Unreachable
from holdfast.stores.connection.transport import NoResponse, NotSent, Response
from holdfast.table.operations import Acquire, OpenSession
from holdfast_jepsen.mutation.scoreboard.mutants import BY_NAME
from holdfast_jepsen.sim.checker.client_requests import ClientRequestChecker
from holdfast_jepsen.sim.net.addresses import url_of
from holdfast_jepsen.sim.options import RunOptions
from holdfast_jepsen.sim.run import run
from holdfast_jepsen.workload.recorder import ACQUIRE, CANCEL, COMPLETE, OPEN, RELEASE, RENEW

N1, N2 = url_of("n1"), url_of("n2")
LIMITED = LimitReached("limited", code="limit_reached", detail="", status=429)


class Script:
    """A scripted client for the request checker, with one session whose 9 s lease began at time 0."""

    def __init__(self):
        self.now, self.violations = 0.0, []
        self.checker = ClientRequestChecker(
            lambda: self.now, lambda _: True, 5.0, self.violations.append
        )
        finish = self.checker.begin_try(N1, OPEN(9_000, "s"))
        self.checker.record_submission("n1", OpenSession("s", 9_000))
        finish(Response({"remaining_ms": 9_000}, 0.0, N1))
        self.lease = SimpleNamespace(ttl=9.0, deadline=8.9)
        ended = SimpleNamespace(done=lambda: False)
        sessions = SimpleNamespace(_open=[SimpleNamespace(id="s", lease=self.lease, ended=ended)])
        self.checker.add_library(SimpleNamespace(_core=SimpleNamespace(sessions=sessions)))

    def send(self, at, request, endpoint=N1):
        self.now = at
        return self.checker.begin_try(endpoint, request)

    def acquire(self, at, endpoint=N1, number=1, settled=None):
        request = ACQUIRE(key="k", session="s", request_id=number, settled=settled, context="1")
        return self.send(at, request, endpoint)

    def grant(self, finish):
        self.checker.record_submission("n1", Acquire(keys=("k",), session="s", request_id=1))
        finish(Response({"token": 7, "remaining_ms": 8_000}, 0.0, N1))

    def assert_reports(self, violation):
        assert [violation in each for each in self.violations] == ([True] if violation else [])


@pytest.mark.parametrize("error", [Unreachable("unreachable"), LIMITED])
@pytest.mark.parametrize(
    ("failure", "violation"),
    [(NotSent("down"), ""), (NoResponse("reset"), "may have taken effect")],
)
def test_checker_flags_an_error_that_claims_no_effect_if_a_request_may_have_taken_effect(
    error, failure, violation
):
    script = Script()
    script.acquire(0.0)(failure)
    script.checker.end_lock_call("1", error)
    script.assert_reports(violation)


def test_checker_flags_a_request_that_reached_a_node_but_was_reported_as_not_sent():
    script = Script()
    finish = script.acquire(0.0)
    script.checker.record_submission("n1", Acquire(keys=("k",), session="s", request_id=1))
    finish(NotSent("closed"))
    script.assert_reports("reported as not sent")


@pytest.mark.parametrize(("code", "violation"), [(None, ""), ("no_leader", "not acknowledged")])
def test_checker_flags_a_client_that_reports_success_although_storing_the_result_failed(
    code, violation
):
    script = Script()
    script.grant(script.acquire(0.0))
    script.send(0.1, COMPLETE("s", 7, "result", 1_000))(Response({}, 0.1, N1, code))
    script.checker.end_lock_call("1", None)
    script.assert_reports(violation)


def test_checker_flags_a_client_that_releases_a_token_before_receiving_its_grant():
    script = Script()
    finish = script.acquire(0.0)
    script.send(0.1, RELEASE(7, "s"))
    script.grant(finish)
    script.assert_reports("before its grant came")


@pytest.mark.parametrize(("waited", "violation"), [(3.0, ""), (0.4, "try still open")])
def test_checker_flags_a_client_that_raises_unknown_outcome_without_awaiting_a_pending_request(
    waited, violation
):
    script = Script()
    script.acquire(0.0)
    script.now = waited
    script.checker.end_lock_call("1", UnknownOutcome("unknown"))
    script.assert_reports(violation)


@pytest.mark.parametrize(
    ("delay", "endpoint", "violation"),
    [(0.35, N2, ""), (0.35, N1, "silent node"), (0.1, N2, "only 0.100"), (1.0, N2, "not hedged")],
)
def test_checker_flags_a_hedged_request_sent_too_early_too_late_or_to_the_same_node(
    delay, endpoint, violation
):
    script = Script()
    script.acquire(0.0)
    script.acquire(delay, endpoint)
    script.assert_reports(violation)


@pytest.mark.parametrize(("cancels", "violation"), [(True, ""), (False, "not cancelled")])
def test_checker_flags_an_acquire_that_the_client_abandons_without_cancelling_it(
    cancels, violation
):
    script = Script()
    script.acquire(0.0)(NoResponse("reset"))
    script.checker.end_lock_call("1", asyncio.CancelledError())
    if cancels:
        script.send(0.0, CANCEL("s", 1))
    script.acquire(1.0, number=2)
    script.assert_reports(violation)


@pytest.mark.parametrize(("code", "violation"), [("held", ""), ("unknown_outcome", "was settled")])
def test_checker_flags_a_client_that_acknowledges_a_request_whose_outcome_is_unknown(
    code, violation
):
    script = Script()
    script.acquire(0.0)(Response({}, 0.0, N1, code))
    script.acquire(1.0, number=2, settled=1)
    script.assert_reports(violation)


@pytest.mark.parametrize(
    ("deadline", "renewed_at", "violation"),
    [(8.9, 3.0, ""), (8.99, 3.0, "longer than"), (8.9, 4.0, "1.00 s late")],
)
def test_checker_flags_a_lease_that_lacks_a_clock_drift_margin_or_is_renewed_late(
    deadline, renewed_at, violation
):
    script = Script()
    script.lease.deadline = deadline
    script.send(renewed_at, RENEW("s"))
    script.assert_reports(violation)


@pytest.mark.release
@pytest.mark.slow
@pytest.mark.parametrize(
    ("scenario", "fault_seconds", "situation"),
    [
        ("hedged-locks", 1.5, "an earlier try responds after its hedge was sent"),
        ("overload", 2.1, "a finishing request overtakes queued acquires"),
    ],
)
def test_client_scenario_finds_no_violation_and_is_deterministic(
    scenario, fault_seconds, situation
):
    options = RunOptions(scenario=scenario)
    first, second = (run(0, run_options=options, fault_seconds=fault_seconds) for _ in range(2))
    assert first.verdict == "valid", first.reasons
    assert first.situations[situation]
    assert first.trace_hash == second.trace_hash


@pytest.mark.release
@pytest.mark.parametrize(
    ("mutant", "fault_seconds", "violation"),
    [
        ("hopeful-renewals", 2, "longer than its acknowledged requests justify"),
        ("unknown-is-refused", 4, "settled while its outcome was unknown"),
        ("place-leaked", 3, "an idle client has"),
        ("finishing-last", 1, "acquires overtook the release"),
        ("admission-unbounded", 1, "requests are in flight"),
        ("silence-ignored", 20, "still waits for a place"),
    ],
)
def test_simulation_detects_each_client_mutant_with_the_first_seed(
    mutant, fault_seconds, violation
):
    result = run(0, run_options=BY_NAME[mutant].run_options(), fault_seconds=fault_seconds)
    assert result.verdict == "invalid"
    assert any(violation in reason for reason in result.reasons), result.reasons


@pytest.mark.release
@pytest.mark.parametrize(
    ("mutant", "violation"),
    [
        ("direct-try-forgotten", "stranded (repeat it with `python -m"),
        ("direct-lease-from-receipt", "is trusted for"),
    ],
)
def test_simulation_detects_each_mutant_of_the_blocking_threads(mutant, violation):
    """Threads switch at source lines, so every edit of the client changes which seeds find a mutant."""
    options = BY_NAME[mutant].run_options()
    results = (run(seed, run_options=options, fault_seconds=1) for seed in range(10))
    result = next(each for each in results if each.verdict != "valid")
    assert result.verdict == "invalid"
    assert any(violation in reason for reason in result.reasons), result.reasons
