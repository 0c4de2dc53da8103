"""Checks that a healthy, idle cluster responds quickly: a request that waits for no lock takes only a few messages and fsyncs.

The checker only observes. It examines the nodes' health only after a slow response, so it costs almost nothing.
"""

from __future__ import annotations

from functools import partial
from typing import TYPE_CHECKING, Final

from holdfast.table.operations import Acquire
from holdfast_jepsen.sim.checker.liveness import STABLE_PERIOD
from holdfast_jepsen.units import MILLISECOND

if TYPE_CHECKING:
    from collections.abc import Callable

    from holdfast.table.operations import Operation
    from holdfast_jepsen.sim.node.server import Server
    from holdfast_jepsen.sim.nodes import Nodes

HEALTHY_LATENCY_MS_MAX: Final = 180
"""The latency limit at pace 1. It is above the 50 ms batching delay of renewals, and below the 250 ms fallback timer."""
COMMIT_MS_MAX: Final = 20
"""The time for each operation that is queued ahead. Some runs commit one operation at a time, with syncs of 8 ms."""
IDLE_REQUESTS_MAX: Final = 4
"""The most requests in flight at a node that still counts as idle. With more, they wait for each other."""


class LatencyChecker:
    """Reports slow responses of a healthy, idle cluster.

    `majority(period)` returns the nodes that have been healthy and connected for `period` nanoseconds, before time scaling.
    """

    def __init__(self, cluster: Nodes, majority: Callable[[int], list[Server]]) -> None:
        self._cluster = cluster
        self._majority = majority

    def time_request(self, server: Server, operation: Operation) -> Callable[[], None]:
        """Return the check to run at the end of a request that arrives now."""
        queued = sum(each.queued_operations for each in self._cluster.servers)
        return partial(self._check_request, server, operation, self._cluster.world.now, queued)

    def _check_request(self, server: Server, operation: Operation, begun: int, queued: int) -> None:
        """Check the latency of a request that `server` received at true time `begun`, behind `queued` operations at the leader."""
        world = self._cluster.world
        took = world.now - begun
        if took <= (HEALTHY_LATENCY_MS_MAX + queued * COMMIT_MS_MAX) * MILLISECOND * world.pace:
            return
        if self._cluster.mix.crowd or (isinstance(operation, Acquire) and operation.wait_ms):
            return  # a crowd's renewals queue behind each other, and a waiting acquire may be slow
        servers, since = self._cluster.servers, begun - STABLE_PERIOD * world.pace
        if any(
            len(each.calls) > IDLE_REQUESTS_MAX
            or each.sync_slowdown > 1
            or each.transfer_requested_at > since
            or (each.actor is not None and each.actor.pause_ends_at >= begun)
            for each in servers
        ):
            return  # any pause excuses the delay, even one too short to cause an election
        if len(self._majority((world.now - since) // world.pace)) < len(servers):
            return
        self._cluster.invariants.report_violation(
            f"{server.name} has taken {took / MILLISECOND / world.pace:.0f} ms for {type(operation).__name__}, and all are well"
        )
