"""Checks that a healthy cluster performs admin requests sent to any node: a leadership transfer and a backup.

The requests are sent only after the final check of a run, because they may legitimately fail during faults.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from holdfast_coordinator.raft.errors import AdminRefused
from holdfast_jepsen.sim.checker.liveness import KEEPS_AFTER
from holdfast_jepsen.units import SECOND

if TYPE_CHECKING:
    from holdfast_jepsen.rng import Rng
    from holdfast_jepsen.sim.cluster import Cluster
    from holdfast_jepsen.sim.node.server import Server

WITHIN: Final = 12 * SECOND
"""The total time, at pace 1, for all nodes to become healthy and for the admin requests to complete."""
STEP: Final = SECOND // 4


def ask_operator_calls(cluster: Cluster, rng: Rng) -> None:
    """Run the cluster until it is healthy, send the admin requests to a random node, and record any failure as a violation."""
    world, done = cluster.world, [False]
    end = world.now + WITHIN * world.pace
    while len(cluster.health.majority(KEEPS_AFTER)) < len(cluster.servers):
        if world.now >= end:
            return  # a node is permanently down, or joined too recently
        world.run(world.now + STEP * world.pace)
    server = rng.choice(cluster.servers)
    assert server.actor is not None

    async def ask() -> None:
        await _ask(cluster, server)
        done[0] = True

    world.at(
        world.now, lambda: server.actor and server.actor.create_task(ask()), actor=server.actor
    )
    while not done[0] and world.now < end and not cluster.watch.violations:
        world.run(world.now + STEP * world.pace)
    if not done[0]:
        cluster.watch.violated(f"{server.name} does not answer its operator")


async def _ask(cluster: Cluster, server: Server) -> None:
    node, watch, before = server.node, cluster.watch, cluster.leader
    assert node is not None
    for each in cluster.servers:
        each.handed_over_at = cluster.world.now
    try:
        leader = await node.step_down()
        known, old = cluster.leader, None if before is None else before.name
        if old is None or leader == old or known is None or leader != known.name:
            watch.violated(f"{server.name} says that {leader} leads now, after {old}")
        if server.settings.compact_after:
            wanted = node.engine.applied_index
            head, payload = await node.open_backup()
            payload.close()
            newest = server.engine and server.engine.store and server.engine.store.newest
            if not head or not newest or newest.index < wanted:
                watch.violated(f"{server.name} gives a backup that ends before entry {wanted}")
    except AdminRefused as refused:
        watch.violated(f"{server.name} refuses its operator, and all are well: {refused}")
