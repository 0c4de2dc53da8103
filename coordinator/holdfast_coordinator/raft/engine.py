"""The Raft engine: one node's replicated log, as its host uses it.

`Engine` reports the log's state and delegates its work to four parts:

    resources    opens and closes files, sockets and the kernel
    scheduler    runs the kernel's rounds on the event loop
    dispatcher   passes network events to the kernel and the host
    admin        executes operator commands

A disk error, an exception from the host or a safety violation stops the engine permanently (`Engine.failed`).
"""

from __future__ import annotations

import asyncio
import logging
import os
import random
from collections import Counter
from dataclasses import dataclass
from types import SimpleNamespace
from typing import TYPE_CHECKING, Final

from holdfast.protocol.cluster.node_report import BacklogStatus, TimingStatus
from holdfast.runtime.boot_clock import boot_seconds
from holdfast_coordinator.raft.admin import AdminCommands
from holdfast_coordinator.raft.core.pysyncobj_adapter import check_library_compatibility
from holdfast_coordinator.raft.engine_config import EngineConfig
from holdfast_coordinator.raft.engine_stats import EngineStats
from holdfast_coordinator.raft.errors import AttachmentsDamaged, EngineFailure
from holdfast_coordinator.raft.membership.configuration import Member
from holdfast_coordinator.raft.ports import SnapshotAge, StorageStatus
from holdfast_coordinator.raft.resources import EngineResources
from holdfast_coordinator.raft.scheduler import RoundScheduler
from holdfast_coordinator.raft.snapshot.scrub import ScrubStats
from holdfast_coordinator.raft.transport.peer_connection import SEND_BUFFER_HIGH_BYTES

if TYPE_CHECKING:
    from collections.abc import Callable, Sequence

    from holdfast_coordinator.raft.core.messages import Message
    from holdfast_coordinator.raft.membership.peers import PeerRegistry
    from holdfast_coordinator.raft.ports import Host, RaftStatus


log = logging.getLogger(__name__)

boot_clock = boot_seconds
"""The engine's default clock: seconds since boot, including time spent in suspend."""

_NOT_STARTED: Final[RaftStatus] = SimpleNamespace(
    term=0,
    last_index=0,
    commit_index=0,
    applied_index=0,
    match_index={},
    members=(),
    members_index=0,
)


class Engine:
    """One node's replicated log on real files and sockets.

    The engine implements `ports.EnginePort`, belongs to one event loop, and cannot be restarted after `stop`. `clock` returns
    seconds and must keep running during suspend (D30).
    """

    failed: asyncio.Future[None]
    """Future, created by `start`, that receives an `EngineFailure` when the engine stops itself."""
    stats: EngineStats
    """Counters for the metrics, available after `start`."""

    def __init__(
        self,
        config: EngineConfig,
        host: Host,
        *,
        clock: Callable[[], float] = boot_clock,
        rng: random.Random | None = None,
        new_nonce: Callable[[int], bytes] = os.urandom,
    ) -> None:
        self.config = config
        self.node = config.node
        self._host = host
        self._clock = clock
        self._new_nonce = new_nonce
        # Election timeouts must differ between nodes, but need not be secret.
        rng = rng if rng is not None else random.Random(os.urandom(16))  # noqa: S311  # nosec B311
        self._resources = EngineResources(config, clock, rng, self._fail)
        self._scheduler = RoundScheduler(self._resources, clock, self._fail)
        self.admin = AdminCommands(self._resources, self._scheduler, self._fail)

    @property
    def boot_number(self) -> int:
        """A number that increases with every start of this node, or 0 before `start`."""
        directory, registry = self._resources.directory, self._resources.registry
        return 0 if directory is None or registry is None else registry.boot_id(directory.boot)

    @property
    def registry(self) -> PeerRegistry:
        """The registry that maps each member to the id of its data directory. It is read-only, and available after `start`."""
        assert self._resources.registry is not None  # noqa: S101 - narrows the type
        return self._resources.registry

    @property
    def is_leader(self) -> bool:
        """Whether this node believes it is the leader; may be stale for one election timeout."""
        kernel = self._scheduler.running_kernel
        return kernel is not None and kernel.is_leader

    @property
    def leader(self) -> str | None:
        """The leader's name, or None if no leader is known."""
        kernel = self._scheduler.running_kernel
        return None if kernel is None else kernel.leader

    @property
    def status(self) -> RaftStatus:
        """The term, the log indexes and the members; zero or empty before `start`."""
        return self._resources.kernel or _NOT_STARTED

    @property
    def leader_commit_index(self) -> int | None:
        """The commit index reported by the current leader, or None if not yet known."""
        kernel = self._scheduler.running_kernel
        return None if kernel is None else kernel.leader_commit_index

    @property
    def has_own_term_commit(self) -> bool:
        """Whether this node is the leader and has committed an entry of its own term."""
        kernel = self._scheduler.running_kernel
        return kernel is not None and kernel.has_own_term_commit

    @property
    def seconds_since_last_round(self) -> float:
        """Seconds since the engine's last round; a healthy engine runs at least one round a second."""
        return self._clock() - self._scheduler.last_round_at

    @property
    def snapshot_index(self) -> int:
        """The last log index that the newest local snapshot covers, or 0 if there is no snapshot."""
        return self._resources.snapshot_index

    @property
    def connected_peers(self) -> frozenset[str]:
        """The peers that have a live, authenticated connection to this node."""
        network = self._resources.network
        return frozenset() if network is None else network.connected_peers

    @property
    def rejection_counts(self) -> Counter[str]:
        """Counts of rejected frames and connections of peers, by reason."""
        stats = self._resources.stats
        return Counter() if stats is None else stats.frames_rejected.copy()

    @property
    def timeout_counts(self) -> Counter[str]:
        """Counts of peer connections that were closed because they made no progress, by reason."""
        stats = self._resources.stats
        return Counter() if stats is None else stats.transport.timed_out.copy()

    @property
    def dropped_message_counts(self) -> Counter[str]:
        """Counts of Raft messages that were ignored, such as those of an older term, by reason."""
        stats = self._resources.stats
        return Counter() if stats is None else stats.kernel.dropped.copy()

    @property
    def storage_status(self) -> StorageStatus:
        """Journal and snapshot statistics; all zero before `start` and after `stop`."""
        resources = self._resources
        journal, kernel, store = resources.journal, resources.kernel, resources.snapshots
        if journal is None or kernel is None or store is None or resources.stats is None:
            return StorageStatus()
        newest, now = store.newest, self._clock()
        scrub = ScrubStats(now) if resources.scrubber is None else resources.scrubber.stats
        return StorageStatus(
            journal_bytes=journal.disk_bytes,
            journal_segments=journal.segment_count,
            log_entries=len(journal),
            snapshot_index=0 if newest is None else newest.index,
            snapshot_bytes=0 if newest is None else newest.length - store.attached_bytes,
            store_bytes=store.attached_bytes,
            directories=self.registry.list_directories(),
            refused_directories=resources.refused_directories,
            snapshots=resources.stats.snapshots.counts_by_outcome(),
            snapshots_sent=kernel.stats.snapshots_sent,
            snapshots_installed=kernel.stats.snapshots_installed,
            is_without_cluster=self.registry.is_without_cluster,
            damage=kernel.damage,
            is_store_removed=kernel.is_store_removed,
            is_waiting_for_copy=kernel.is_waiting_for_copy,
            transfer=kernel.transfer_status,
            repairs=kernel.stats.repairs,
            scrub_age_seconds=now - scrub.finished_at,
            scrub_passes=scrub.passes,
            scrub_damaged_files=scrub.damaged_files,
        )

    @property
    def snapshot_age(self) -> SnapshotAge | None:
        """The age of the last snapshot, or None if this node takes no snapshots now."""
        compactor = self._resources.compactor
        return None if compactor is None else compactor.age

    @property
    def backlog(self) -> BacklogStatus:
        """The memory held by applied entries that no snapshot covers yet; zero if this node takes no snapshots."""
        compactor = self._resources.compactor
        if compactor is None or self._scheduler.running_kernel is None:
            return BacklogStatus()
        return compactor.backlog

    @property
    def timing(self) -> TimingStatus:
        """The timeouts in force, and whether the disk is slow."""
        kernel, (shortest, longest) = self._resources.kernel, self.config.election_ms
        return TimingStatus(shortest, longest, longest) if kernel is None else kernel.timing

    async def start(self) -> None:
        """Open the data directory, listen for peers and connect to them.

        Raises:
            EngineFailure: The configuration, the stored data or the listen address is unusable.
        """
        check_library_compatibility()
        self.config.validate()
        loop = asyncio.get_running_loop()
        self.failed = loop.create_future()
        dispatcher = PeerEventDispatcher(
            self._resources, self._host, self._scheduler.schedule_round, self._fail
        )
        self.stats = await self._resources.recover_and_listen(
            self._host, dispatcher, self._new_nonce, self._scheduler.on_write_ended
        )
        self._scheduler.start(loop, self.stats)

    async def stop(self) -> None:
        """Stop the engine and close its files and sockets, without raising the error in `failed` again."""
        await self._resources.stop_compactor()
        self._scheduler.stop()
        await self._resources.close()

    def set_paused_nodes(self, names: frozenset[str]) -> None:
        """Mark the nodes `names`, which may include this node, as accepting no log entries until their snapshots catch up."""
        if (kernel := self._scheduler.running_kernel) is not None:
            kernel.set_paused_nodes(names)

    def request_round(self) -> None:
        """Schedule a round, because the host may have entries to propose."""
        self._scheduler.schedule_round()

    def confirm_read(self, on_confirmed: Callable[[], None]) -> bool:
        """Call `on_confirmed` once a quorum has confirmed that the host's state is current; return False if that cannot begin."""
        kernel = self._scheduler.running_kernel
        if kernel is None or not kernel.confirm_read(on_confirmed):
            return False
        self._scheduler.schedule_round()
        return True

    def send_to_peer(self, peer: str, payload: bytes) -> bool:
        """Send an application message to a peer, in order on the current connection.

        Returns:
            False if nothing was sent because the peer is disconnected or its send buffer is full.

        Raises:
            ValueError: The payload exceeds `max_entry_bytes`.
        """
        network, size, limit = self._resources.network, len(payload), self.config.max_entry_bytes
        if size > limit:
            raise ValueError(f"a message of {size} bytes is over the limit of {limit} bytes")
        if network is None or peer not in network.connected_peers:
            return False
        if network.unsent_bytes(peer) + size > SEND_BUFFER_HIGH_BYTES:
            return False
        network.send_application_messages(peer, [payload])
        return True

    def update_peer_address(
        self, name: str, address: tuple[str, int], http: str = "", epoch: int = 0
    ) -> None:
        """Update a peer's addresses without changing the membership."""
        if (kernel := self._resources.kernel) is not None:
            kernel.update_member_address(Member(name, address, http), epoch)
            self._scheduler.update_peer_addresses(kernel)

    def refuse_older_peer(self, peer: str, release: str) -> None:
        """Disconnect a peer whose `release` is too old, and refuse it until it has restarted. Nothing more from it is delivered."""
        if (network := self._resources.network) is not None:
            network.refuse_older_peer(peer, release)

    def on_peer_limits(self, peer: str, encoded: bytes) -> None:
        """Handle the initial limits that a peer reports, which a new node adopts; raise `EngineFailure` on a disk error."""
        if (limits := self._resources.limits) is not None:
            limits.on_peer_limits(peer, encoded)

    def set_secrets(self, secret: bytes, secondary: bytes | None) -> None:
        """Replace the cluster secrets, and move the peer connections to `secret`."""
        if (network := self._resources.network) is not None:
            network.set_secrets(secret, secondary)

    def report_damage(self, reason: str) -> None:
        """Suspend the state machine until a peer's snapshot has replaced this node's damaged snapshot.

        Raises:
            AttachmentsDamaged: The engine is still starting, and begins the repair itself.
        """
        if (kernel := self._resources.kernel) is None:
            raise AttachmentsDamaged(reason)
        kernel.report_damage(reason)
        self._scheduler.schedule_round()

    def _fail(self, error: Exception) -> None:
        """Stop the engine permanently, so that it sends and receives no more messages."""
        failure = error if isinstance(error, EngineFailure) else None
        if failure is None:
            failure = EngineFailure(f"node {self.node} stopped itself: {error!r}")
            failure.__cause__ = error
        self._resources.healthy_kernel = None
        if self._resources.compactor is not None:
            self._resources.compactor.abort()  # the state may no longer match the applied index
        if not self.failed.done():
            self.failed.set_exception(failure)
            self.failed.exception()  # logged below; suppresses the asyncio warning
            log.error("engine stopped: %s", failure, exc_info=error)
        if self._resources.network is not None:
            self._resources.network.close_connections()


@dataclass(eq=False, repr=False)
class PeerEventDispatcher:
    """Receiver that forwards peer network events to the kernel and the host until the engine fails."""

    _resources: EngineResources
    _host: Host
    _wake: Callable[[], None]
    _fail: Callable[[Exception], None]

    def on_connected(self, peer: str) -> None:
        """Report a new peer connection to the kernel and the host."""
        if (kernel := self._resources.healthy_kernel) is None:
            return
        try:
            kernel.on_peer_connected(peer)
            self._host.on_peer_connected(peer)
        except Exception as error:  # noqa: BLE001 - any error stops the engine
            self._fail(error)
        self._wake()

    def on_disconnected(self, peer: str) -> None:
        """Report a closed peer connection to the kernel."""
        if (kernel := self._resources.healthy_kernel) is not None:
            kernel.on_peer_disconnected(peer)
            self._wake()

    def on_messages(self, peer: str, messages: Sequence[Message]) -> None:
        """Pass a peer's Raft messages to the kernel, and schedule a round if one is needed."""
        if (kernel := self._resources.healthy_kernel) is None:
            return
        limits = self._resources.limits
        if limits is not None and not limits.has_log and not limits.admit_messages(messages):
            return
        is_round_due = False
        try:
            for message in messages:
                is_round_due |= kernel.receive(peer, message)
        except Exception as error:  # noqa: BLE001 - any error stops the engine
            self._fail(error)
        if is_round_due:
            self._wake()

    def on_payloads(self, peer: str, payloads: Sequence[bytes]) -> None:
        """Pass a peer's application messages to the host."""
        if self._resources.healthy_kernel is None:
            return
        try:
            for payload in payloads:
                self._host.on_message(peer, payload)
        except Exception as error:  # noqa: BLE001 - any error stops the engine
            self._fail(error)

    def on_send_buffer_full(self, peer: str) -> None:
        """Pause replication to a peer whose send buffer is full."""
        if (kernel := self._resources.healthy_kernel) is not None:
            kernel.pause_peer(peer)

    def on_send_buffer_drained(self, peer: str) -> None:
        """Resume replication to a peer whose send buffer has drained."""
        if (kernel := self._resources.healthy_kernel) is not None:
            kernel.resume_peer(peer)
            self._wake()
