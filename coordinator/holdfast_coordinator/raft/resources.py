"""Opening and closing of one node's data directory, journal, snapshots, kernel and peer network."""

from __future__ import annotations

import contextlib
import logging
import random
from dataclasses import dataclass
from typing import TYPE_CHECKING

from holdfast_coordinator.config.certificates import CertificateError, PeerCertificates
from holdfast_coordinator.config.listening import explain_listen_error
from holdfast_coordinator.raft.core.kernel import Kernel, KernelConfig
from holdfast_coordinator.raft.core.messages import ENTRY_APPLICATION
from holdfast_coordinator.raft.engine_config import EngineConfig
from holdfast_coordinator.raft.engine_stats import EngineStats
from holdfast_coordinator.raft.errors import EngineFailure
from holdfast_coordinator.raft.membership import peers
from holdfast_coordinator.raft.membership.directory_gate import DirectoryIdPeerPolicy
from holdfast_coordinator.raft.membership.limits_agreement import LimitsAgreement
from holdfast_coordinator.raft.membership.rollback import RollbackDetector
from holdfast_coordinator.raft.snapshot.compaction import Compactor
from holdfast_coordinator.raft.snapshot.scrub import FileOwner, RewritableState, Scrubber
from holdfast_coordinator.raft.snapshot.snapshots import SnapshotStore
from holdfast_coordinator.raft.storage.datadir import DataDirectory
from holdfast_coordinator.raft.storage.detached_files import DetachedFileWatch
from holdfast_coordinator.raft.storage.journal import Journal
from holdfast_coordinator.raft.storage.last_check import rewrite_damaged_files
from holdfast_coordinator.raft.storage.run_history import RUN_ID_BYTES
from holdfast_coordinator.raft.storage.writer import WriterThread
from holdfast_coordinator.raft.transport.peer_connection import TransportConfig
from holdfast_coordinator.raft.transport.peer_network import PeerNetwork

if TYPE_CHECKING:
    from collections.abc import Callable

    from holdfast_coordinator.raft.ports import Host
    from holdfast_coordinator.raft.transport.peer_connection import NetworkListener


log = logging.getLogger("holdfast_coordinator.raft.engine")


@dataclass(eq=False, repr=False)
class EngineResources:
    """Owner of an engine's files, sockets and Raft kernel.

    Each attribute is None until its resource is opened. The kernel, the snapshot store and the peer registry stay readable after
    `close`. `fail` is the callback that stops the engine.
    """

    config: EngineConfig
    _clock: Callable[[], float]
    _rng: random.Random
    _fail: Callable[[Exception], None]

    def __post_init__(self) -> None:
        self.directory: DataDirectory | None = None
        self.registry: peers.PeerRegistry | None = None
        self._writer: WriterThread | None = None
        self.journal: Journal | None = None
        self.snapshots: SnapshotStore | None = None
        self.limits: LimitsAgreement | None = None
        self.kernel: Kernel | None = None
        self.rollback_detector: RollbackDetector | None = None
        self.network: PeerNetwork | None = None
        self.compactor: Compactor | None = None
        self.stats: EngineStats | None = None
        self.file_watch: DetachedFileWatch | None = None
        self.scrubber: Scrubber | None = None
        self._file_owners: list[FileOwner] = []
        """The components that can rewrite their metadata files from memory; set from a successful start until `close`."""
        self.healthy_kernel: Kernel | None = None
        """The kernel, or None once the engine has failed and must process no more messages."""

    @property
    def snapshot_index(self) -> int:
        """The last log index that the newest local snapshot covers, or 0 if there is no snapshot."""
        newest = None if self.snapshots is None else self.snapshots.newest
        return 0 if newest is None else newest.index

    @property
    def refused_directories(self) -> dict[str, str]:
        """The members whose data directory is refused, each with the handshake verdict; this node if it is rolled back."""
        registry, detector, network = self.registry, self.rollback_detector, self.network
        if registry is None or detector is None or network is None:
            return {}
        unregistered = {
            name
            for name, directory in registry.refused.items()
            if name in registry.voters
            and name in registry.known
            and name not in network.connected_peers
            and registry.pending_replacements.get(name) != directory
        }
        rolled_back = dict.fromkeys(
            detector.rolled_back_nodes - network.connected_peers, peers.ROLLED_BACK
        )
        return rolled_back | dict.fromkeys(unregistered, peers.DIRECTORY_MISMATCH)

    async def recover_and_listen(
        self,
        host: Host,
        receiver: NetworkListener,
        new_nonce: Callable[[int], bytes],
        on_write_ended: Callable[[], None],
    ) -> EngineStats:
        """Recover the node from its data directory, listen for peers, and return the engine's counters.

        Raises:
            EngineFailure: A resource cannot be opened. Those opened so far are closed again.
        """
        config = self.config
        self.directory = directory = DataDirectory.open(
            config.data_dir, cluster=config.cluster, node=config.node
        )
        try:
            self.registry = self._open_peer_registry(directory)
            self._writer = WriterThread(on_write_ended)
            self.journal = Journal(directory, writer=self._writer, clock=self._clock)
            self._check_entry_formats_supported(self.journal)
            self.snapshots = SnapshotStore(
                directory.files, cluster=config.cluster, life=directory.boot
            )
            if config.limits is not None:
                # Every journal starts with an entry 1 that no leader wrote.
                has_entries = any(index > 1 for _, index, _ in self.journal[-1:])
                self.limits = LimitsAgreement(
                    directory.files,
                    config.limits,
                    self.registry,
                    self._disconnect_all,
                    has_log=has_entries or bool(self.snapshots.snapshot_indices()),
                )
            self.kernel = self.healthy_kernel = self._create_kernel(host)
            self.rollback_detector = RollbackDetector(
                directory,
                self.registry,
                self.journal,
                self.kernel,
                run_id=new_nonce(RUN_ID_BYTES),
                disconnect_all=self._disconnect_all,
                fail=self._fail,
            )
            self.network = self._create_network(self.registry, receiver, new_nonce)
            self.stats = stats = EngineStats(self.kernel.stats, self.network.stats, self.journal)
            await self._start_listening(self.network)
        except BaseException:
            await self.close()
            raise
        self.file_watch = DetachedFileWatch(directory, self.journal)
        owners = (
            directory,
            self.journal,
            self.registry,
            self.rollback_detector,
            self.limits,
            self.snapshots,
        )
        self._file_owners = [each for each in owners if each is not None]
        if config.compaction is not None:
            self.compactor = Compactor(
                config.compaction,
                directory=directory,
                store=self.snapshots,
                kernel=self.kernel,
                journal=self.journal,
                clock=self._clock,
                fail=self._fail,
            )
            stats.snapshots = self.compactor.stats
            self.scrubber = Scrubber(
                self.snapshots,
                self.kernel,
                config.compaction.scrub_seconds,
                clock=self._clock,
                fail=self._fail,
                rewritable=RewritableState(directory.path, self.journal, self._file_owners),
            )
        return stats

    async def stop_compactor(self) -> None:
        """Stop the background snapshots and checksum scans, cancelling any that are in progress."""
        scrubber, self.scrubber = self.scrubber, None
        if scrubber is not None:
            await scrubber.stop()
        compactor, self.compactor = self.compactor, None
        if compactor is not None:
            await compactor.stop()

    async def close(self) -> None:
        """Close the network, the kernel, the journal and the data directory, in that order."""
        network, self.network = self.network, None
        if network is not None:
            await network.stop()
        detector, self.rollback_detector = self.rollback_detector, None
        if detector is not None and self.healthy_kernel is not None:
            detector.close()
        self._rewrite_damaged_files()
        if self.kernel is not None:
            self.kernel.close()
        journal, self.journal = self.journal, None
        if journal is not None:
            # A failed journal raises again on close; `Engine.failed` already reports that error.
            with contextlib.suppress(EngineFailure):
                journal._destroy()
        writer, self._writer = self._writer, None
        if writer is not None:
            writer.close()
        directory, self.directory = self.directory, None
        if directory is not None:
            directory.close()

    def _rewrite_damaged_files(self) -> None:
        """Rewrite damaged files from memory at shutdown. A failed node skips this, because its memory may be wrong."""
        owners, self._file_owners = self._file_owners, []
        directory, journal = self.directory, self.journal
        if not owners or directory is None or journal is None or self.healthy_kernel is None:
            return
        try:
            journal.finish_write(waits=True)
        except EngineFailure as error:
            self._fail(error)
            return
        small_files = [file for owner in owners for file in owner.list_rewritable_files()]
        small_files += self.snapshots.list_newest_file() if self.snapshots else []
        rewrite_damaged_files(directory.files, journal, small_files, self._clock)

    def _disconnect_all(self) -> None:
        if self.network is not None:
            self.network.disconnect_all()

    def _open_peer_registry(self, directory: DataDirectory) -> peers.PeerRegistry:
        config = self.config
        registry = peers.PeerRegistry.open(
            directory.files,
            node=config.node,
            directory=directory.id,
            members=tuple(config.members),
            bootstrap=config.bootstrap,
        )
        if registry.build_introduction().state == peers.NEWCOMER:
            log.warning(
                "data directory %s is new: %s",
                config.data_dir,
                peers.explain_refusal(config.node, peers.NEW_DIRECTORY),
            )
        return registry

    def _check_entry_formats_supported(self, journal: Journal) -> None:
        """Refuse to start if the journal holds an entry that this version cannot apply."""
        why_not_readable = self.config.why_not_readable
        if why_not_readable is None:
            return
        for command, index, _ in journal[:]:
            why_not = why_not_readable(command[1:]) if command[:1] == ENTRY_APPLICATION else None
            if why_not is not None:
                raise EngineFailure(f"log entry {index} in {self.config.data_dir} {why_not}")

    def _create_kernel(self, host: Host) -> Kernel:
        config = self.config
        return Kernel(
            KernelConfig(
                node=config.node,
                peers=tuple(sorted(set(config.members) - {config.node})),
                heartbeat_s=config.heartbeat_ms / 1000,
                election_s=(config.election_ms[0] / 1000, config.election_ms[1] / 1000),
                max_entry_bytes=config.max_entry_bytes,
                max_uncommitted_entries=config.max_uncommitted_entries,
                places=config.configured_members,
                epoch=config.epoch,
            ),
            self.journal,
            host,
            clock=self._clock,
            rng=self._rng,
            snapshots=self.snapshots,
            registry=self.registry,
        )

    def _create_network(
        self,
        registry: peers.PeerRegistry,
        receiver: NetworkListener,
        new_nonce: Callable[[int], bytes],
    ) -> PeerNetwork:
        config = self.config
        try:
            files = config.certificates
            certificates = None if files is None else PeerCertificates(files, config.node)
        except CertificateError as error:
            raise EngineFailure(
                f"cannot use the certificate of node {config.node}: {error}"
            ) from error
        return PeerNetwork(
            TransportConfig(
                cluster=config.cluster,
                node=config.node,
                secret=config.secret,
                members=config.members,
                entry_bytes_max=config.max_entry_bytes,
                secondary_secret=config.secondary_secret,
            ),
            receiver,
            rng=self._rng,
            new_nonce=new_nonce,
            gate=DirectoryIdPeerPolicy(registry, self._fail, self.limits),
            certificates=certificates,
            rollback_detector=self.rollback_detector,
        )

    async def _start_listening(self, network: PeerNetwork) -> None:
        host, port = self.config.listen or self.config.members[self.config.node]
        try:
            await network.start((host, port))
        except OSError as error:
            raise EngineFailure(
                f"node {self.config.node} cannot listen on {host}:{port} ({explain_listen_error(error)})"
            ) from error
