"""A simulated Raft engine that runs the product's Raft core and log in virtual time, and exchanges messages as objects.

Its main loop mirrors the product's. Each pass (a round) starts once the Raft core (the kernel) has all received messages: it
ticks, sends messages, and starts the log's next write. The loop then waits for a message, a `request_round`, the end of the write
or the kernel's next deadline. A write takes virtual time.

The engine implements `raft.ports.EnginePort`, so the product's node runs on it unchanged.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable
from typing import TYPE_CHECKING, Any, ClassVar, cast

import msgspec

from holdfast.protocol.cluster.node_report import BacklogStatus, TimingStatus
from holdfast_coordinator.node import compaction
from holdfast_coordinator.raft.core.kernel import Kernel, KernelConfig
from holdfast_coordinator.raft.errors import AttachmentsDamaged, EngineFailure
from holdfast_coordinator.raft.membership.configuration import Member
from holdfast_coordinator.raft.membership.peers import PeerRegistry
from holdfast_coordinator.raft.ports import SnapshotAge, StorageStatus
from holdfast_coordinator.raft.snapshot.compaction import Compactor
from holdfast_coordinator.raft.snapshot.compactor import write_capture
from holdfast_coordinator.raft.snapshot.job import Capture
from holdfast_coordinator.raft.snapshot.scrub import Scrubber
from holdfast_coordinator.raft.snapshot.snapshots import SnapshotInfo, SnapshotStore
from holdfast_coordinator.raft.storage.datadir import DataDirectory
from holdfast_coordinator.record_store.database import StoreDamaged
from holdfast_jepsen.sim.net.addresses import url_of
from holdfast_jepsen.sim.net.messages import Network
from holdfast_jepsen.sim.node.observed_journal import ObservedJournal
from holdfast_jepsen.sim.node.server import DATA_DIR as DATA_DIR
from holdfast_jepsen.sim.node.simulated_writer import SimulatedWriter
from holdfast_jepsen.sim.node.stores import read_whole_state
from holdfast_jepsen.sim.world import Actor, cancel
from holdfast_jepsen.units import SECOND

if TYPE_CHECKING:
    from collections.abc import Sequence

    from holdfast_coordinator.raft.core.messages import Message
    from holdfast_coordinator.raft.ports import Host
    from holdfast_coordinator.raft.snapshot.job import SnapshotJob
    from holdfast_jepsen.sim.node.server import Server
    from holdfast_jepsen.sim.world import Entry

SEGMENT_BYTES = 32 * 1024
"""The size of a journal segment, small enough that a run fills several."""
RESERVE_BYTES = 4 * 1024
HOUSEKEEPING_SECONDS = 1.0
BACKUP_TRIES = 3
NEVER = 1 << 62
TIMER_SLACK_NS = 2_000
"""The delay of a timer after its deadline, because pysyncobj compares times with a strict "greater than"."""


def member_of(name: str) -> Member:
    """Return the member entry, with its addresses, that cluster.yml would give a node."""
    return Member(name, (name, 1), url_of(name))


class InlineCompactor(Compactor):
    """A compactor that builds snapshots in the simulator's own process, instead of a subprocess."""

    def __init__(self, *arguments: Any, store: Any, **options: Any) -> None:
        super().__init__(*arguments, store=store, **options)
        commit = store.commit_temporary

        def commit_if_durable(name: str, *rest: Any) -> None:
            if (job := self._job) and job.output == name:
                assert job.index <= self._journal.durable_index, "a snapshot has overtaken the log"
            commit(name, *rest)

        store.commit_temporary = commit_if_durable

    def _start_subprocess(self, job: SnapshotJob) -> Callable[[], SnapshotInfo]:
        capture = msgspec.msgpack.decode(msgspec.msgpack.encode(self._capture(job)), type=Capture)
        return lambda: write_capture(self._directory.files, job, capture, compaction.write_update)


class MessageEngine:
    """A simulated Raft engine that exchanges message objects instead of bytes. Each restart of `server` creates a new one."""

    process_class: ClassVar[type[Actor]] = Actor
    network_class: ClassVar[type[Network]] = Network

    def __init__(self, server: Server, host: Host) -> None:
        self.server = server
        self.status = self
        self._boot_count = 0
        self.kernel: Kernel | None = None
        self.journal: ObservedJournal | None = None
        self.store: SnapshotStore | None = None
        self.failure: EngineFailure | None = None
        self.peer_registry: PeerRegistry | None = None
        self.epochs: dict[str, int] = {}
        self._host = host
        self._compactor: Compactor | None = None
        self._scrubber: Scrubber | None = None
        self._is_scheduled = False
        self._timer: Entry | None = None
        self._due = NEVER
        """The true time of the next round in nanoseconds, unless an event requests one earlier."""
        self._housekeeping_at = 0.0

    # The `EnginePort` protocol.

    @property
    def boot_number(self) -> int:
        """Return the node's start counter, which distinguishes its current process from its earlier ones."""
        return 0 if self.peer_registry is None else self.peer_registry.boot_id(self._boot_count)

    @property
    def is_leader(self) -> bool:
        """Return whether this node is running and considers itself the leader."""
        return self.kernel is not None and self.failure is None and self.kernel.is_leader

    @property
    def term(self) -> int:
        """Return the node's current Raft term."""
        return 0 if self.kernel is None else self.kernel.term

    @property
    def last_index(self) -> int:
        """Return the index of the last log entry."""
        return 0 if self.kernel is None else self.kernel.last_index

    @property
    def commit_index(self) -> int:
        """Return the node's commit index."""
        return 0 if self.kernel is None else self.kernel.commit_index

    @property
    def applied_index(self) -> int:
        """Return the index of the last applied log entry."""
        return 0 if self.kernel is None else self.kernel.applied_index

    @property
    def leader_commit_index(self) -> int | None:
        """Return the leader's commit index as this node knows it, or None."""
        if self.kernel is None or self.failure is not None:
            return None
        return self.kernel.leader_commit_index

    @property
    def match_index(self) -> dict[str, int]:
        """Return the highest log index that each peer has acknowledged."""
        return {} if self.kernel is None else self.kernel.match_index

    @property
    def members(self) -> tuple[Member, ...]:
        """Return the members of the cluster."""
        return () if self.kernel is None else self.kernel.members

    @property
    def members_index(self) -> int:
        """Return the log index of the latest membership entry."""
        return 0 if self.kernel is None else self.kernel.members_index

    @property
    def connected_peers(self) -> frozenset[str]:
        """Return the names of the peers with an open connection."""
        return frozenset(self.epochs)

    @property
    def rejection_counts(self) -> Counter[str]:
        """Return the number of Raft messages that this node has dropped, by reason."""
        return Counter() if self.kernel is None else self.kernel.stats.dropped

    @property
    def storage_status(self) -> StorageStatus:
        """Return an empty storage status, because this engine collects no storage statistics."""
        return StorageStatus()

    @property
    def snapshot_age(self) -> SnapshotAge | None:
        """The age of the last snapshot, or None if this node takes no snapshots now."""
        return None if self._compactor is None else self._compactor.age

    @property
    def backlog(self) -> BacklogStatus:
        """Return the memory that snapshots have yet to free."""
        return BacklogStatus() if self._compactor is None else self._compactor.backlog

    def set_paused_nodes(self, names: frozenset[str]) -> None:
        """Tell the kernel which nodes accept no entries."""
        if self.kernel is not None and self.failure is None:
            self.kernel.set_paused_nodes(names)

    @property
    def compactor(self) -> Compactor | None:
        """Return the compactor, or None if the node takes no snapshots."""
        return self._compactor

    @property
    def timing(self) -> TimingStatus:
        """Return the timing status that the Raft core reports, or a default one if the engine has not started."""
        return TimingStatus() if self.kernel is None else self.kernel.timing

    async def start(self) -> None:
        """Open the data directory, the Raft log and the snapshots, and start running Raft.

        Raises:
            EngineFailure: The files on the disk cannot be used.
        """
        server = self.server
        directory = DataDirectory.open(
            DATA_DIR,
            cluster="simulated",
            node=server.name,
            disk=server.file_system,
            new_id=server.new_id,
        )
        self._boot_count = directory.boot
        self.peer_registry = PeerRegistry.open(
            directory.files,
            node=server.name,
            directory=directory.id,
            members=(server.name, *server.peers),
            bootstrap=not server.is_newcomer,
        )
        settings = server.settings
        self.journal = ObservedJournal(
            directory,
            server=server,
            writer=SimulatedWriter(self.request_round, server=server),
            segment_bytes=SEGMENT_BYTES,
            reserve_bytes=RESERVE_BYTES,
            clock=server.clock_seconds,
        )
        self.store = SnapshotStore(directory.files, cluster="simulated", life=directory.boot)
        self.kernel = settings.kernel_class(
            KernelConfig(
                node=server.name,
                peers=server.peers,
                heartbeat_s=settings.heartbeat_s,
                election_s=settings.election_s,
                max_uncommitted_entries=settings.uncommitted_max,
                places=tuple(map(member_of, (server.name, *server.peers))),
            ),
            self.journal,
            self._host,
            clock=server.clock_seconds,
            rng=cast("Any", server.rng),  # the kernel draws `random()` and nothing else
            snapshots=self.store,
            registry=self.peer_registry,
        )
        if settings.compact_after:
            self._compactor = InlineCompactor(
                settings.compaction,
                directory=directory,
                store=self.store,
                kernel=self.kernel,
                journal=self.journal,
                clock=server.clock_seconds,
                fail=self.fail,
            )
        if settings.store is not None:
            self._scrubber = Scrubber(
                self.store,
                self.kernel,
                settings.scrub_seconds,
                clock=server.clock_seconds,
                fail=self.fail,
            )
        self.request_round()

    async def stop(self) -> None:
        """Do nothing, because simulated processes are killed and never shut down."""

    def request_round(self) -> None:
        """Schedule one pass of the engine's main loop (tick, sync the log, send messages), unless one is already scheduled."""
        if not self._is_scheduled and self.server.actor is not None:
            self._is_scheduled = True
            self.server.world.at(self.server.world.now, self._run_round, actor=self.server.actor)

    def send_to_peer(self, peer: str, payload: bytes) -> bool:
        """Send an application payload to a peer, and return False if it is not connected."""
        if peer not in self.epochs:
            return False
        return self._transmit(peer, "application", payload)

    def on_peer_limits(self, peer: str, encoded: bytes | None) -> None:
        """Ignore a peer's initial limits, because all nodes have the same."""

    def report_damage(self, reason: str) -> None:
        """Start the repair of this node's damaged files, or raise `AttachmentsDamaged` if the Raft core is still starting."""
        if self.kernel is None:
            raise AttachmentsDamaged(reason)
        self.kernel.report_damage(reason)
        self.request_round()

    def transfer_leadership(self) -> None:
        """Transfer leadership to another node, if this node is the leader."""
        if self.kernel is not None:
            self.kernel.transfer_leadership()

    def admit(self, name: str, directory: str) -> None:
        """Propose to admit node `name` with its new data directory, as an operator does after a disk replacement."""
        if self.kernel is not None:
            self.server.try_call(self.kernel.propose_directory_admission, name, directory)
            self.request_round()

    def begin_snapshot(self) -> None:
        """Start a snapshot of the applied state and compact the log, if compaction is enabled."""
        actor = self.server.actor
        if self._compactor is not None and self.failure is None and actor is not None:
            actor.create_task(self._compactor.take_snapshot_now())

    async def backup(self, wanted: int) -> tuple[int, bytes] | None:
        """Return the last index and the payload of a snapshot that covers log index `wanted`, or None if none can be taken.

        Like the product's engine, this takes a new snapshot only if the newest one ends before `wanted`.
        """
        store, compactor = self.store, self.compactor
        if store is None or compactor is None or self.server.needs_repair:
            return None
        for _ in range(BACKUP_TRIES):
            if store.newest is not None and store.newest.index >= wanted:
                break
            await compactor.take_snapshot_now()
        newest = store.newest
        if newest is None or newest.index < wanted or self.server.needs_repair:
            return None  # Applied entries are not durable yet. The product's driver refuses too.
        return newest.index, read_whole_state(
            store.open_reader(newest), self.server.settings.limits
        )

    # Network events.

    def on_connected(self, peer: str, epoch: int) -> None:
        """Use the new connection with serial number `epoch` for this peer, unless a newer one exists."""
        if self.kernel is None or self.failure is not None or epoch < self.epochs.get(peer, 0):
            return
        self.epochs[peer] = epoch
        self._call_or_fail(self.kernel.on_peer_connected, peer)
        self._call_or_fail(self._host.on_peer_connected, peer)
        self.request_round()

    def on_disconnected(self, peer: str, epoch: int) -> None:
        """Mark a peer as disconnected, if `epoch` is the serial number of its current connection."""
        if self.kernel is not None and self.epochs.get(peer) == epoch:
            del self.epochs[peer]
            self._call_or_fail(self.kernel.on_peer_disconnected, peer)
            self.request_round()

    def on_delivery(self, peer: str, epoch: int, kind: str, content: Any) -> None:
        """Pass a peer's Raft messages to the Raft core, or its application payload to the node.

        The delivery is dropped if `epoch` is not the serial number of the peer's current connection.
        """
        if self.kernel is None or self.failure is not None or self.epochs.get(peer) != epoch:
            return
        if kind == "application":
            self._call_or_fail(self._host.on_message, peer, content)
            return
        needs_tick = False
        try:
            for message in content:
                needs_tick |= self.kernel.receive(peer, message)
        except (EngineFailure, OSError, StoreDamaged) as error:
            self.fail(error)
            return
        self.server.invariants.after_event(self.server)
        if needs_tick:
            self.request_round()

    # Rounds.

    def _call_or_fail(self, call: Any, *args: Any) -> None:
        try:
            call(*args)
        except (EngineFailure, OSError) as error:
            self.fail(error)

    def _run_round(self) -> None:
        self._is_scheduled = False
        kernel = self.kernel
        if kernel is None or self.failure is not None:
            return
        try:
            kernel.tick()
            kernel.sync_and_send(self._deliver)
        except (EngineFailure, OSError, StoreDamaged) as error:
            self.fail(error)
            return
        self._end_round(kernel)

    def _end_round(self, kernel: Kernel) -> None:
        if self.failure is not None:
            return
        if kernel.to_disconnect:
            self._disconnect_replaced_peers()
        server = self.server
        if (now := server.clock_seconds()) >= self._housekeeping_at:
            self._run_housekeeping(now)
        server.invariants.after_event(server)
        self._schedule_next_round(kernel.next_deadline())

    def _deliver(self, peer: str, messages: Sequence[Message]) -> None:
        server = self.server
        if peer in self.epochs:
            server.pass_crash_point("before send")
            server.invariants.on_send(server, peer, messages)
            self._transmit(peer, "raft", list(messages))
            server.pass_crash_point("after send")

    def _transmit(self, peer: str, kind: str, content: Any) -> bool:
        server = self.server
        return server.network.send(server.name, peer, kind, content, after=server.blocked_ns)

    def _disconnect_replaced_peers(self) -> None:
        assert self.kernel is not None
        for peer in sorted(self.kernel.to_disconnect):
            self.server.network.reset(self.server.name, peer)
        self.kernel.to_disconnect.clear()

    def _run_housekeeping(self, now: float) -> None:
        if self.journal is not None:
            self._housekeeping_at = now + HOUSEKEEPING_SECONDS * self.server.world.pace
            self._call_or_fail(self.journal.onOneSecondTimer)
            if self._compactor is not None:
                self._compactor.start_if_due()
            if self._scrubber is not None:
                self._scrubber.start_if_due()

    def _schedule_next_round(self, deadline: float | None) -> None:
        if deadline is None:
            self._due = NEVER
            return
        server, world = self.server, self.server.world
        delay = int((deadline - server.clock_seconds()) * SECOND / server.rate)
        self._due = world.now + server.blocked_ns + max(delay, 0) + TIMER_SLACK_NS
        timer = self._timer
        # Most rounds postpone the deadline, so an early timer rearms itself instead of being cancelled.
        if timer is not None and timer[0] > self._due:
            cancel(timer)
            timer = None
        if timer is None:
            self._timer = world.at(self._due, self._on_timer, actor=server.actor)

    def _on_timer(self) -> None:
        world = self.server.world
        self._timer = None
        if world.now >= self._due:
            self.request_round()
        elif self._due < NEVER:
            self._timer = world.at(self._due, self._on_timer, actor=self.server.actor)

    def fail(self, error: Exception) -> None:
        """Stop the engine because of `error`. If this is its first failure, report it to the simulated machine."""
        if self.failure is None:
            failure = error if isinstance(error, EngineFailure) else EngineFailure(repr(error))
            self.failure = failure
            if self._compactor is not None:
                self._compactor.abort()
            self.server.on_failure(failure)
