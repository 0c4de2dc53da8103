"""A simulated node: the product's Raft state machine, peer registry, rollback detection and snapshot store on an in-memory disk.

A disk sync blocks a real node's event loop. Here it moves the node's own clock ahead of the cluster's, and the node does nothing
until the cluster's clock has caught up.
"""

from __future__ import annotations

import enum
import random
import zlib
from collections import deque
from dataclasses import dataclass, field
from pathlib import Path
from typing import TYPE_CHECKING, Final, NoReturn, cast

from holdfast_coordinator.raft.core.kernel import Kernel, KernelConfig
from holdfast_coordinator.raft.membership.configuration import Member, build_snapshot_payload
from holdfast_coordinator.raft.membership.peers import PeerRegistry
from holdfast_coordinator.raft.membership.rollback import RollbackGuard
from holdfast_coordinator.raft.ports import UNFINISHED, PartlyAppliedMarker
from holdfast_coordinator.raft.snapshot.snapshots import SnapshotStore, compute_snapshot_info
from holdfast_coordinator.raft.storage.datadir import DataDirectory
from holdfast_coordinator.raft.storage.run_history import RUN_ID_BYTES, Position
from holdfast_jepsen.doubles.memory_cluster import MemoryJournal
from holdfast_jepsen.doubles.memory_disk import MemoryDisk
from holdfast_jepsen.kernels.history import History, Prefix, Situation, Violation

if TYPE_CHECKING:
    from collections.abc import Callable, Collection, Generator

    from holdfast_coordinator.raft.storage.journal import Journal

FAST_SYNC_SECONDS: Final = 0.001
SYNCS_PER_VOTE: Final = 2
"""The real journal writes a term and vote to two slots in turn, before it writes the log."""

SYNCS_REMEMBERED: Final = 24
"""Twice the number of syncs that a kernel's timeouts depend on, because the kernel does not time every sync."""

LONG_ENTRY_PERIOD: Final = 7
"""The host needs two rounds to apply each entry whose index is a multiple of this."""

_CLUSTER: Final = "kernels"
_PATH: Final = Path("/in-memory/data")


class PowerCut(BaseException):
    """Raised to simulate a power failure during a disk sync. It is a BaseException, so that the product cannot catch it."""


class CutPoint(enum.Enum):
    """The point in a sync at which the power fails."""

    BEFORE_VOTE = enum.auto()
    BEFORE_LOG = enum.auto()


class BlockingJournal(MemoryJournal):
    """An in-memory Raft journal whose syncs take virtual time and can be interrupted by a power cut.

    It reports each appended entry to the cluster-wide `History`, which checks log matching.
    """

    def __init__(
        self, history: History, stored: MemoryJournal, block: Callable[[int], None]
    ) -> None:
        """Open a journal with the synced contents of `stored`. Each later sync calls `block` with its number of fdatasync calls."""
        super().__init__()
        vars(self).update(vars(stored.copy_after_crash()))
        self._history = history
        self._block = block
        self._syncs_at_timer = -1
        self.cut_point: CutPoint | None = None
        """The point in the next sync at which the power fails."""
        self.log = self.stored_log = self._find_log()

    @property
    def stored_vote(self) -> tuple[int, str | None]:
        """The term and vote on disk."""
        return self._durable[1]

    @property
    def stored_position(self) -> Position:
        """The term, whether the node has voted, and the last log index, as a restart would find them after a power cut now."""
        term, vote = self.stored_vote
        return Position(term, vote is not None, self.stored_log.index)

    @property
    def has_unsynced_changes(self) -> bool:
        """Whether a power cut now would lose an entry, a term or a vote."""
        return self._dirty

    @property
    def durable_index(self) -> int:
        """The index of the last current log entry that would survive a crash."""
        stored = self.stored_log
        while not self.log.contains(stored):
            stored = stored.up_to(stored.index - 1)
        return stored.index

    def add(self, command: bytes, idx: int, term: int) -> None:
        """Append an entry. In an empty journal, the entry is the log's initial entry or the last entry that a snapshot covers."""
        if self._entries:
            self.log = self._history.record_entry(self.log, command, idx, term)
        else:
            self.log = self._history.prefixes[idx, term]
        super().add(command, idx, term)

    def deleteEntriesFrom(self, entry_from: int) -> None:
        """Delete the log entries from position `entry_from` onwards."""
        super().deleteEntriesFrom(entry_from)
        before, self.log = self.log, self._find_log()
        self._history.situations[Situation.TRUNCATED_LOG] += 1
        if before.membership is not self.log.membership:
            self._history.situations[Situation.MEMBERSHIP_REVERTED] += 1

    def sync(self) -> None:
        """Make the vote and then the log durable, or raise `PowerCut` at `cut_point` if that is set."""
        if not self._dirty:
            return
        entries, vote, commit_index = self._durable
        if self.cut_point is CutPoint.BEFORE_LOG:
            self._durable = entries, self._vote, commit_index
        if self.cut_point is not None:
            raise PowerCut
        is_vote_new = vote != self._vote
        is_log_written = self.log is not self.stored_log or not is_vote_new
        self._block(SYNCS_PER_VOTE * is_vote_new + is_log_written)
        super().sync()
        self.stored_log = self.log

    def onOneSecondTimer(self) -> None:
        """Store the commit index after an idle second, as the real journal does."""
        is_idle = self.sync_count == self._syncs_at_timer and not self._dirty
        if is_idle and self._commit_index != self._durable[2]:
            self._dirty = True
            self.sync()
        self._syncs_at_timer = self.sync_count

    def _find_log(self) -> Prefix:
        _, index, term = self._entries[-1] if self._entries else (b"", 1, 0)
        return self._history.prefixes[index, term]


class ChecksumHost:
    """A test application for Raft that proposes random entries. Its state is a checksum of the applied entries."""

    def __init__(self, history: History, config: KernelConfig, rng: random.Random) -> None:
        self._history = history
        self._config = config
        self._rng = rng
        self._unfinished_index = 0
        self.state = 0
        self.proposals = 0
        """The number of entries that wait to be proposed."""
        self.announced: tuple[str | None, int] = (None, -1)
        """The leader and term that the kernel has last reported."""
        self.terms_without_leader = 0

    def next_entry_payload(self, term: int) -> bytes | None:
        """Return a random payload of 4 bytes or the maximum entry size, or None if no proposal is pending."""
        if not self.proposals:
            return None
        self.proposals -= 1
        return self._rng.randbytes(self._rng.choice((4, self._config.max_entry_bytes)))

    def apply(self, index: int, term: int, payload: bytes) -> Collection[str] | PartlyAppliedMarker:
        """Add an entry to the checksum, and check that no entry was skipped or repeated.

        Returns:
            `UNFINISHED` on the first call for some entries, to simulate a long apply. Otherwise, the peers at which a client is
            assumed to wait for this entry.
        """
        if index % LONG_ENTRY_PERIOD == 0 and index != self._unfinished_index:
            self._unfinished_index = index
            return UNFINISHED
        self._set_state(index, term, zlib.crc32(payload, self.state))
        return self._config.peers[: index % 2]

    def load_snapshot(self, index: int, term: int, payload: bytes) -> Generator[None, None, None]:
        """Replace the checksum with the one in a snapshot, after yielding once to simulate an incremental load."""
        yield
        self._history.situations[Situation.SNAPSHOT_INSTALLED] += self.announced[0] is not None
        self._set_state(index, term, int(payload))

    def on_leader_change(self, leader: str | None, term: int) -> None:
        """Record the new leader and term, count consecutive terms without a leader, and drop the pending proposals."""
        if leader is not None:
            self.terms_without_leader = 0
        elif 0 <= self.announced[1] < term:
            self.terms_without_leader += 1
        self.announced, self.proposals = (leader, term), 0

    def on_message(self, peer: str, payload: bytes) -> None:
        """Ignore an application message from a peer, because this test application sends none."""

    def on_peer_connected(self, peer: str) -> None:
        """Ignore a new connection."""

    def _set_state(self, index: int, term: int, state: int) -> None:
        self.state = state
        if state != self._history.prefixes[index, term].state:
            name = self._config.node
            raise Violation(f"state machine safety: {name} has a wrong state after entry {index}")


@dataclass(slots=True)
class Storage:
    """The state that survives a restart of a node: its configuration, its files and the speed of its disk."""

    config: KernelConfig
    is_founder: bool
    disk: MemoryDisk = field(default_factory=MemoryDisk)
    journal: MemoryJournal = field(default_factory=MemoryJournal)
    sync_seconds: float = FAST_SYNC_SECONDS


def describe_member(name: str) -> Member:
    """Return a `Member` with the given name and a unique placeholder address, to which nothing connects."""
    return Member(name, (f"{name}.invalid", 1))


class Node:
    """One process of a node, from its start to its crash."""

    def __init__(self, storage: Storage, history: History, now: float, seed: float) -> None:
        self.storage = storage
        self.config = config = storage.config
        self.name = name = config.node
        self.now = now
        """This node's clock, which is ahead of the cluster's while the node is blocked."""
        self.hang_seconds = 0.0
        """The time by which the next sync takes longer than usual."""
        self.sync_durations: deque[float] = deque(maxlen=SYNCS_REMEMBERED)
        self.blocked_seconds = 0.0
        """The total time that this process has spent in syncs."""
        self._rng = rng = random.Random(seed)
        self.directory = directory = DataDirectory.open(
            _PATH,
            cluster=_CLUSTER,
            node=name,
            disk=storage.disk,
            new_id=lambda size: rng.randbytes(size).hex(),
        )
        self.registry = PeerRegistry.open(
            directory.files,
            node=name,
            directory=directory.id,
            members=(name, *config.peers),
            bootstrap=storage.is_founder,
        )
        self.journal = BlockingJournal(history, storage.journal, self._block)
        self.snapshots = SnapshotStore(directory.files, cluster=_CLUSTER, life=directory.boot)
        self.host = ChecksumHost(history, config, rng)
        self.kernel = Kernel(
            config,
            self.journal,
            self.host,
            clock=lambda: self.now,
            rng=rng,
            snapshots=self.snapshots,
            book=self.registry,
        )
        self.guard = RollbackGuard(
            directory,
            self.registry,
            cast("Journal", self.journal),
            self.kernel,
            run_id=rng.randbytes(RUN_ID_BYTES),
            disconnect_all=lambda: None,  # the cluster never lets a rolled-back node connect
            fail=_raise,
        )

    @property
    def is_probing(self) -> bool:
        """Whether this node is a leader that has sent entries but deferred their sync, to see if its followers' disks are faster.

        The value is meaningful only after the node has finished its current tick, sync and send.
        """
        return self.kernel.is_leader and self.journal.log is not self.journal.stored_log

    @property
    def is_handing_over(self) -> bool:
        """Whether this node has deferred syncing a new term, as a leader with a slow disk does after it transfers leadership.

        The value is meaningful only after the node has finished its current tick, sync and send.
        """
        return self.journal.stored_vote[0] < self.kernel.term

    def copy_storage(self, *, keeps_page_cache: bool) -> Storage:
        """Return a copy of the node's storage as it would be after a process kill (`keeps_page_cache`) or a power cut."""
        old = self.storage
        disk = (
            old.disk.copy_after_process_kill if keeps_page_cache else old.disk.copy_after_power_cut
        )
        journal = self.journal.copy_after_crash()
        return Storage(old.config, old.is_founder, disk(), journal, old.sync_seconds)

    def take_snapshot(self) -> None:
        """Replace the entries that are applied and stored with a snapshot, as the compactor does."""
        log = self.journal.log.up_to(min(self.kernel.applied_index, self.journal.durable_index))
        if log.index <= self.journal[0][1]:
            return
        payload = build_snapshot_payload(log.membership, b"%d" % log.state)
        writer = self.snapshots.create_writer(compute_snapshot_info(log.index, log.term, payload))
        writer.write_all(payload)
        writer.verify_and_close()
        self.snapshots.commit_temporary(writer.name, writer.info)
        self.kernel.compact_log(log.index)
        self.snapshots.remove_older_snapshots()

    def _block(self, syncs: int) -> None:
        seconds = syncs * self.storage.sync_seconds * self._rng.uniform(0.9, 1.1)
        seconds, self.hang_seconds = seconds + self.hang_seconds, 0.0
        self.sync_durations.append(seconds)
        self.blocked_seconds += seconds
        self.now += seconds


def _raise(error: Exception) -> NoReturn:
    raise error
