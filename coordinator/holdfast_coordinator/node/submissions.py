"""Tracking of the operations submitted at this node until their callers get a response.

An operation gets a consecutive sequence number just before it is first forwarded. From then on it is resent after every
leader change until this node applies it. Only an unnumbered operation may be refused as `no_leader`; a numbered one
that times out has an unknown outcome. The node's internal operations are numbered immediately, so they survive any
period without a leader.

    admitted --leader known--> outstanding --applied--> answered
                                   |                       ^
                                   +--applied: Queued--> waiting

This module does no I/O: the node sends what it returns.
"""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Callable
from dataclasses import dataclass, field
from typing import Final

from holdfast.table.operations import Acquire, Barrier, Operation
from holdfast.table.outcomes import Granted, Passed, Queued, Refused, TableOutcome
from holdfast_coordinator.node.types import Submission, Unknown

NO_LEADER_AFTER_MS: Final = 2_000
"""How long an operation waits for a leader at most, while elections are in progress (see `leader_loss`)."""

UNKNOWN_AFTER_MS: Final = 5_000
"""How long a caller waits for its operation to be applied before it gets `unknown_outcome`."""

NO_LEADER: Final = Refused("no_leader", "the cluster has no leader that this node can reach")

DAMAGED: Final = Refused(
    "no_leader", "this node's store is damaged, and awaits a repair from a peer; use another node"
)
STORE_REMOVED: Final = Refused(
    "no_leader",
    "this node has removed its outdated store to make room, and awaits the leader's; use another node",
)


class FutureSubmission(Submission):
    """A submitted operation whose outcome is delivered through an asyncio future."""

    __slots__ = ("future",)

    def __init__(self, operation: Operation, admitted_ns: int) -> None:
        super().__init__(operation, admitted_ns)
        loop = asyncio.get_running_loop()
        self.future: asyncio.Future[TableOutcome | Unknown] = loop.create_future()

    @property
    def is_answered(self) -> bool:  # type: ignore[override]  # derived from the future
        """Whether the caller's future is resolved or cancelled."""
        return self.future.done()

    def respond(self, outcome: TableOutcome | Unknown) -> None:
        """Resolve the caller's future with `outcome`."""
        self.future.set_result(outcome)

    @property
    def delivered_outcome(self) -> TableOutcome | Unknown | None:
        """The delivered outcome, or None if the future is pending or cancelled."""
        future = self.future
        return future.result() if future.done() and not future.cancelled() else None


@dataclass(slots=True)
class OrphanedAcquire:
    """A grant or queued acquire left behind by a disconnected caller, which the node must undo."""

    submission: Submission
    grant: Granted | None = None
    may_be_repeated: bool = False
    """Whether the caller may be repeating the acquire at another node, provided that it has a request id."""


@dataclass(slots=True)
class SubmissionTracker:
    """A node's pending operations, each in exactly one of `admitted`, `outstanding` and `waiting`."""

    admitted: deque[Submission] = field(default_factory=deque)
    outstanding: dict[int, Submission] = field(default_factory=dict)
    waiting: dict[int, Submission] = field(default_factory=dict)
    taken_over: set[int] = field(default_factory=set)
    """The sequence numbers of the acquires in `waiting` that took over the waiter of another try with the same request id."""
    last_sequence: int = 0
    forwarded: int = 0

    @property
    def in_flight(self) -> int:
        """The number of operations admitted but not yet applied."""
        return len(self.admitted) + len(self.outstanding)

    @property
    def applied_count(self) -> int:
        """The number of this node's operations applied since it started."""
        return self.last_sequence - len(self.outstanding)

    @property
    def oldest_admitted_ns(self) -> int | None:
        """The submission time of the oldest forwarded but unapplied operation, or None."""
        oldest = next(iter(self.outstanding.values()), None)
        return None if oldest is None else oldest.admitted_ns

    def register_internal_operation(self, submission: Submission) -> None:
        """Assign the next sequence number to an internal operation and mark it as outstanding."""
        self.last_sequence = submission.sequence = self.last_sequence + 1
        self.outstanding[submission.sequence] = submission

    def assign_sequences_to_admitted(self) -> list[Operation]:
        """Assign sequence numbers to the admitted operations and return them, dropping those of disconnected callers."""
        sequence = self.last_sequence
        operations = []
        for submission in self.admitted:
            if not (submission.abandoned or submission.is_answered):
                sequence += 1
                submission.sequence = sequence
                self.outstanding[sequence] = submission
                operations.append(submission.operation)
        self.last_sequence = sequence
        self.admitted.clear()
        return operations

    def mark_outstanding_unsent(self) -> None:
        """Mark all outstanding operations as unsent, so that they are forwarded again."""
        self.forwarded = 0

    def next_unsent_batch(self, count_max: int) -> tuple[int, list[Operation]]:
        """Return the first sequence number and the operations of the next batch to send to the leader."""
        outstanding = self.outstanding
        if self.forwarded >= self.last_sequence or not outstanding:
            return 0, []
        first = max(self.forwarded + 1, next(iter(outstanding)))
        while True:
            operations = []
            try:
                for sequence in range(first, min(self.last_sequence, first + count_max - 1) + 1):
                    submission = outstanding[sequence]
                    operations.append(
                        _operation_to_send(submission)
                        if submission.abandoned
                        else submission.operation
                    )
            except KeyError:
                # A long entry's outcomes are being delivered, renewals first, which leaves gaps. Every operation before
                # a gap is applied too.
                first = sequence + 1
            else:
                return first, operations

    def record_outcome(
        self, sequence: int, outcome: TableOutcome, *, is_takeover: bool = False
    ) -> OrphanedAcquire | None:
        """Record the outcome of operation `sequence`, and deliver it to the caller if it is final.

        If the caller has disconnected, return its granted or queued acquire, which must be undone. `is_takeover` means that the
        acquire inherited its place in the queue from an earlier request with the same request id.
        """
        submission = self.outstanding.pop(sequence, None)
        if type(outcome) is Queued:
            if submission is None:
                return None
            self.waiting[sequence] = submission
            if is_takeover:
                self.taken_over.add(sequence)
            return (
                OrphanedAcquire(submission, may_be_repeated=True) if submission.abandoned else None
            )
        if submission is None:
            submission = self.waiting.pop(sequence, None)
            self.taken_over.discard(sequence)
        if submission is None:
            return None
        if type(outcome) is Passed and type(submission.operation) is Acquire:
            return None  # an abandoned acquire that was sent as a no-op
        if not submission.is_answered:
            submission.respond(outcome)
            return None
        if isinstance(outcome, Granted) and submission.is_acquire_without_request_id:
            return OrphanedAcquire(submission, outcome)
        return None

    def reconcile_with_snapshot(
        self, last_sequence: int, is_waiting: Callable[[int], bool]
    ) -> tuple[list[Submission], list[OrphanedAcquire]]:
        """Reconcile the pending operations with an installed snapshot that covers those up to `last_sequence`.

        A snapshot holds no outcomes. An acquire that is still queued in it continues to wait normally.

        Returns:
            The removed submissions whose outcomes are lost, and the still queued acquires of disconnected callers.
        """
        contained = [self.outstanding[each] for each in self.outstanding if each <= last_sequence]
        for submission in contained:
            self.waiting[submission.sequence] = self.outstanding.pop(submission.sequence)
        orphans = [
            OrphanedAcquire(submission, may_be_repeated=True)
            for submission in contained
            if submission.abandoned and is_waiting(submission.sequence)
        ]
        ended = [sequence for sequence in self.waiting if not is_waiting(sequence)]
        self.taken_over.difference_update(ended)
        return [self.waiting.pop(sequence) for sequence in ended], orphans

    def mark_caller_disconnected(self, submission: Submission) -> OrphanedAcquire | None:
        """Mark a submission's caller as disconnected, and return any waiter or unreceived grant to undo."""
        submission.abandoned = True
        outcome = submission.delivered_outcome
        if outcome is not None:
            if isinstance(outcome, Granted) and submission.is_acquire_without_request_id:
                return OrphanedAcquire(submission, outcome)
            return None
        if submission.sequence not in self.waiting:
            return None
        return OrphanedAcquire(submission, may_be_repeated=submission.sequence in self.taken_over)

    def time_out_overdue(self, now_ns: int) -> list[OrphanedAcquire]:
        """Time out overdue submissions and return the waiters that the node must withdraw."""
        refused_ns = now_ns - NO_LEADER_AFTER_MS * 1_000_000
        while self.admitted and self.admitted[0].admitted_ns <= refused_ns:
            self.admitted.popleft().respond_if_pending(NO_LEADER)
        unknown_ns = now_ns - UNKNOWN_AFTER_MS * 1_000_000
        for submission in self.outstanding.values():
            if submission.admitted_ns <= unknown_ns:
                _give_up(submission, "timed out waiting for the operation to commit")
        orphans = []
        for submission in self.waiting.values():
            operation = submission.operation
            wait_ms = operation.wait_ms if isinstance(operation, Acquire) else 0
            overdue = submission.admitted_ns <= unknown_ns - wait_ms * 1_000_000
            if overdue and not submission.abandoned:
                # Keep it in `waiting`: a grant may precede the withdrawal in the log, and must then be released.
                _give_up(submission, "timed out waiting for the result of a queued acquire")
                orphans.append(OrphanedAcquire(submission, may_be_repeated=True))
        return orphans

    def give_up_all(self, *, refusal: Refused = NO_LEADER) -> list[OrphanedAcquire]:
        """Fail every pending request when this node cannot apply the log. Return the queued acquires, which must be withdrawn."""
        while self.admitted:
            self.admitted.popleft().respond_if_pending(refusal)
        reason = "this node has lost contact with the leader or the quorum"
        if refusal is not NO_LEADER:
            reason = "this node serves no clients until it has a peer's copy of the store"
        waiters = [each for each in self.waiting.values() if not each.abandoned]
        for submission in (*self.outstanding.values(), *waiters):
            _give_up(submission, reason)
        return [OrphanedAcquire(each, may_be_repeated=True) for each in waiters]


def _give_up(submission: Submission, reason: str) -> None:
    if not submission.is_answered:
        submission.respond(Unknown(f"{reason}; retry with the same request id"))
    submission.abandoned = True


def _operation_to_send(submission: Submission) -> Operation:
    """Return the operation to replicate after its caller has gone. An acquire with a request id is replaced by a no-op.

    The caller may have retried the acquire at another node. The late original would then steal the retry's place in the queue, or
    take a lock that is no longer wanted. The no-op keeps the sequence numbers free of gaps.
    """
    operation = submission.operation
    if type(operation) is Acquire and operation.request_id is not None:
        return Barrier()
    return operation
