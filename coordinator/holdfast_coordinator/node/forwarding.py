"""Forwarding of operations from this node to the leader's batcher, which may be local.

The path is: submissions -> `forward` -> peer message -> `receive` -> batcher.

A numbered operation is resent to each new leader until this node has applied it; the leader skips duplicates.
Operations submitted in one event loop iteration travel together, and renewals are briefly delayed to batch them.
"""

from __future__ import annotations

import asyncio
from dataclasses import dataclass
from typing import TYPE_CHECKING, Annotated, Final

import msgspec

from holdfast.table.formats.codec import (
    EncodedOperation,
    encode_operation,
    replace_undecodable_operation,
)
from holdfast_coordinator.node.batcher import count_operations_that_fit
from holdfast_coordinator.node.submissions import FutureSubmission

if TYPE_CHECKING:
    from collections.abc import Callable

    from holdfast.table.operations import Operation
    from holdfast.table.outcomes import TableOutcome
    from holdfast_coordinator.node.batcher import LogEntryBatcher
    from holdfast_coordinator.node.submissions import SubmissionTracker
    from holdfast_coordinator.node.types import Unknown
    from holdfast_coordinator.raft.ports import EnginePort

FORWARD_AGAIN_MS: Final = 1_000
"""The time without progress after which outstanding operations are resent to the leader."""

RENEWAL_BATCH_DELAY_MS: Final = 50
"""How long session renewals are held back so that they can share a log entry.

No caller waits for a renewal, and the entry is most of its cost. Any other operation ends the delay. The value is a
twentieth of the shortest lease, which counts from when the request was sent.
"""

OPERATIONS_PER_MESSAGE_MAX: Final = 512
MESSAGE_VERSION: Final = 1

_Version = Annotated[int, msgspec.Meta(ge=MESSAGE_VERSION, le=MESSAGE_VERSION)]
_Counter = Annotated[int, msgspec.Meta(gt=0, lt=2**53)]

_encode_message: Final = msgspec.msgpack.Encoder().encode
_decode_message: Final = msgspec.msgpack.Decoder(
    tuple[_Version, _Counter, _Counter, list[EncodedOperation]]
).decode
"""The decoder of a forwarding message: version, boot counter, first sequence number and operations."""


class UnreadableMessage(ValueError):
    """A peer's message could not be decoded as forwarded operations."""


@dataclass(eq=False, repr=False)
class OperationForwarder:
    """The component that sends a node's operations to the leader and, on the leader, receives them.

    `leader` is the current leader's name, if known.
    """

    _name: str
    _engine: EnginePort
    _submissions: SubmissionTracker
    _batcher: LogEntryBatcher
    _clock_ns: Callable[[], int]

    def __post_init__(self) -> None:
        self.leader: str | None = None
        self._is_scheduled = False
        self._renewal_timer: asyncio.TimerHandle | None = None
        self._oldest_outstanding = (0, 0)
        """The oldest outstanding operation as `(since_ns, sequence)`, used to detect stalled forwarding."""

    # -- the sender ------------------------------------------------------------------------------------

    def forward_soon(self) -> None:
        """Schedule forwarding of the operations submitted in this event loop iteration.

        On the leader, they go into its next entry.
        """
        if self.leader == self._name:
            self._request_round_unless_collecting()
        elif not self._is_scheduled:
            self._is_scheduled = True
            asyncio.get_running_loop().call_soon(self.forward_unsent)

    def schedule_delayed_forward(self) -> None:
        """Schedule forwarding after a short delay, so that session renewals are batched."""
        if self._renewal_timer is None:
            loop = asyncio.get_running_loop()
            self._renewal_timer = loop.call_later(RENEWAL_BATCH_DELAY_MS / 1000, self.forward_soon)

    def forward_unsent(self) -> None:
        """Assign sequence numbers to admitted operations and send all unsent operations to the leader."""
        self._is_scheduled = False
        if self._renewal_timer is not None:
            self._renewal_timer.cancel()
            self._renewal_timer = None
        leader = self.leader
        if leader is None:
            return
        submissions = self._submissions
        if submissions.admitted:
            known = submissions.last_sequence
            operations = submissions.assign_sequences_to_admitted()
            if leader == self._name and submissions.forwarded == known:
                # The leader usually has no older operations to forward, and need not split these into messages.
                encoded = list(map(encode_operation, operations))
                self._batcher.enqueue(leader, self._engine.boot_number, known + 1, encoded)
                submissions.forwarded = submissions.last_sequence
                return
        while submissions.forwarded < submissions.last_sequence:
            first, operations = submissions.next_unsent_batch(OPERATIONS_PER_MESSAGE_MAX)
            if not operations:
                return
            encoded = list(map(encode_operation, operations))
            if leader == self._name:
                self._batcher.enqueue(self._name, self._engine.boot_number, first, encoded)
                submissions.forwarded = first + len(encoded) - 1
            elif (count := self._send(leader, first, encoded)) > 0:
                submissions.forwarded = first + count - 1
            else:
                return  # resent on reconnection, or by `resend_if_stalled`

    def _send(self, leader: str, first: int, operations: list[EncodedOperation]) -> int:
        """Send the leader as many operations as fit into one message, and return how many were sent."""
        count = count_operations_that_fit(operations, OPERATIONS_PER_MESSAGE_MAX)
        message = (MESSAGE_VERSION, self._engine.boot_number, first, operations[:count])
        return count if self._engine.send_to_peer(leader, _encode_message(message)) else 0

    def submit_internal_operation(
        self, operation: Operation
    ) -> asyncio.Future[TableOutcome | Unknown]:
        """Submit an internal operation, which bypasses load shedding and waits indefinitely for a leader.

        Internal operations are still bounded, because each submission causes at most two.
        """
        submission = FutureSubmission(operation, self._clock_ns())
        self._submissions.register_internal_operation(submission)
        self.forward_soon()
        return submission.future

    def resend_outstanding(self) -> None:
        """Resend all outstanding operations, after a change of leader, term or connection."""
        self._submissions.mark_outstanding_unsent()
        self.forward_soon()

    def resend_if_stalled(self, now_ns: int) -> None:
        """Resend the outstanding operations if the oldest has made no progress for too long."""
        oldest = next(iter(self._submissions.outstanding), 0)
        since_ns, oldest_before = self._oldest_outstanding
        if oldest != oldest_before or oldest == 0:
            self._oldest_outstanding = (now_ns, oldest)
        elif now_ns - since_ns >= FORWARD_AGAIN_MS * 1_000_000:
            self._oldest_outstanding = (now_ns, oldest)
            self._submissions.mark_outstanding_unsent()
        if self._submissions.admitted or oldest:
            self.forward_soon()

    def stop(self) -> None:
        """Cancel the timer for delayed renewals."""
        if self._renewal_timer is not None:
            self._renewal_timer.cancel()

    # -- the leader ------------------------------------------------------------------------------------

    def reset_batcher_if_new_leader(self, term: int) -> None:
        """Reset the batcher if this node has just become the leader in `term`."""
        if self._batcher.term != term:
            self._batcher.begin_term(term)

    def receive_forwarded(self, peer: str, payload: bytes) -> None:
        """Queue the operations that `peer` forwarded to this leader, or raise `UnreadableMessage`."""
        try:
            _, boot, first_sequence, operations = _decode_message(payload)
        except (ValueError, RecursionError) as error:
            raise UnreadableMessage(
                f"the operations forwarded by {peer} cannot be decoded"
            ) from error
        self.reset_batcher_if_new_leader(self._engine.status.term)
        self._batcher.enqueue(
            peer, boot, first_sequence, [replace_undecodable_operation(each) for each in operations]
        )
        self._request_round_unless_collecting()

    def _request_round_unless_collecting(self) -> None:
        """Wake the Raft engine to append a log entry, unless a batch is still filling. The batch's timer then wakes the engine."""
        if not self._batcher.is_collecting(len(self._submissions.admitted)):
            self._engine.request_round()
