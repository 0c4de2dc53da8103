"""Judges a simulated cluster at the end of a run: the final check that it serves again, and the checkers of its history."""

from __future__ import annotations

from typing import TYPE_CHECKING

from holdfast.table.formats.levels import HIGHEST_LEVEL
from holdfast_jepsen.checker import (
    ledger,
    linearizability,
    ordering,
    transactions,
    unclean_ends,
    watches,
)
from holdfast_jepsen.sim.checker.reused_sessions import excuse_reuse, may_forget_sessions
from holdfast_jepsen.sim.client import SimClient
from holdfast_jepsen.sim.cluster import Cluster, session_ref
from holdfast_jepsen.sim.workload import random_operations
from holdfast_jepsen.units import MILLISECOND, SECOND
from holdfast_jepsen.workload import redis_transactions

if TYPE_CHECKING:
    from collections.abc import Callable

    from holdfast_jepsen.history.history import Operation


FINAL_CHECK_TIMEOUT = 12 * SECOND
FINAL_CHECK_TTL_MS = 2_000


def check_cluster(cluster: Cluster) -> tuple[list[str], list[str], tuple[Operation, ...]]:
    """End the clients, finish the history, and run every offline checker. The cluster cannot run on afterwards.

    Returns:
        The violations, including those of the online checkers; the doubts, which name checks that reached no result; and the
        operations that the linearizability checker could not place in a legal order.
    """
    history, invariants = cluster.history, cluster.invariants
    for client in cluster.clients:
        client.crash()  # ends the clients' open operations and holds
    history.finish()
    history.set_queue_times(invariants.waited_since)
    history.end_force_released_beliefs()
    found = invariants.violations + history.client_violations
    if cluster.plain_http is not None:
        found += cluster.plain_http.check()
    for reused in sorted(invariants.reused_sessions) if may_forget_sessions(cluster) else ():
        tokens = {token: keys for token, (it, keys) in invariants.tokens.items() if it == reused}
        excuse_reuse(history, reused, tokens)
    if (payments := cluster.payments) is not None:
        payments.backend.close()
        found += payments.audit.violations
    found += unclean_ends.check(history, cluster.watch_events)
    found += ordering.check_token_order(history)
    granted = {
        token: (session_ref(session), keys)
        for token, (session, keys) in invariants.tokens.items()
        if not keys[0].startswith((random_operations.PREFIX, redis_transactions.PREFIX))
    }
    found += ordering.check_refusals_had_no_effect(history, granted)
    found += ordering.check_session_lifetimes(history)
    found += ordering.check_mutual_exclusion(history)
    found += ordering.check_queue_order(history)
    caught_up = max((each.caught_up for each in cluster.watchers), default=watches.NEVER_CAUGHT_UP)
    found += watches.check(history, cluster.watch_events, caught_up=caught_up)
    if (services := cluster.gateway.ledger_services) is not None:
        found += (
            ledger.check(history, services.writes, services.messages.acknowledged)
            + services.ledger.close()
        )
    illegal, doubts, culprits = linearizability.judge(history)
    found += illegal
    answer, why = transactions.check(history.transactions)
    if answer != "ok":
        (found if answer == "illegal" else doubts).append(why)
    return found, doubts, culprits


class FinalCheck:
    """The check that ends a run once all faults are undone.

    A new client must acquire and release every key, every damaged record store must be repaired, and the cluster must have upgraded
    to the newest log format.
    """

    def __init__(self, cluster: Cluster) -> None:
        self._keys = list(cluster.mix.keys)
        self._cluster = cluster
        self._client = cluster.new_client()
        cluster.crash_clients()
        cluster.clients.append(self._client)
        self._has_passed = False
        self.has_timed_out = False
        """Whether the last `run` used up its time. A check that another violation cut short has neither passed nor failed."""
        self._client.start(self._work)

    def run(self, is_over: Callable[[], bool]) -> None:
        """Advance the simulation until `is_over()` is true, a violation is found, or `FINAL_CHECK_TIMEOUT` expires."""
        world, invariants = self._cluster.world, self._cluster.invariants
        end = world.now + FINAL_CHECK_TIMEOUT * world.pace
        self.has_timed_out = False
        while not is_over() and world.now < end and not invariants.violations:
            world.run(world.now + 100 * MILLISECOND * world.pace)
        self.has_timed_out = world.now >= end and not is_over()

    @property
    def has_every_key(self) -> bool:
        """Return whether the client has acquired every key once."""
        return not self._keys

    @property
    def has_passed(self) -> bool:
        """Return whether every part of the check has passed. Once true, it stays true."""
        self._has_passed = self._has_passed or not self.failure_message
        return self._has_passed

    @property
    def failure_message(self) -> str:
        """Return a message that says which part of the final check has not passed, or an empty string if all have."""
        if self._keys:
            return f"not every key could be had: {', '.join(self._keys)}"
        cluster = self._cluster
        voters = [s for s in cluster.servers if s.name in cluster.invariants.configurations.voters]
        if unrepaired := [each.name for each in voters if each.needs_repair]:
            return f"the store of {', '.join(unrepaired)} is still damaged"
        if cluster.leader is None or cluster.leader.level != HIGHEST_LEVEL:
            return "the format level is still not the highest, though every node knows it"
        return ""

    async def _work(self, client: SimClient) -> None:
        await client.acquire_every_key(self._keys, FINAL_CHECK_TTL_MS * client.mix.pace)
