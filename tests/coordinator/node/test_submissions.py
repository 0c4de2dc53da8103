"""Tests of `SubmissionTracker`: operations from submission to outcome, and cleanup after disconnected callers."""

from __future__ import annotations

import pytest

from holdfast.table.operations import Acquire, Barrier, Operation, Release
from holdfast.table.outcomes import Granted, Passed, Queued, Refused, Released, TableOutcome
from holdfast_coordinator.node.submissions import (
    NO_LEADER_AFTER_MS,
    UNKNOWN_AFTER_MS,
    FutureSubmission,
    OrphanedAcquire,
    SubmissionTracker,
)
from holdfast_coordinator.node.types import Unknown

MS = 1_000_000
NAMELESS = Acquire(("k",), "s" * 32, ttl_ms=1_000)
NAMED = Acquire(("k",), "s" * 32, request_id=1)


def granted(token: int = 1) -> Granted:
    return Granted(token, token, ("k",), "exclusive", "s" * 32, 1_000, (None,), 0, (), None)


class Books(SubmissionTracker):
    """A `SubmissionTracker` with a helper that admits operations directly."""

    def admit(self, *operations: Operation, now_ms: int = 0) -> list[FutureSubmission]:
        made = [FutureSubmission(each, now_ms * MS) for each in operations]
        self.admitted += made
        return made


async def test_operations_get_gapless_sequence_numbers_once_leader_is_known() -> None:
    books = Books()
    _, gone, answered, last = books.admit(*[Barrier()] * 4)
    assert (books.in_flight, books.applied_count, books.oldest_admitted_ns) == (4, 0, None)
    gone.abandoned = True
    answered.respond(Passed())
    books.assign_sequences_to_admitted()
    assert list(books.outstanding) == [1, 2]
    assert (last.sequence, books.last_sequence) == (2, 2)
    assert (books.in_flight, books.applied_count, books.oldest_admitted_ns) == (2, 0, 0)
    books.admit(Barrier())
    assert books.in_flight == 3
    books.assign_sequences_to_admitted()
    assert list(books.outstanding) == [1, 2, 3]
    books.record_outcome(1, Passed())
    assert (books.in_flight, books.applied_count) == (2, 1)


async def test_unapplied_operations_are_sent_to_leader_in_batches() -> None:
    books = Books()
    assert books.next_unsent_batch(9) == (0, [])
    books.admit(*[Barrier()] * 5)
    books.assign_sequences_to_admitted()
    assert books.next_unsent_batch(2) == (1, [Barrier()] * 2)
    books.forwarded = 2
    assert books.next_unsent_batch(2) == (3, [Barrier()] * 2)
    books.forwarded = 4
    assert books.next_unsent_batch(2) == (5, [Barrier()])
    books.forwarded = 5
    assert books.next_unsent_batch(2) == (0, [])
    books.record_outcome(1, Passed())
    books.mark_outstanding_unsent()
    assert books.next_unsent_batch(9) == (2, [Barrier()] * 4)
    for sequence in range(2, 6):
        books.record_outcome(sequence, Passed())
    assert books.next_unsent_batch(9) == (0, [])


async def test_operations_older_than_an_answered_operation_are_not_resent() -> None:
    """Once an operation has its result, a node must not resend any older operation to the leader.

    The older ones are committed too, but may briefly lack results, because a node answers the lease renewals in a Raft log
    entry before that entry's other operations.
    """
    books = Books()
    books.admit(*[Barrier()] * 5_000)
    books.assign_sequences_to_admitted()
    for sequence in range(2, 4_999):
        books.record_outcome(sequence, Passed())
    assert books.next_unsent_batch(9) == (4_999, [Barrier()] * 2)
    books.record_outcome(5_000, Passed())
    assert books.next_unsent_batch(9)[1] == []


async def test_caller_is_answered_once_with_its_own_outcome() -> None:
    books = Books()
    one, two = books.admit(NAMELESS, NAMED)
    books.assign_sequences_to_admitted()
    assert books.record_outcome(3, granted()) is None
    assert books.record_outcome(2, Queued(1)) is None
    assert not two.future.done()
    assert list(books.waiting) == [2]
    assert books.record_outcome(1, granted(7)) is None
    assert one.future.result() == granted(7)
    assert books.record_outcome(2, granted(8)) is None
    assert two.future.result() == granted(8)
    assert (books.outstanding, books.waiting) == ({}, {})
    assert books.record_outcome(2, Queued(1)) is None
    assert books.waiting == {}


class TestACallerThatHasGone:
    """After a caller disconnects, only a grant without a request id is released, because no retry can recover it."""

    @pytest.mark.parametrize(
        ("operation", "outcome", "is_given_back"),
        [
            (NAMELESS, granted(), True),
            (NAMED, granted(), False),
            (NAMELESS, Refused("held", ""), False),
            (Release("s" * 32, 1), Released(1), False),
        ],
    )
    async def test_grant_without_request_id_is_released_if_its_client_already_disconnected(
        self, operation: Operation, outcome: TableOutcome, is_given_back: bool
    ) -> None:
        books = Books()
        (gone,) = books.admit(operation)
        books.assign_sequences_to_admitted()
        assert books.mark_caller_disconnected(gone) is None
        gone.future.cancel()
        orphan = books.record_outcome(1, outcome)
        assert orphan == (OrphanedAcquire(gone, granted()) if is_given_back else None)

    async def test_waiter_is_withdrawn_when_its_client_disconnects(self) -> None:
        books = Books()
        waiting, late = books.admit(NAMELESS, NAMELESS)
        books.assign_sequences_to_admitted()
        books.record_outcome(1, Queued(0))
        assert books.mark_caller_disconnected(waiting) == OrphanedAcquire(waiting)
        assert books.mark_caller_disconnected(late) is None
        assert books.record_outcome(2, Queued(0)) == OrphanedAcquire(late, may_be_repeated=True)

    async def test_grant_without_request_id_is_released_if_its_client_disconnects_before_reading(
        self,
    ) -> None:
        books = Books()
        nameless, named, refused = books.admit(NAMELESS, NAMED, NAMELESS)
        books.assign_sequences_to_admitted()
        for sequence in (1, 2):
            books.record_outcome(sequence, granted(sequence))
        books.record_outcome(3, Refused("held", ""))
        assert books.mark_caller_disconnected(nameless) == OrphanedAcquire(nameless, granted(1))
        assert books.mark_caller_disconnected(named) is None
        assert books.mark_caller_disconnected(refused) is None


class TestTime:
    async def test_unsent_operation_is_refused_after_leader_timeout(self) -> None:
        books = Books()
        first, second = books.admit(Barrier()) + books.admit(Barrier(), now_ms=1)
        assert books.time_out_overdue(NO_LEADER_AFTER_MS * MS - 1) == []
        assert not first.future.done()
        assert books.time_out_overdue(NO_LEADER_AFTER_MS * MS) == []
        refused = first.future.result()
        assert isinstance(refused, Refused)
        assert refused.code == "no_leader"
        assert not second.future.done()
        assert list(books.admitted) == [second]

    async def test_sent_operation_times_out_with_unknown_outcome(self) -> None:
        """An acquire that times out after it was sent to the leader has an unknown outcome, because it may still be granted.

        If it has no request id, its client cannot retry it, so a late grant must be reported for release.
        """
        books = Books()
        first, second = books.admit(NAMELESS) + books.admit(NAMELESS, now_ms=1)
        books.assign_sequences_to_admitted()
        books.time_out_overdue(UNKNOWN_AFTER_MS * MS - 1)
        assert not first.future.done()
        books.time_out_overdue(UNKNOWN_AFTER_MS * MS)
        assert isinstance(first.future.result(), Unknown)
        assert not second.future.done()
        assert len(books.outstanding) == 2
        assert books.record_outcome(1, granted()) == OrphanedAcquire(first, granted())
        assert books.record_outcome(2, granted(2)) is None

    async def test_waiting_acquire_times_out_after_wait_plus_grace_period(self) -> None:
        books = Books()
        (waiting,) = books.admit(Acquire(("k",), "s" * 32, ttl_ms=1_000, wait_ms=700))
        books.assign_sequences_to_admitted()
        books.record_outcome(1, Queued(0))
        end = (UNKNOWN_AFTER_MS + 700) * MS
        assert books.time_out_overdue(end - 1) == []
        assert not waiting.future.done()
        assert books.time_out_overdue(end) == [OrphanedAcquire(waiting, may_be_repeated=True)]
        assert isinstance(waiting.future.result(), Unknown)
        assert books.time_out_overdue(end) == []
        assert books.record_outcome(1, granted()) == OrphanedAcquire(waiting, granted())


async def test_snapshot_install_ends_requests_included_in_it_except_acquires_that_still_wait() -> (
    None
):
    books = Books()
    decided, patient, left, left_before, queued, dequeued, later = books.admit(*[NAMELESS] * 7)
    books.assign_sequences_to_admitted()
    for sequence in (5, 6):
        books.record_outcome(sequence, Queued(0))
    left.abandoned = left_before.abandoned = True
    skipped, orphans = books.reconcile_with_snapshot(4, lambda sequence: sequence in (2, 3, 5))
    assert sorted(each.sequence for each in skipped) == [1, 4, 6]
    assert {decided, left_before, dequeued} == set(skipped)
    assert orphans == [OrphanedAcquire(left, may_be_repeated=True)]
    assert books.waiting == {2: patient, 3: left, 5: queued}
    assert books.outstanding == {7: later}
