"""A workload that acts as an operator: it unblocks keys that are in doubt, and force-releases locks.

A key is in doubt if its holder did not finish cleanly, so that nobody knows whether the protected work was done.

The requests take the normal path through a random node. Each forced release is recorded in the history, because the hold ends at
that point even if its client still believes that it holds the lock.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, Final

import msgspec

from holdfast.table.formats.levels import PENDING_CONDITION_LEVEL
from holdfast.table.once.resolution import classify_pending
from holdfast.table.operations import ForceRelease, Resolve, ResolveDone, ResolveIfUnchanged
from holdfast.table.outcomes import ForceReleased, Refused
from holdfast.table.redis.redis_keys import SESSION_PREFIX
from holdfast.wire import RETAIN_MS_MAX, Code
from holdfast_jepsen.checker.views import all_holds
from holdfast_jepsen.history import ObservedHolder, Operation, payments
from holdfast_jepsen.sim.cluster import session_ref
from holdfast_jepsen.sim.workload.plain_http.once import PREFIX as JOB_PREFIX
from holdfast_jepsen.sim.workload.random_operations import PREFIX
from holdfast_jepsen.units import MILLISECOND
from holdfast_jepsen.workload import redis_transactions
from holdfast_jepsen.workload.once import orders

if TYPE_CHECKING:
    from holdfast.table.entities import Closure, Hold
    from holdfast_jepsen.rng import Rng
    from holdfast_jepsen.sim.cluster import Cluster
    from holdfast_jepsen.sim.node.server import Server

NAME: Final = "operator"
PAUSE_MS: Final = (100, 900)
RECONCILED_SHARE: Final = 0.5
"""The share of the orders in doubt that the operator resolves. The others stay listed."""

Request = ForceRelease | Resolve | ResolveIfUnchanged


class Operator:
    """A simulated operator who polls random nodes, and unblocks keys that are blocked because their holder did not finish cleanly.

    If a poll finds no such key, the operator force-releases a lock with probability `forces`.
    """

    def __init__(self, cluster: Cluster, rng: Rng, *, forces: float) -> None:
        self._cluster = cluster
        self._rng = rng
        self._forces = forces
        self._reviewed: set[int] = set()

    def start(self) -> None:
        """Schedule the operator's next poll after a random pause. Each poll schedules another."""
        pause = self._rng.between(*PAUSE_MS) * MILLISECOND * self._cluster.world.pace
        self._cluster.world.after(pause, self._poll)

    def _poll(self) -> None:
        self.start()
        server = self._rng.choice(self._cluster.servers)
        if server.actor is None or server.node is None or not server.node.is_table_readable:
            return
        state = server.node.machine.state
        closed = [
            each
            for each in state.closures.values()
            if each.by == "in_doubt"
            and each.token not in self._reviewed
            and not each.key.startswith(JOB_PREFIX)  # the next delivery recovers a job
        ]
        if closed:
            closure = self._rng.choice(closed)
            if closure.key.startswith(payments.PREFIX):
                self._reconcile(server, closure)
            else:
                self._resolve(
                    server, Resolve(closure.key, closure.token, "looked into", NAME), closure
                )
        elif self._rng.chance(self._forces):
            operations = self._cluster.history.operations
            forced = {each.token for each in operations if each.kind == "force"}
            # Skip shared holds without a limit: they end together, and the response does not list them.
            holds = [
                each
                for each in all_holds(state)
                if each.token not in forced
                and not each.keys[0].startswith((PREFIX, redis_transactions.PREFIX))
                and (each.terms.mode == "exclusive" or each.terms.limit is not None)
            ]
            if holds:
                self._force(server, self._rng.choice(holds))

    def _reconcile(self, server: Server, closure: Closure) -> None:
        """Sometimes resolve a payment order with an unknown outcome, whose blocked key `closure` describes, by asking the provider.

        The order is marked as done if the payment provider has made the payment, and is reopened for another try otherwise.
        Reconciled orders are left alone.
        """
        self._reviewed.add(closure.token)
        payments = self._cluster.payments
        assert payments is not None
        order = payments.backend.queue.orders.get(closure.key)  # None in a restored cluster
        if (
            order is None
            or order.is_reconciled
            or not payments.accepts_resolutions
            or not self._rng.chance(RECONCILED_SHARE)
        ):
            return
        about = closure.key, closure.token, "asked the provider", NAME
        if reference := payments.backend.look_up_as_operator(order, closure.token):
            result = msgspec.json.encode(orders.Receipt(reference)).decode()
            self._resolve(server, ResolveDone(*about, result, RETAIN_MS_MAX), closure)
        else:
            self._resolve(server, Resolve(*about), closure)

    def _resolve(self, server: Server, request: Resolve, seen: Closure) -> None:
        """Send `request` as the command does: with what was seen, as far as the cluster's format level allows it."""
        assert server.node is not None
        machine = server.node.machine
        if machine.level >= PENDING_CONDITION_LEVEL and not seen.note:
            operation = ResolveIfUnchanged(request, "", classify_pending(machine.state, seen))
        else:
            operation = ResolveIfUnchanged(request, seen.note or "")
        self._send(server, operation, None)

    def _force(self, server: Server, hold: Hold) -> None:
        now = self._cluster.world.now
        is_redis = hold.session.startswith(SESSION_PREFIX)
        session = session_ref(f"{SESSION_PREFIX}{hold.context}" if is_redis else hold.session)
        is_shared = hold.terms.mode == "shared"
        seen = ObservedHolder(hold.token, session, is_shared, hold.terms.limit or 0)
        asked = Operation(NAME, "force", hold.keys, session, now, token=hold.token, holders=(seen,))
        self._cluster.history.operations.append(asked)
        self._send(server, ForceRelease(hold.keys[0], hold.token, "it hangs", NAME), asked)

    def _send(self, server: Server, operation: Request, asked: Operation | None) -> None:
        def begin() -> None:
            if server.actor is not None and server.node is not None:
                server.actor.create_task(self._submit(server, operation, asked))

        self._cluster.world.at(self._cluster.world.now, begin, actor=server.actor)

    async def _submit(self, server: Server, operation: Request, asked: Operation | None) -> None:
        assert server.node is not None
        outcome: Any = await server.node.submit(operation)
        if asked is None:
            return
        asked.returned = self._cluster.world.now + server.blocked_ns
        if isinstance(outcome, ForceReleased):
            asked.result = "ok"
        elif isinstance(outcome, Refused):
            asked.result = "not_held" if outcome.code == Code.NOT_HELD else "refused"
        else:
            asked.result, asked.returned = "unknown", None
