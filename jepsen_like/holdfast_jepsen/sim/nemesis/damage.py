"""Faults that damage a node's snapshot or record store, after which the node must repair itself from a peer.

A fault is skipped unless a healthy copy remains: no other node needs a repair, and another voter's log continues from the
snapshot of the damaged node, which cannot send its own.
"""

from __future__ import annotations

import contextlib
from typing import TYPE_CHECKING, Any, Final

from holdfast_coordinator.raft.core.messages import ENTRY_MEMBERS
from holdfast_coordinator.raft.errors import SnapshotFileError
from holdfast_coordinator.raft.snapshot import snapshots
from holdfast_coordinator.record_store.database import StoreDamaged
from holdfast_jepsen.doubles.memory_paths import MemoryPath
from holdfast_jepsen.sim.node.server import DATA_DIR
from holdfast_jepsen.units import MILLISECOND

if TYPE_CHECKING:
    from collections.abc import Callable

    from holdfast_jepsen.nemesis.schedule import Fault
    from holdfast_jepsen.rng import Rng
    from holdfast_jepsen.sim.nemesis.context import Actions, FaultContext
    from holdfast_jepsen.sim.node.server import Server

STORE_READ_ERROR: Final = "store-read-error"
"""The fault in which a read from the record store fails while a log entry is being applied."""
HANDLER_READ_ERROR: Final = "handler-read-error"
"""The fault in which a read from the record store fails between two log entries, as a read for a client's request would."""
REPORTED_DAMAGE: Final = "reported-damage"
"""The fault that reports damage to the Raft engine at an arbitrary moment."""
STORE_FLIP: Final = "store-flip"
"""The fault that flips a bit in the snapshot or the records of a running node."""
STORE_FLIP_AT_REST: Final = "store-flip-at-rest"
"""The fault that flips a bit in the snapshot or the records of a stopped node."""
KINDS: Final = (
    STORE_READ_ERROR,
    HANDLER_READ_ERROR,
    REPORTED_DAMAGE,
    STORE_FLIP,
    STORE_FLIP_AT_REST,
)

LEADER_SHARE: Final = 0.4
"""The share of the faults that are aimed at the leader. The others hit any node."""
POLL_INTERVAL: Final = 50 * MILLISECOND
HAND_OVER_TIME: Final = 1_500 * MILLISECOND


class DamageFaults:
    """Damages the snapshots and record stores of nodes, and checks that a damaged node serves no client until it is repaired."""

    def __init__(self, context: FaultContext) -> None:
        self._context = context
        self._cluster = context.cluster
        self._world = context.cluster.world
        self._leading_since: dict[str, int] = {}
        self.may_forget_members: set[str] = set()
        """The nodes whose second copy of the membership was damaged too."""
        self.actions: Actions = {
            STORE_READ_ERROR: self._fail_read_in_entry,
            HANDLER_READ_ERROR: lambda f, r: self._call_in_node(self._fail_read_now, f, r),
            REPORTED_DAMAGE: lambda f, r: self._call_in_node(self._report_damage, f, r),
            STORE_FLIP: self._flip,
            STORE_FLIP_AT_REST: self._flip,
        }

    def _choose_node(self, rng: Rng) -> Server:
        leader = self._cluster.leader
        return leader if leader and rng.chance(LEADER_SHARE) else self._context.any_server(rng)

    def _count_copies(self, server: Server) -> int:
        """Return the number of running voters from which `server` could be repaired, or 0 if it must not be damaged now."""
        cluster, engine = self._cluster, server.engine
        if engine is None or engine.failure or cluster.is_healed:
            return 0
        if server not in cluster.servers or any(each.needs_repair for each in cluster.servers):
            return 0
        # A snapshot in progress may still trim the log up to the applied index.
        return sum(
            each is not server
            and each.name in cluster.invariants.configurations.voters
            and each.engine is not None
            and each.engine.journal is not None
            and each.engine.journal.durable_index >= engine.applied_index
            for each in cluster.servers
        )

    # Damage that is found at once.

    def _fail_read_in_entry(self, fault: Fault, rng: Rng) -> None:
        server = self._choose_node(rng)

        def fail(name: str) -> None:
            if server.host is not None and server.host.is_applying and self._count_copies(server):
                self._raise_read_error(server, fault, name)

        server.disk.before_read = fail

    def _call_in_node(
        self, action: Callable[[Server, Fault], None], fault: Fault, rng: Rng
    ) -> None:
        server = self._choose_node(rng)

        def call() -> None:
            if self._count_copies(server):
                action(server, fault)

        if server.actor is not None:
            self._world.at(self._world.now, call, actor=server.actor)

    def _fail_read_now(self, server: Server, fault: Fault) -> None:
        node = server.node
        if node is None or not node.is_table_readable:
            return
        if (store := node.machine.state.records.store) is not None:
            server.disk.before_read = lambda name: self._raise_read_error(server, fault, name)
            with contextlib.suppress(StoreDamaged):  # the request fails
                store.scan("", 1)
            server.disk.before_read = None

    def _report_damage(self, server: Server, fault: Fault) -> None:
        assert server.node is not None
        self._expect_repair_at_once(server, fault)
        server.node.engine.report_damage("an injected fault")

    def _raise_read_error(self, server: Server, fault: Fault, database: str) -> None:
        server.disk.before_read = None
        self._expect_repair_at_once(server, fault)
        raise OSError(f"IO error: while reading {database}")

    def _expect_repair_at_once(self, server: Server, fault: Fault) -> None:
        engine = server.engine

        def check() -> None:
            if server.engine is engine and not server.is_in_repair:
                self._cluster.invariants.report_violation(
                    f"{server.name} goes on after a failed read of its store"
                )

        self._context.count(fault.kind)
        self.mark_damaged(server, fault.kind)
        self._world.after(0, check)

    # Damage that the node has to find.

    def _flip(self, fault: Fault, rng: Rng) -> bool:
        """Flip a bit in a node's newest snapshot or in its records. The history is not damaged, because it cannot be repaired."""
        server = self._choose_node(rng)
        copies = self._count_copies(server)
        store = None if server.engine is None else server.engine.store
        if not copies or store is None or store.newest is None:
            return False
        path: Any = store.path(store.newest.index)
        files = [
            store.attachments_path(path.name) / each.path
            for each in store.manifest
            if each.size and not each.path.startswith("history/")
        ]
        if files and rng.chance(0.6):
            path = rng.choice(files)
        if fault.kind == STORE_FLIP_AT_REST:
            server.kill()
            self._context.after_fault(fault, server.start)
        directory = path.parent.resolve_directory()
        data = bytearray(server.disk.file_contents(directory, path.name))
        data[rng.below(len(data))] ^= 1 << rng.below(8)
        server.disk.corrupt_file(directory, path.name, bytes(data))
        self.mark_damaged(server, str(path))
        return True

    # The time until the repair.

    def mark_damaged(self, server: Server, what: str) -> None:
        """Count a node as damaged until it runs on intact files, and check that it serves nobody while it is in repair."""
        self._world.note(f"{server.name} is damaged: {what}")
        server.has_store_damage = True
        self._world.after(POLL_INTERVAL * self._world.pace, self._watch, server)

    def _watch(self, server: Server) -> None:
        node = server.node
        if node is not None and server.is_in_repair and (node.is_table_readable or node.is_ready):
            self._cluster.invariants.report_violation(f"{server.name} serves from a damaged store")
        self._check_membership(server)
        self._check_hand_over(server)
        if node is not None and not server.is_in_repair and _has_intact_files(server):
            server.has_store_damage = False
            server.disturbed_at = max(server.disturbed_at, self._world.now)
        else:
            self._world.after(POLL_INTERVAL * self._world.pace, self._watch, server)

    def _check_hand_over(self, server: Server) -> None:
        """Check that a damaged leader does not keep its role for long while all its peers are healthy and connected."""
        cluster, engine, now = self._cluster, server.engine, self._world.now
        if engine is None or not (engine.is_leader and server.is_in_repair):
            self._leading_since.pop(server.name, None)
            return
        since = now - HAND_OVER_TIME * self._world.pace
        if (
            self._leading_since.setdefault(server.name, now) < since
            and all(
                each.is_healthy_since(since)
                and cluster.network.is_healthy_since(server.name, each.name, since)
                for each in cluster.servers
                if each is not server
            )
            and server.disturbed_at <= since
        ):
            cluster.invariants.report_violation(f"{server.name} is damaged, and does not hand over")

    def _check_membership(self, server: Server) -> None:
        """Check that a node has the latest membership of its log during and after a repair."""
        engine, invariants = server.engine, self._cluster.invariants
        if engine is None or engine.kernel is None or not engine.journal or engine.failure:
            return
        damage, found = engine.kernel._replica.damage, engine.kernel.latest_membership.index
        indexes = [index for command, index, _ in engine.journal[:] if command[:1] == ENTRY_MEMBERS]
        first = engine.journal[0][1]
        indexes += [
            each.index for each in invariants.configurations.committed if each.index <= first
        ]
        if damage is not None and not damage.knows_members:
            if server.name not in self.may_forget_members:
                invariants.report_violation(f"{server.name} has forgotten the members")
        elif found != max(indexes, default=0):
            invariants.report_violation(
                f"{server.name} has the members of entry {found}, but its log has {sorted(indexes)}"
            )


def is_snapshot_file_damaged(store: snapshots.SnapshotStore) -> bool:
    """Return whether the current snapshot's main file is damaged. RocksDB files are not checked."""
    try:
        if store.newest is not None:
            store.load(store.newest.index, checks_attachments=False)
    except SnapshotFileError:
        return True
    return False


def _has_intact_files(server: Server) -> bool:
    """Return whether every snapshot on the node's disk, with its record store, matches its checksums."""
    root: Any = MemoryPath(server.disk, DATA_DIR)
    try:
        if (store := server.engine and server.engine.store) and is_snapshot_file_damaged(store):
            return False
        for path in root.iterdir():
            if snapshots.parse_snapshot_index(path.name):
                snapshots.read_verified_snapshot(path)
    except SnapshotFileError, OSError:
        return False
    return True
