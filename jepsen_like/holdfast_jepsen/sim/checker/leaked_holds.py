"""Holds that nobody has: their caller has gone, and they would block their keys until a lease ends, or for ever.

* A node that was told that a caller has gone, whose acquire nobody can ask for again, gives the lock back `SOON` after both have
  happened.
* A lock whose caller is done with it is released `SOON`, if its session goes on being renewed: there is no lease that would end it.

Rule: both are judged only while the cluster is well (`health`): the leader, the node and the client can do what they have to. It
watches, and changes nothing.
"""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Final

from holdfast_jepsen.units import MILLISECOND, SECOND

if TYPE_CHECKING:
    from collections.abc import Callable

    from holdfast.table.records import Hold
    from holdfast_jepsen.sim.client import SimClient
    from holdfast_jepsen.sim.node.server import Server
    from holdfast_jepsen.sim.nodes import Nodes

LOOK_EVERY: Final = 250 * MILLISECOND
SOON: Final = 1500 * MILLISECOND
"""Longer than a node takes to send again what was lost (`FORWARD_AGAIN_MS`)."""

LATE_RENEWALS: Final = 1
"""One may have been on its way when the caller was done."""


@dataclass(slots=True)
class Leaks:
    """Of one cluster. Times at the periods as shipped."""

    cluster: Nodes
    majority: Callable[[int], list[Server]]
    """See `Health`."""
    gone: dict[str, tuple[Server, int, int]] = field(default_factory=dict)
    """By session of an acquire without a name: the node whose caller went before the answer, in which life, and when."""
    seen: dict[int, tuple[int, int, int | None]] = field(default_factory=dict)
    """By token of a hold that nobody has: since when it was seen, how often it was renewed since, and when its lease ends."""

    def start(self) -> None:
        """Look from now on."""
        self.cluster.world.after(LOOK_EVERY * self.cluster.world.pace, self._look)

    def caller_has_gone(self, server: Server, session: str) -> None:
        """Told by a node."""
        self.gone[session] = server, server.lives, self.cluster.world.now

    def _look(self) -> None:
        self.start()
        majority = self.majority(SOON)
        leader = next((s for s in majority if s.engine and s.engine.is_leader), None)
        if leader is None or leader.node is None or not leader.node.is_table_readable:
            self.seen.clear()
            return
        state, still = leader.node.machine.state, {}
        clients = {client.name: client for client in self.cluster.clients}
        now, soon = self.cluster.world.now, SOON * self.cluster.world.pace
        for token, hold in state.holds.items():
            if not (self._is_orphan(hold, majority) or self._is_left(hold, clients)):
                continue
            deadline = state.sessions[hold.session].deadline_ms
            since, renewals, ended_then = self.seen.get(token, (now, 0, deadline))
            renewals += deadline != ended_then
            still[token] = since, renewals, deadline
            if now - since > soon and (hold.session in self.gone or renewals > LATE_RENEWALS):
                self.cluster.watch.violated(
                    f"token {token} still holds {', '.join(hold.keys)} {(now - since) / SECOND:.1f} s after its caller had gone"
                )
        self.seen = still

    def _is_orphan(self, hold: Hold, majority: list[Server]) -> bool:
        told = self.gone.get(hold.session)
        return told is not None and told[0] in majority and told[0].lives == told[1]

    def _is_left(self, hold: Hold, clients: dict[str, SimClient]) -> bool:
        client = clients.get(hold.owner or "")
        return (
            client is not None
            and self.cluster.is_easily_found
            and client.has_left(hold.context)
            and client.is_well_since(self.cluster.world.now - SOON * self.cluster.world.pace)
        )
