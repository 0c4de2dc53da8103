"""How soon a cluster answers that is well and has little to do: what waits for no lock takes a few messages and syncs.

Rule: it watches, and changes nothing. Only a late answer is looked at further, so that it costs next to nothing.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from holdfast.table.operations import Acquire
from holdfast_jepsen.sim.checker.liveness import KEEPS_AFTER
from holdfast_jepsen.units import MILLISECOND

if TYPE_CHECKING:
    from collections.abc import Callable

    from holdfast.table.operations import Operation
    from holdfast_jepsen.sim.node.server import Server
    from holdfast_jepsen.sim.nodes import Nodes

SOON_MS: Final = 180
"""At the periods as shipped. A renewal is gathered with others for 50 ms; the timer that finds what was forgotten takes 250."""
FEW: Final = 4
"""Calls at one node that are under way. With more, one waits for the other."""


class PaceOfAnswers:
    """Of one cluster."""

    def __init__(self, cluster: Nodes, majority: Callable[[int], list[Server]]) -> None:
        self._cluster = cluster
        self._majority = majority

    def served(self, server: Server, operation: Operation, begun: int) -> None:
        """Told by a node of each call that it has decided."""
        world = self._cluster.world
        took = world.now - begun
        if took <= SOON_MS * MILLISECOND * world.pace:
            return
        if self._cluster.mix.crowd or (isinstance(operation, Acquire) and operation.wait_ms):
            return  # seventy sessions are renewed at once, and one waits for the other
        servers, since = self._cluster.servers, begun - KEEPS_AFTER * world.pace
        if any(
            len(each.calls) > FEW
            or each.sync_slowdown > 1
            or each.handed_over_at > since
            or (each.actor is not None and each.actor.stood_still_at >= begun)
            for each in servers
        ):
            return  # also if one stood still for a moment that is too short to disturb an election
        if len(self._majority((world.now - since) // world.pace)) < len(servers):
            return
        self._cluster.watch.violated(
            f"{server.name} has taken {took / MILLISECOND / world.pace:.0f} ms for {type(operation).__name__}, and all are well"
        )
