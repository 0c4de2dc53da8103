"""Detects leaked holds: locks whose caller has gone, and which would block their keys until a lease ends, or forever.

* If a node learns that a caller has disconnected, and the acquire cannot be retried, it must release the granted lock within
  `RELEASE_TIMEOUT`.
* If a caller has finished with a lock but its session is still renewed, the lock must be released within `RELEASE_TIMEOUT`,
  because no lease expiry would free it.

Both rules apply only while the leader, the node and the client are healthy (see `sim.checker.liveness`). The checker only observes.
"""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Final

from holdfast_jepsen.units import MILLISECOND, SECOND

if TYPE_CHECKING:
    from collections.abc import Callable

    from holdfast.table.entities import Hold
    from holdfast_jepsen.sim.client import SimClient
    from holdfast_jepsen.sim.node.server import Server
    from holdfast_jepsen.sim.nodes import Nodes

POLL_INTERVAL: Final = 250 * MILLISECOND
RELEASE_TIMEOUT: Final = 1500 * MILLISECOND
"""The time allowed to release a leaked hold, at pace 1. It exceeds the delay before a node resends a lost request."""

LATE_RENEWALS_MAX: Final = 1
"""The number of renewals tolerated after a caller has finished, because one may already have been in flight."""


@dataclass(slots=True)
class LeakedHoldChecker:
    """Polls the leader's lock table, and reports locks that stay held after their caller has gone."""

    cluster: Nodes
    majority: Callable[[int], list[Server]]
    """Returns the nodes that have been healthy and connected for a given period, or an empty list if they are no majority."""
    gone: dict[str, tuple[Server, int]] = field(default_factory=dict)
    """For each session whose caller disconnected before the response: the node and its process lifetime number."""
    seen: dict[int, tuple[int, int, int | None]] = field(default_factory=dict)
    """For the token of each leaked hold: when it was first seen, its renewals since then, and its lease deadline."""

    def start(self) -> None:
        """Schedule the next poll for leaked holds. Each poll schedules another."""
        self.cluster.world.after(POLL_INTERVAL * self.cluster.world.pace, self._poll)

    def record_disconnect(self, server: Server, session: str) -> None:
        """Record that the caller of an acquire in `session` disconnected from `server` before the response."""
        self.gone[session] = server, server.start_count

    def _poll(self) -> None:
        self.start()
        majority = self.majority(RELEASE_TIMEOUT)
        leader = next((s for s in majority if s.engine and s.engine.is_leader), None)
        if leader is None or leader.node is None or not leader.node.is_table_readable:
            self.seen.clear()
            return
        state, leaked = leader.node.machine.state, {}
        clients = {client.name: client for client in self.cluster.clients}
        now, timeout = self.cluster.world.now, RELEASE_TIMEOUT * self.cluster.world.pace
        for token, hold in state.holds.items():
            if not (self._is_orphan(hold, majority) or self._is_abandoned(hold, clients)):
                continue
            deadline = state.sessions[hold.session].deadline_ms
            since, renewals, previous_deadline = self.seen.get(token, (now, 0, deadline))
            renewals += deadline != previous_deadline
            leaked[token] = since, renewals, deadline
            if now - since > timeout and (
                hold.session in self.gone or renewals > LATE_RENEWALS_MAX
            ):
                self.cluster.invariants.report_violation(
                    f"token {token} still holds {', '.join(hold.keys)} {(now - since) / SECOND:.1f} s after its caller had gone"
                )
        self.seen = leaked

    def _is_orphan(self, hold: Hold, majority: list[Server]) -> bool:
        return any(self.gone.get(hold.session) == (each, each.start_count) for each in majority)

    def _is_abandoned(self, hold: Hold, clients: dict[str, SimClient]) -> bool:
        client = clients.get(hold.owner or "")
        return (
            client is not None
            and self.cluster.are_most_endpoints_members
            and client.is_context_finished(hold.context)
            and client.is_healthy_since(
                self.cluster.world.now - RELEASE_TIMEOUT * self.cluster.world.pace
            )
        )
