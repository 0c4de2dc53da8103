"""Founds clusters under faults: every node runs with `--bootstrap`, and starts, dies and is cut off at random moments.

In some runs one node also loses its disk, and so tries to found the cluster again. Throughout, each running node is asked for the
same lock, which is never released and outlasts the run. The Raft invariants apply, including that against false rollbacks, and:

* The lock is granted at most once. A second grant shows a second cluster, or the loss of an acknowledged entry.
* No node reports that the data directory of an intact peer is unknown or replaced.
* No node takes a peer's second data directory for the first, because no operator admits it.
* Within `SERVES_WITHIN` after the heal, every intact node grants the lock or says that it is held.
"""

from __future__ import annotations

import contextlib
from functools import partial
from itertools import count
from typing import TYPE_CHECKING, Final

from holdfast.table.operations import Acquire
from holdfast.table.outcomes import Granted, Refused
from holdfast.wire import TTL_MS_MAX
from holdfast_jepsen.rng import Rng
from holdfast_jepsen.sim.cluster import Cluster
from holdfast_jepsen.sim.node.disk_faults import crash_before_operation
from holdfast_jepsen.sim.node.server import NodeSettings
from holdfast_jepsen.sim.node.stream_engine import StreamEngine
from holdfast_jepsen.sim.world import World
from holdfast_jepsen.units import MILLISECOND, SECOND
from holdfast_jepsen.workload import catalog

if TYPE_CHECKING:
    from holdfast_coordinator.node.node import Node
    from holdfast_coordinator.raft.membership.peers import PeerRegistry
    from holdfast_jepsen.sim.node.server import Server

RUNS_PER_SEED: Final = 16
STEPS_PER_NODE: Final = 8
PAUSES_MS: Final = (1, 5, 30, 300, 1_000)
"""The times between two steps. A handshake takes milliseconds, and an election most of a second."""
DISK_OPERATIONS_MAX: Final = 70
"""About the number of disk operations from a node's first start to its first vote."""
DISK_LOSS_SHARE: Final = 0.4
POLL_INTERVAL: Final = 250 * MILLISECOND
SERVES_WITHIN: Final = 8 * SECOND


def check_foundings(seed: int) -> list[str]:
    """Simulate several foundings for `seed`, and return the violations of the first that has any."""
    for number in range(seed * RUNS_PER_SEED, (seed + 1) * RUNS_PER_SEED):
        with contextlib.closing(World()) as world:
            if violations := Founding(world, number).run():
                return [f"{each} (founding {number})" for each in violations]
    return []


class Founding:
    """The first seconds of one cluster, with the faults that `seed` draws."""

    def __init__(self, world: World, seed: int) -> None:
        self._world = world
        self._rng = rng = Rng(seed, "founding")
        size, mix = rng.choice((3, 3, 3, 5)), catalog.make("hot-key", rng)
        settings = NodeSettings(engine_class=StreamEngine)
        self._cluster = Cluster(world, seed, size=size, settings=settings, mix=mix, carry=None)
        self._report = self._cluster.invariants.report_violation
        self._intact = set(self._cluster.names)
        """The nodes that still have their first disk."""
        self._first_directories: dict[tuple[str, str], str] = {}
        """For each data directory, the first id under which it knew each peer."""
        self._serving: set[str] = set()
        self._sessions = (f"founder-{number}" for number in count())
        self._holder: str | None = None

    def run(self) -> list[str]:
        """Inject the faults, heal them, and return the violations."""
        cluster, world, rng = self._cluster, self._world, self._rng
        steps = STEPS_PER_NODE * len(cluster.servers)
        loss_step = rng.between(steps // 3, steps - 1) if rng.chance(DISK_LOSS_SHARE) else None
        self._poll()
        for step in range(steps):
            server = rng.choice(cluster.servers)
            if step == loss_step:
                server.kill()
                server.lose_disk()
                server.is_newcomer = False  # so it keeps `--bootstrap`
                self._intact.remove(server.name)
            self._disturb(server)
            world.run(world.now + rng.below(rng.choice(PAUSES_MS) * MILLISECOND))
        cluster.heal()
        self._serving.clear()
        deadline = world.now + SERVES_WITHIN
        while not self._intact <= self._serving and world.now < deadline:
            world.run(world.now + POLL_INTERVAL)
        if silent := sorted(self._intact - self._serving):
            self._report(f"{', '.join(silent)} did not serve after the heal")
        return cluster.invariants.violations

    def _disturb(self, server: Server) -> None:
        """Start a stopped node, which may die at one of its next disk operations. Stop a running one, or cut or mend a link."""
        rng, network = self._rng, self._cluster.network
        if server.actor is None:
            server.clear_disk_errors()
            if rng.chance(0.5):
                die = partial(server.crash, loses_power=rng.chance(0.6))
                step = rng.between(1, DISK_OPERATIONS_MAX)
                server.set_disk_error(crash_before_operation(step, die))
            server.start()
        elif rng.chance(0.3):
            if rng.below(2):
                server.lose_power(rng)
            else:
                server.kill()
        elif rng.chance(0.5):
            link = server.name, rng.choice(server.peers)
            (network.unblock if network.is_blocked(*link) else network.block)(*link)

    def _poll(self) -> None:
        self._world.after(POLL_INTERVAL, self._poll)
        for server in self._cluster.servers:
            if server.actor and server.node and server.engine and server.engine.peer_registry:
                server.actor.create_task(self._acquire(server.name, server.node))
                self._check_directories(server.engine.peer_registry)

    def _check_directories(self, registry: PeerRegistry) -> None:
        for peer in sorted(self._intact.intersection(registry.refused)):
            self._report(f"{registry.node} refuses the intact data directory of {peer}")
        for peer, known in registry.known.items():
            first = self._first_directories.setdefault((registry.directory, peer), known.directory)
            if known.directory != first:
                self._report(f"{registry.node} accepts a second data directory of {peer}")

    async def _acquire(self, name: str, node: Node) -> None:
        outcome = await node.submit(Acquire(("founded",), next(self._sessions), TTL_MS_MAX))
        if isinstance(outcome, Granted):
            if self._holder is not None:
                self._report(f"{name} granted the lock that {self._holder} had granted")
            self._holder = name
        elif not (isinstance(outcome, Refused) and outcome.code == "held"):
            return
        self._serving.add(name)
