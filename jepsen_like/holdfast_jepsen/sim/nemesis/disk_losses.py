"""Faults that lose what a disk has stored: the disk is wiped, corrupted at rest, or rolled back.

At most one disk in a run is wiped or corrupted, because losing a second could destroy committed entries. Instead, a run may roll
back one disk at a time: a node restarts on an older copy of its own disk, as after the restore of a virtual machine's snapshot.
The copy must be refused (`ObservedRollbackDetector`). An operator then gives the node an empty disk, or puts its newest disk back,
which must be accepted again.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from holdfast_jepsen.nemesis.schedule import ROLLBACK
from holdfast_jepsen.sim.nemesis.scripts import Script, ScriptRunner
from holdfast_jepsen.sim.node import disk_faults
from holdfast_jepsen.sim.node.server import OlderCopy
from holdfast_jepsen.sim.node.stream_engine import StreamEngine
from holdfast_jepsen.units import MILLISECOND, SECOND

if TYPE_CHECKING:
    from holdfast_jepsen.nemesis.schedule import Fault
    from holdfast_jepsen.rng import Rng
    from holdfast_jepsen.sim.nemesis.context import Actions, FaultContext
    from holdfast_jepsen.sim.node.server import Server

COPY_AGES_MS: Final = (40, 150, 400, 700)
"""The times between the copy and the rollback."""
MISSING_FROM_COPY: Final = ("a term", "only entries", "a run")
COPY_LIFETIME: Final = 900 * MILLISECOND
"""How long a node runs on the copy. Its peers dial it several times, and it restarts once in between."""
REPLACEMENT_INTERVAL: Final = 4
"""One in this many rollbacks ends with the node getting an empty disk."""


class DiskLosses:
    """Wipes, corrupts and rolls back the disks of nodes, as far as no committed entry can be lost."""

    def __init__(self, context: FaultContext) -> None:
        self._context = context
        self._cluster = context.cluster
        self._world = context.cluster.world
        self._has_lost_disk = False
        """Whether a disk was wiped or corrupted, or a rollback is in progress."""
        self._rollbacks = 0
        self.actions: Actions = {
            "wipe": self._wipe,
            "bit-flip": lambda f, r: self._corrupt_files(f, r, truncate=False),
            "truncate": lambda f, r: self._corrupt_files(f, r, truncate=True),
            ROLLBACK: lambda _, r: ScriptRunner(context).submit(self._roll_back(r)),  # never queued
        }

    def _choose_node_to_damage(self, rng: Rng) -> Server | None:
        """Choose the one node of the run whose disk is wiped or corrupted.

        Return None if one was already chosen, a node is down or needs a repair, or some node does not yet know every voter's data
        directory.
        """
        servers = self._cluster.servers
        if self._has_lost_disk or self._rollbacks:
            return None
        if any(each.needs_repair or not each.is_bootstrapped for each in servers):
            return None
        self._has_lost_disk = True
        return rng.choice(servers)

    def _wipe(self, fault: Fault, rng: Rng) -> bool:
        """Kill a node and restart it with an empty disk. The simulated operator then readmits the node to the cluster."""
        server = self._choose_node_to_damage(rng)
        if server is None:
            return False
        server.kill()
        self._cluster.replace_disk(server)
        self._context.after_fault(fault, server.start)
        return True

    def _corrupt_files(self, fault: Fault, rng: Rng, *, truncate: bool) -> bool:
        """Kill a node, corrupt or truncate its files, and restart it. If it refuses to start, replace its disk."""
        server = self._choose_node_to_damage(rng)
        if server is None:
            return False
        server.kill()
        what = disk_faults.corrupt_random_file(server.disk, rng, truncate=truncate)
        server.is_damaged = True
        self._world.note(f"{server.name} {fault.kind} {what}")
        self._context.after_fault(fault, server.start)
        self._context.after(
            fault.duration + SECOND * self._world.pace, self._cluster.replace_if_refused, server
        )
        return bool(what)

    def _roll_back(self, rng: Rng) -> Script:
        """Copy a random node's disk, and later restart the node on that outdated copy. The fault is counted at that restart."""
        cluster = self._cluster
        if self._has_lost_disk or len(cluster.servers) < 3:
            return
        server = rng.choice(cluster.servers)
        registry = server.engine and server.engine.peer_registry
        if not isinstance(server.engine, StreamEngine) or not registry or not self._may_all_vote():
            return
        self._has_lost_disk = True
        disk = server.disk.copy_after_process_kill()
        copy = OlderCopy(disk, registry.directory, server.run_number)
        missing = MISSING_FROM_COPY[self._rollbacks % len(MISSING_FROM_COPY)]
        self._rollbacks += 1
        if missing == "a term":
            self._context.request_transfer(cluster.leader)
        elif missing == "a run":
            _restart(server)
        yield rng.choice(COPY_AGES_MS) * MILLISECOND
        server.roll_back(copy)
        server.start()
        self._context.count(ROLLBACK)
        yield COPY_LIFETIME // 2
        _restart(server)
        yield COPY_LIFETIME // 2
        server.kill()
        if self._rollbacks % REPLACEMENT_INTERVAL == REPLACEMENT_INTERVAL // 2:
            cluster.replace_disk(server)
        else:
            server.undo_rollback()
        server.start()
        self._has_lost_disk = False

    def _may_all_vote(self) -> bool:
        """Return whether every node is running and may vote, so that the others are a quorum without any one of them."""
        return all(
            each.engine is not None
            and each.engine.peer_registry is not None
            and each.is_bootstrapped
            and each.engine.peer_registry.may_vote(each.engine.term + 1)
            for each in self._cluster.servers
        )


def _restart(server: Server) -> None:
    if server.actor is not None:
        server.kill()
        server.start()
