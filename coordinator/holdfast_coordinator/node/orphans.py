"""What disconnected callers leave in the cluster, and how this node takes it back.

A caller that sent an idempotency key (a request id) may ask again for what it acquired. Nobody else can: such a grant is released,
and a waiter is withdrawn at once.

    time 0   a worker waits for a lock at n2, without an idempotency key
    time 1   n2 is killed
    time 2   the lock is released; without a withdrawal it would go to a caller that nobody can answer, until its lease ends

Rule: everything here is proposed to the log like any other operation. The leader alone withdraws for other nodes.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from holdfast.table.levels import ATTEMPTS
from holdfast.table.operations import Acquire, Release, ReleaseWithOutcome, Withdraw

if TYPE_CHECKING:
    import asyncio
    from collections.abc import Collection, Iterable

    from holdfast.table.outcomes import Outcome
    from holdfast_coordinator.node.applied_table import AppliedTable
    from holdfast_coordinator.node.forwarding import Forwarding
    from holdfast_coordinator.node.submissions import Orphan
    from holdfast_coordinator.node.types import Submission, Unknown
    from holdfast_coordinator.raft.ports import EnginePort

PEER_DISCONNECTED_MS: Final = 500
"""After so long a leader regards a disconnected node as dead. That is longer than a reconnect takes. It is short because until
then a grant can still go to a caller that nobody can answer."""

WITHDRAWALS_PER_ROUND_MAX: Final = 1_000
"""A dead node may have had tens of thousands of waiting callers; callers of the other nodes are served meanwhile."""


class Orphans:
    """Of the node `name`."""

    def __init__(
        self, name: str, engine: EnginePort, table: AppliedTable, forwarding: Forwarding
    ) -> None:
        self._name = name
        self._engine = engine
        self._table = table
        self._forwarding = forwarding
        self._disconnected_since_ns: dict[str, int] = {}
        self._withdrawals: list[asyncio.Future[Outcome | Unknown]] = []

    def give_back(self, orphan: Orphan | None) -> None:
        """Undo the request of a caller that has disconnected. None: there is nothing to undo."""
        if orphan is None:
            return
        if orphan.grant is not None:
            self._release_unused(orphan.grant.session, orphan.grant.token)
        else:
            sequence = orphan.submission.sequence
            self._forwarding.propose(Withdraw(self._name, self._engine.boot, sequence))

    def release_unseen(self, submission: Submission) -> None:
        """The outcome of `submission` was skipped. If it was a grant without an idempotency key, release it."""
        operation = submission.operation
        if not isinstance(operation, Acquire) or operation.request_id is not None:
            return
        token = self._table.machine.implicit_hold(operation.session, operation.keys)
        if token is not None:
            self._release_unused(operation.session, token)

    def _release_unused(self, session: str, token: int) -> None:
        if self._table.level >= ATTEMPTS:
            self._forwarding.propose(ReleaseWithOutcome(session, token, "unused"))
        else:
            self._forwarding.propose(Release(session, token))

    def withdraw_for_disconnected(self, members: Collection[str], now_ns: int) -> None:
        """The leader's part: withdraw those who wait at a disconnected node without an idempotency key. If that node is alive, it
        tells them that they were refused."""
        away = set(members) - self._engine.connected_peers - {self._name}
        since_ns = self._disconnected_since_ns
        self._disconnected_since_ns = {name: since_ns.get(name, now_ns) for name in away}
        if not (dead := frozenset(self._dead(now_ns))):
            return
        if not all(future.done() for future in self._withdrawals) or not self._table.is_whole:
            return  # the next look is soon enough
        waiters = self._table.machine.attachments_without_request_id(
            dead, WITHDRAWALS_PER_ROUND_MAX
        )
        self._withdrawals = [self._forwarding.propose(Withdraw(*waiter)) for waiter in waiters]

    def _dead(self, now_ns: int) -> Iterable[str]:
        for name, since_ns in self._disconnected_since_ns.items():
            if now_ns - since_ns >= PEER_DISCONNECTED_MS * 1_000_000:
                yield name

    def follow(self) -> None:
        """This node does not lead: which nodes are disconnected is for the leader to say."""
        self._disconnected_since_ns.clear()
