"""A workload of linearizable reads at random nodes: a key's holders, a key's events, and backups.

Each read takes the real path: a read barrier, then the node's lock table. It must reflect everything that was committed before it
began. A read of a key's holders is recorded in the history, and checked with the clients' operations. A read that fails, or whose
node dies, is ignored.

Nodes that consider themselves leader are read more often, especially just after another node is elected, because a deposed leader
is the most likely source of a stale read.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from msgspec.structs import asdict

from holdfast.protocol import views
from holdfast.protocol.problems import Problem
from holdfast.table.invariants import check_invariants
from holdfast.table.machine import Machine
from holdfast_coordinator.raft.membership.configuration import split_snapshot_payload
from holdfast_jepsen.history.history import Operation
from holdfast_jepsen.sim.client import SimClient
from holdfast_jepsen.units import MILLISECOND
from holdfast_jepsen.workload.recorder import describe_holder

if TYPE_CHECKING:
    from holdfast_jepsen.rng import Rng
    from holdfast_jepsen.sim.node.server import Server
    from holdfast_jepsen.sim.nodes import Nodes

PAUSE_MS: Final = (100, 700)
BACKUP_SHARE: Final = 0.05
"""The probability that a read is a backup, in runs that take snapshots."""
HISTORY_READ_SHARE: Final = 0.3
HOLDERS_MAX: Final = 1_000
"""The limit on the holders that a read returns for one key. No run reaches it."""
LEADER_READ_SHARE: Final = 0.5
"""The share of the reads that are directed to a node that considers itself leader."""
AFTER_ELECTION_MS: Final = (10, 30, 100, 300)
"""The delays after an election at which the deposed leader is read. The new leader commits its first entries in this time."""


class Reader:
    """Periodically performs a linearizable read at a random node, and checks that it is not stale."""

    def __init__(self, name: str, cluster: Nodes, rng: Rng) -> None:
        self.name = name
        self._cluster = cluster
        self._rng = rng

    def start(self) -> None:
        """Schedule the next read after a random pause. Each read schedules another."""
        pause = self._rng.between(*PAUSE_MS) * MILLISECOND * self._cluster.world.pace
        self._cluster.world.after(pause, self._read_random_node)

    def _read_random_node(self) -> None:
        rng, servers = self._rng, self._cluster.servers
        leaders = [each for each in servers if each.engine is not None and each.engine.is_leader]
        self._schedule_read(
            rng.choice(leaders if leaders and rng.chance(LEADER_READ_SHARE) else servers)
        )
        self.start()

    def on_elected(self, leader: Server) -> None:
        """Schedule reads at every other node that still considers itself leader.

        A paused node handles such a read when it resumes, before it learns of the new term.
        """
        world = self._cluster.world
        for other in self._cluster.servers:
            if other is not leader and other.engine is not None and other.engine.is_leader:
                for delay in AFTER_ELECTION_MS:
                    world.after(delay * MILLISECOND * world.pace, self._schedule_read, other)

    def _schedule_read(self, server: Server) -> None:
        rng = self._rng
        if server.actor is not None and server.http_adapter is not None:
            what = "holders"
            if rng.chance(HISTORY_READ_SHARE):
                what = "history"
            elif server.settings.compact_after and rng.chance(BACKUP_SHARE):
                what = "backup"
            key = rng.choice(self._cluster.mix.keys)
            self._cluster.world.after(0, self._begin, server, what, key, actor=server.actor)

    def _begin(self, server: Server, what: str, key: str) -> None:
        if server.actor is not None and server.engine is not None and not server.engine.failure:
            task = server.actor.create_task(self._read_after_barrier(server, what, key))
            task.add_done_callback(SimClient.raise_task_error)

    async def _read_after_barrier(self, server: Server, what: str, key: str) -> None:
        watch, node, front = self._cluster.invariants, server.node, server.http_adapter
        assert node is not None
        assert front is not None
        committed, called = watch.highest_committed, self._cluster.world.now
        watched_revision = max(self._cluster.watch_events, default=0)
        try:
            machine = await front.read_barrier()
        except Problem:
            return
        if node.engine.status.applied_index < committed:
            watch.report_violation(
                f"{server.name} answers a read with entry {node.engine.status.applied_index}, and {committed} was committed before"
            )
        if what == "holders":
            self._read_holders(server, machine, key, called)
        elif what == "history":
            self._read_history(server, machine, key, watched_revision)
        else:
            await self._back_up(server)

    def _read_holders(self, server: Server, machine: Machine, key: str, called: int) -> None:
        """Read the holders of a key, and record the read in the history."""
        assert server.node is not None
        state = views.build_lock_state_view(machine.lock(key), server.node.session_ref, HOLDERS_MAX)
        holders = tuple(
            describe_holder(asdict(each), server.node.session_ref) for each in state.holders
        )
        now = self._cluster.world.now + server.blocked_ns
        self._cluster.history.operations.append(
            Operation(self.name, "read", (key,), "", called, now, "ok", holders=holders)
        )

    def _read_history(self, server: Server, machine: Machine, key: str, watched: int) -> None:
        """Check that a key's events include all that watchers received up to revision `watched`, unless no longer retained."""
        event_log, events = machine.event_log, self._cluster.watch_events
        found = {each.revision: each for each in event_log.events_of_key(key, 0)}
        wrong = [
            revision
            for revision, record in events.items()
            if event_log.first_revision <= revision <= watched
            and key in record.keys
            and found.get(revision) != record
        ]
        if wrong:
            self._cluster.invariants.report_violation(
                f"{server.name} leaves {min(wrong)} out of the history of {key}, or tells another"
            )

    async def _back_up(self, server: Server) -> None:
        """Take a backup, and check that it can be restored and contains every entry that the node had applied."""
        engine = server.engine
        assert engine is not None
        wanted = engine.applied_index
        found = await engine.backup()
        if found is None:
            return
        index, payload = found
        check_invariants(
            Machine.restore(split_snapshot_payload(payload)[1], server.settings.limits)
        )
        if index < wanted:
            self._cluster.invariants.report_violation(
                f"a backup of {server.name} ends with entry {index}, and {wanted} was applied"
            )
