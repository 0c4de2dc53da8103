"""Cleanup of the held locks and queued acquires (waiters) that disconnected callers leave behind.

A caller with a request id can retry to retrieve its grant. Without one it cannot, so the grant is released and a waiter
is withdrawn immediately:

    time 0   a worker waits for a lock at n2, without a request id
    time 1   n2 is killed
    time 2   the lock is released; unless withdrawn, the unreachable worker would hold it until its lease ends

A caller may send the same request to two nodes. Its place in the queue then belongs to the copy that was applied last, and
withdrawing that copy gives up the place. So a waiter that the caller may still want is kept for a grace period:

    time 0   a worker sends an acquire to n1, which is frozen
    time 1   it repeats the acquire at n2, is queued there, and closes its connection to n1
    time 2   n1 wakes up; its copy of the request takes over the waiter, and n2 tells the worker to retry
    time 3   the retry takes the waiter back; had n1 withdrawn it at time 2, the worker would have lost its place

Cleanup goes through the log like any other operation. Only the leader withdraws the waiters of other nodes.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from holdfast.table.operations import Acquire, ReleaseWithOutcome, Withdraw

if TYPE_CHECKING:
    import asyncio
    from collections.abc import Callable, Collection, Iterable

    from holdfast.table.outcomes import TableOutcome
    from holdfast_coordinator.node.applied_table import LockTableReplica
    from holdfast_coordinator.node.forwarding import OperationForwarder
    from holdfast_coordinator.node.submissions import OrphanedAcquire, SubmissionTracker
    from holdfast_coordinator.node.types import Submission, Unknown
    from holdfast_coordinator.raft.ports import EnginePort

PEER_DISCONNECTED_MS: Final = 500
"""The time after which the leader treats a disconnected node as dead.

Longer than a reconnect, but short, because until then a lock can be granted to an unreachable caller.
"""

REPEAT_GRACE_MS: Final = 3_000
"""The time, counted while a leader is known, for which a waiter is kept so that its caller can repeat the acquire."""

WITHDRAWALS_PER_ROUND_MAX: Final = 1_000
"""The maximum number of a dead node's waiters withdrawn at once, so that other callers are still served."""


class OrphanCleaner:
    """The component that releases the grants and withdraws the waiters of disconnected callers."""

    def __init__(
        self,
        name: str,
        engine: EnginePort,
        table: LockTableReplica,
        forwarding: OperationForwarder,
        submissions: SubmissionTracker,
        clock_ns: Callable[[], int],
    ) -> None:
        self._submissions = submissions
        self._clock_ns = clock_ns
        self._kept_since_ns: dict[int, int] = {}
        """The start of the grace period of each abandoned waiter, by sequence number."""
        self._name = name
        self._engine = engine
        self._table = table
        self._forwarding = forwarding
        self._disconnected_since_ns: dict[str, int] = {}
        self._withdrawals: list[asyncio.Future[TableOutcome | Unknown]] = []

    def release_or_withdraw(self, orphan: OrphanedAcquire | None) -> None:
        """Release the grant or withdraw the waiter that a disconnected caller left, if any."""
        if orphan is None:
            return
        if orphan.grant is not None:
            self._release_unused(orphan.grant.session, orphan.grant.token)
        elif orphan.submission.is_acquire_without_request_id or not (
            orphan.may_be_repeated or self._forwarding.leader is None
        ):
            self._withdraw(orphan.submission.sequence)
        else:
            self._kept_since_ns.setdefault(orphan.submission.sequence, self._clock_ns())

    def withdraw_unclaimed_waiters(self, now_ns: int) -> None:
        """Remove disconnected clients from the lock queues if they have not retried their acquire within the grace period."""
        if not self._kept_since_ns:
            return
        grace_ns = (REPEAT_GRACE_MS + self._engine.timing.backoff_ms) * 1_000_000
        for sequence, since_ns in list(self._kept_since_ns.items()):
            if sequence not in self._submissions.waiting:
                del self._kept_since_ns[sequence]
            elif self._forwarding.leader is not None and now_ns - since_ns >= grace_ns:
                del self._kept_since_ns[sequence]
                self._withdraw(sequence)

    def restart_grace_periods(self) -> None:
        """Give disconnected clients a new grace period to retry their queued acquires; they could not retry without a leader."""
        self._kept_since_ns = dict.fromkeys(self._kept_since_ns, self._clock_ns())

    def _withdraw(self, sequence: int) -> None:
        self._forwarding.submit_internal_operation(
            Withdraw(self._name, self._engine.boot_number, sequence)
        )

    def release_undelivered_grant(self, submission: Submission) -> None:
        """Release any lock granted to an acquire without a request id whose outcome was skipped by a snapshot."""
        operation = submission.operation
        if not isinstance(operation, Acquire) or operation.request_id is not None:
            return
        token = self._table.machine.find_implicit_session_token(operation.session, operation.keys)
        if token is not None:
            self._release_unused(operation.session, token)

    def _release_unused(self, session: str, token: int) -> None:
        self._forwarding.submit_internal_operation(ReleaseWithOutcome(session, token, "unused"))

    def withdraw_waiters_of_lost_peers(self, members: Collection[str], now_ns: int) -> None:
        """Withdraw, as the leader, the waiters without a request id that were submitted at disconnected nodes.

        If such a node is still alive, its callers receive a refusal.
        """
        disconnected = set(members) - self._engine.connected_peers - {self._name}
        since_ns = self._disconnected_since_ns
        self._disconnected_since_ns = {name: since_ns.get(name, now_ns) for name in disconnected}
        if not (dead := frozenset(self._long_disconnected_peers(now_ns))):
            return
        if (
            not all(future.done() for future in self._withdrawals)
            or not self._table.is_table_readable
        ):
            return  # retried in the next housekeeping round
        waiters = self._table.machine.unretryable_waiter_origins(dead, WITHDRAWALS_PER_ROUND_MAX)
        self._withdrawals = [
            self._forwarding.submit_internal_operation(Withdraw(*waiter)) for waiter in waiters
        ]

    def _long_disconnected_peers(self, now_ns: int) -> Iterable[str]:
        for name, since_ns in self._disconnected_since_ns.items():
            if now_ns - since_ns >= PEER_DISCONNECTED_MS * 1_000_000:
                yield name

    def reset_disconnect_times(self) -> None:
        """Forget the peers' disconnection times, which only the leader tracks."""
        self._disconnected_since_ns.clear()
