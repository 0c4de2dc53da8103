"""Checks that a healthy cluster performs admin requests sent to any node: a leadership transfer and a backup.

The requests are sent only after the final check of a run, because they may legitimately fail during faults.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from holdfast_coordinator.raft.errors import AdminRefused
from holdfast_jepsen.sim.checker.liveness import STABLE_PERIOD
from holdfast_jepsen.units import SECOND

if TYPE_CHECKING:
    from holdfast_jepsen.rng import Rng
    from holdfast_jepsen.sim.cluster import Cluster
    from holdfast_jepsen.sim.node.server import Server

ADMIN_TIMEOUT: Final = 12 * SECOND
"""The total time, at pace 1, for all nodes to become healthy and for the admin requests to complete."""
POLL_INTERVAL: Final = SECOND // 4


def check_admin_requests(cluster: Cluster, rng: Rng) -> None:
    """Run the cluster until it is healthy, send the admin requests to a random node, and record any failure as a violation."""
    world, done = cluster.world, [False]
    end = world.now + ADMIN_TIMEOUT * world.pace
    while len(cluster.liveness.find_healthy_majority(STABLE_PERIOD)) < len(cluster.servers):
        if world.now >= end:
            return  # a node is permanently down, or joined too recently
        world.run(world.now + POLL_INTERVAL * world.pace)
    server = rng.choice(cluster.servers)
    assert server.actor is not None

    async def ask() -> None:
        await _send_admin_requests(cluster, server)
        done[0] = True

    world.at(
        world.now, lambda: server.actor and server.actor.create_task(ask()), actor=server.actor
    )
    while not done[0] and world.now < end and not cluster.invariants.violations:
        world.run(world.now + POLL_INTERVAL * world.pace)
    if not done[0] and world.now >= end:
        cluster.invariants.report_violation(f"{server.name} does not answer its operator")


async def _send_admin_requests(cluster: Cluster, server: Server) -> None:
    node, watch, before = server.node, cluster.invariants, cluster.leader
    assert node is not None
    for each in cluster.servers:
        each.transfer_requested_at = cluster.world.now
    try:
        leader = await node.admin.step_down()
        known, old = cluster.leader, None if before is None else before.name
        if old is None or leader == old or known is None or leader != known.name:
            watch.report_violation(f"{server.name} says that {leader} leads now, after {old}")
        if server.settings.compact_after:
            wanted = node.engine.status.applied_index
            head, payload = await node.admin.open_backup()
            payload.close()
            newest = server.engine and server.engine.store and server.engine.store.newest
            if not head or not newest or newest.index < wanted:
                watch.report_violation(
                    f"{server.name} gives a backup that ends before entry {wanted}"
                )
    except AdminRefused as refused:
        watch.report_violation(f"{server.name} refuses its operator, and all are well: {refused}")
