"""The fault `rollback`: a node restarts on an older copy of its own disk, as after the restore of a virtual machine's snapshot.

The copy must be refused (`sim.node.observed_guard`). An operator then gives the node an empty disk, or puts its newest disk back,
which must be accepted again. One disk at a time is rolled back, and only while no other is damaged or being replaced.
"""

from __future__ import annotations

import itertools
from typing import TYPE_CHECKING, Final

from holdfast_jepsen.sim.node.server import OlderCopy
from holdfast_jepsen.sim.node.stream_engine import StreamEngine
from holdfast_jepsen.units import MILLISECOND

if TYPE_CHECKING:
    from collections.abc import Callable

    from holdfast_jepsen.nemesis.schedule import Fault
    from holdfast_jepsen.rng import Rng
    from holdfast_jepsen.sim.nemesis.context import FaultContext
    from holdfast_jepsen.sim.node.server import Server

COPY_AGES_MS: Final = (40, 150, 400, 700)
"""The times between the copy and the rollback."""
COPY_LIFETIME: Final = 900 * MILLISECOND
"""How long a node runs on the copy. Its peers dial it several times, and it restarts once in between."""
REPLACEMENT_INTERVAL: Final = 4
"""One in this many rollbacks ends with the node getting an empty disk."""


class Rollbacks:
    """Injects faults in which a node restarts on an older copy of its own disk.

    `is_disk_spared()` must return True as long as no other fault has wiped or corrupted a disk.
    """

    def __init__(self, context: FaultContext, is_disk_spared: Callable[[], bool]) -> None:
        self._context = context
        self._cluster = context.cluster
        self._pace = context.cluster.world.pace
        self._is_disk_spared = is_disk_spared
        self._is_busy = False
        losses: tuple[Callable[[Server], None], ...] = (
            self._call_election,
            lambda _: None,
            self._restart,
        )
        self._losses = itertools.cycle(losses)
        """What happens after each copy, so that it lacks a term, only entries, or a run."""
        self._repairs = REPLACEMENT_INTERVAL // 2
        self.has_begun = False
        """Whether a disk has been copied for a rollback. From then on, no other fault may destroy a disk."""

    def inject(self, fault: Fault, rng: Rng) -> bool | None:
        """Copy a random node's disk now, and later restart the node on that outdated copy. The fault is counted at that restart."""
        servers = self._cluster.servers
        if self._is_busy or len(servers) < 3 or not self._is_disk_spared():
            return False
        server = rng.choice(servers)
        registry = server.engine and server.engine.peer_registry
        if not isinstance(server.engine, StreamEngine) or not registry or not self._may_all_vote():
            return False
        self._is_busy = self.has_begun = True
        copy = OlderCopy(
            server.disk.copy_after_process_kill(), registry.directory, server.run_number
        )
        age = rng.choice(COPY_AGES_MS) * MILLISECOND * self._pace
        next(self._losses)(server)
        self._context.after(age, self._roll_back, fault, server, copy)
        return None

    def _may_all_vote(self) -> bool:
        """Return whether every node is running and may vote, so that the others are a quorum without any one of them."""
        return all(
            each.engine is not None
            and each.engine.peer_registry is not None
            and each.is_bootstrapped
            and each.engine.peer_registry.may_vote(each.engine.term + 1)
            for each in self._cluster.servers
        )

    @staticmethod
    def _restart(server: Server) -> None:
        if server.actor is not None:
            server.kill()
            server.start()

    def _call_election(self, server: Server) -> None:
        leader, world = self._cluster.leader, server.world
        if leader is not None:
            world.at(world.now, leader.transfer_leadership, actor=leader.actor)

    def _roll_back(self, fault: Fault, server: Server, copy: OlderCopy) -> None:
        server.roll_back(copy)
        server.start()
        self._context.count(fault.kind)
        lifetime = COPY_LIFETIME * self._pace
        self._context.after(lifetime // 2, self._restart, server)
        self._context.after(lifetime, self._repair, server)

    def _repair(self, server: Server) -> None:
        server.kill()
        self._repairs += 1
        if self._repairs % REPLACEMENT_INTERVAL == 0:
            self._cluster.replace_disk(server)
        else:
            server.undo_rollback()
        server.start()
        self._is_busy = False
