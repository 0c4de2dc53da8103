"""Tests of the client's arithmetic for lease deadlines, retry backoff and hold time limits."""

from __future__ import annotations

import pytest
from hypothesis import given
from hypothesis import strategies as st

from holdfast.locks.sessions.lease import (
    HoldTimeLimit,
    Lease,
    LeasePhase,
    safe_lease_deadline,
)
from holdfast.stores.connection.retry import FailureKind, RetryPolicy, next_retry_delay


def test_lease_deadline_counts_from_send_time_minus_margin() -> None:
    assert safe_lease_deadline(100.0, 10.0) == pytest.approx(100.0 + 9.9 - 0.01)


@given(
    sent=st.floats(0, 1e6),
    travel=st.floats(0, 100),
    remaining=st.floats(0, 1e5),
    skew=st.floats(0.995, 1.005),
)
def test_client_deadline_never_exceeds_cluster_expiry_under_delay_and_skew(
    sent: float, travel: float, remaining: float, skew: float
) -> None:
    applied = sent + travel
    cluster_ends = applied + remaining * skew
    assert safe_lease_deadline(sent, remaining) <= cluster_ends


def test_lease_goes_from_valid_to_at_risk_to_ended() -> None:
    lease = Lease.for_new_session(9.0, sent_at=0.0, remaining=9.0)
    assert lease.deadline == pytest.approx(8.9)
    assert lease.renewal_due_at() == pytest.approx(3.0)
    assert lease.phase(5.8) is LeasePhase.GOOD
    assert lease.phase(5.95) is LeasePhase.AT_RISK
    assert lease.phase(8.9) is LeasePhase.ENDED
    assert lease.remaining(100.0) == 0.0


def test_late_response_never_shortens_lease() -> None:
    lease = Lease.for_new_session(10.0, sent_at=0.0, remaining=10.0)
    lease.record_renewal(5.0, 10.0)
    deadline = lease.deadline
    lease.record_renewal(3.0, 10.0)
    lease.extend_deadline(1.0, 2.0)
    assert (lease.deadline, lease.renewed_at) == (deadline, 5.0)


def ask(failure: FailureKind, tries: int, **changes: float) -> float | None:
    at = {"now": 0.0, "give_up_at": 10.0, "draw": 0.5} | changes
    return next_retry_delay(RetryPolicy(), failure=failure, tries=tries, endpoints=3, **at)


def test_untried_endpoints_are_tried_without_backoff() -> None:
    """After a failed connection, the client must try the next node at once, until it has tried every node.

    If a node responds with a refusal, such as "no leader", the client must always pause before it retries.
    """
    assert ask(FailureKind.NOT_SENT, 1) == 0.0
    assert ask(FailureKind.UNKNOWN, 2) == 0.0
    assert ask(FailureKind.NOT_SENT, 3)
    assert ask(FailureKind.REFUSED, 1)


def test_first_retries_after_stalled_node_have_no_backoff() -> None:
    pauses = [ask(FailureKind.REFUSED, tries, retry_after=0.0) for tries in range(1, 7)]
    assert pauses[:4] == [0.0] * 4
    assert all(pauses[4:])


def test_backoff_grows_to_ceiling_with_jitter() -> None:
    pauses = [ask(FailureKind.REFUSED, tries, draw=0.999) for tries in range(1, 12)]
    assert pauses == sorted(p for p in pauses if p is not None)
    assert pauses[-1] == pytest.approx(1.0, abs=0.01)
    assert ask(FailureKind.REFUSED, 11, draw=0.0) == pytest.approx(0.5)


def test_retry_after_from_node_lengthens_backoff() -> None:
    assert ask(FailureKind.REFUSED, 1, retry_after=3.0) == 3.0


def test_retries_stop_at_deadline_or_try_limit() -> None:
    assert ask(FailureKind.NOT_SENT, 1, now=10.0) is None
    assert ask(FailureKind.REFUSED, 1, now=9.99) is None
    assert ask(FailureKind.NOT_SENT, 10_000) is None


def test_successful_renewal_extends_lease_deadline_and_resets_failure_count() -> None:
    lease = Lease.for_new_session(8.0, sent_at=0.0, remaining=8.0)
    lease.renewals_failed = 3
    lease.extend_deadline(2.0, 8.0)
    assert (lease.deadline, lease.renewed_at) == (safe_lease_deadline(2.0, 8.0), 0.0)
    assert lease.renewals_failed == 3
    lease.record_renewal(4.0, 8.0)
    assert (lease.deadline, lease.renewed_at) == (safe_lease_deadline(4.0, 8.0), 4.0)
    assert lease.renewals_failed == 0
    assert lease.remaining(5.0) == lease.deadline - 5.0
    for at, phase in (
        (lease.warning_due_at(), LeasePhase.AT_RISK),
        (lease.deadline, LeasePhase.ENDED),
    ):
        assert lease.phase(at) is phase
        assert lease.phase(at - 0.001) is not phase


def test_hold_time_limit_is_the_earlier_of_max_hold_and_progress_timeout() -> None:
    bound = HoldTimeLimit(100.0, max_hold=60.0, progress_within=9.0)
    assert (bound.ends_at(), bound.warning_due_at(30.0)) == (109.0, 106.0)
    bound.record_progress(155.0)
    assert (bound.ends_at(), bound.warning_due_at(30.0), bound.warning_due_at(6.0)) == (
        160.0,
        157.0,
        158.0,
    )
    assert [bound.has_exceeded_max_hold(at) for at in (159.9, 160.0)] == [False, True]
    assert HoldTimeLimit(100.0).ends_at() == float("inf")
