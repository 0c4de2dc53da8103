"""A simulated node: the product's Raft state machine, peer registry, rollback detection and snapshot store on an in-memory disk.

A journal write takes virtual time. One in flight ends as an event of its own. One that the node runs in place or waits for blocks
it: that moves the node's own clock ahead of the cluster's, and the node does nothing until the cluster's clock has caught up.
"""

from __future__ import annotations

import enum
import math
import random
import zlib
from collections import deque
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import TYPE_CHECKING, Final, NoReturn, cast

from holdfast_coordinator.raft.core.kernel import Kernel, KernelConfig
from holdfast_coordinator.raft.membership.configuration import Member, build_snapshot_payload
from holdfast_coordinator.raft.membership.peers import PeerRegistry
from holdfast_coordinator.raft.membership.rollback import RollbackDetector
from holdfast_coordinator.raft.ports import UNFINISHED, PartlyAppliedMarker
from holdfast_coordinator.raft.snapshot.snapshots import SnapshotStore, compute_snapshot_info
from holdfast_coordinator.raft.storage.datadir import DataDirectory
from holdfast_coordinator.raft.storage.run_history import RUN_ID_BYTES, Position
from holdfast_jepsen.doubles.memory_cluster import MemoryJournal
from holdfast_jepsen.doubles.memory_disk import MemoryDisk
from holdfast_jepsen.kernels.history import History, Prefix, Situation, Violation

if TYPE_CHECKING:
    from collections.abc import Collection, Generator

    from holdfast_coordinator.raft.storage.journal import Journal
    from holdfast_coordinator.raft.storage.writer import JournalWrite
    from holdfast_jepsen.doubles.memory_cluster import State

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
    """The point in a write at which the power fails."""

    BEFORE_VOTE = enum.auto()
    BEFORE_LOG = enum.auto()
    AFTER_LOG = enum.auto()


class TimedJournal(MemoryJournal):
    """An in-memory Raft journal that is its own `Writer`. Its writes take virtual time and can be interrupted by a power cut.

    The `stored_` attributes describe the disk, whatever the kernel has counted as durable. The journal reports each appended entry
    to the cluster-wide `History`, which checks log matching.
    """

    def __init__(self, node: Node, history: History) -> None:
        """Open a journal with the contents of the node's disk."""
        super().__init__(node.storage.journal._durable)
        self.writer, self.clock = self, lambda: node.now
        self._node = node
        self._history = history
        self._syncs_at_timer = -1
        self.write_ends_at = math.inf
        """The time at which the write in flight reaches the disk; infinite if it has, or if there is none."""
        self.finished_write: JournalWrite | None = None
        """The last write that was counted, unless the kernel has not timed it."""
        self.cut_point: CutPoint | None = None
        """The point in the current or next write at which the power fails."""
        self.log = self.stored_log = self._log_in_flight = self._find_log()

    @property
    def stored_vote(self) -> tuple[int, str | None]:
        """The term and vote on disk."""
        return self._durable[1]

    @property
    def stored_position(self) -> Position:
        """The term, whether the node has voted, and the last log index, as a restart would find them after a power cut now."""
        term, vote = self.stored_vote
        return Position(term, vote is not None, self.stored_log.index)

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
        stale = self._log_in_flight
        if stale is not self.stored_log and not self.log.contains(stale):
            self._count_if_writing(Situation.TRUNCATION_IN_WRITE)

    def deleteEntriesTo(self, entry_to: int) -> None:
        """Delete the log entries before position `entry_to`."""
        super().deleteEntriesTo(entry_to)
        self._count_if_writing(Situation.COMPACTION_IN_WRITE)

    def clear(self) -> None:
        """Delete all log entries, to replace them with a snapshot."""
        super().clear()
        self._count_if_writing(Situation.SNAPSHOT_INSTALLED_IN_WRITE)

    def setCurrentTerm(self, term: int, voted_for: str | None) -> None:
        """Set the term and the vote, which become durable with the next write."""
        if term > self._vote[0]:
            self._count_if_writing(Situation.NEW_TERM_IN_WRITE)
        super().setCurrentTerm(term, voted_for)

    def finish_write(self, *, waits: bool = False) -> JournalWrite | None:
        """Count and return the write in flight if it has ended, or raise `PowerCut` if it has reached `cut_point`."""
        if (write := super().finish_write(waits=waits)) is not None:
            self.finished_write = write
            self._node.sync_durations.append(write.seconds)
        return write

    def sync(self) -> None:
        """Block until all changes are durable."""
        super().sync()
        self.finished_write = None

    def onOneSecondTimer(self) -> None:
        """Start storing the commit index after an idle second, as the real journal does."""
        is_idle = self.sync_count == self._syncs_at_timer and self.write_in_flight is None
        if is_idle and not self.is_changed and self._commit_index != self._durable[2]:
            self.is_changed = True
            self.start_write(in_place=False)
        self._syncs_at_timer = self.sync_count

    # The disk.

    def start(self, write: JournalWrite) -> None:
        """Decide when `write`, which has the journal's present state, will end."""
        syncs = SYNCS_PER_VOTE * write.has_vote
        syncs += self.log is not self.stored_log or not write.has_vote
        sync_seconds, hang_seconds = self._node.draw_sync_seconds()
        write.sync_started_at += (syncs - 1) * sync_seconds  # the kernel times only the last one
        self.write_ends_at = write.sync_started_at + sync_seconds + hang_seconds
        self._log_in_flight = self.log

    def wait(self) -> None:
        """Block the node until the write in flight has ended."""
        self._count_if_writing(Situation.BLOCKED_BY_WRITE)
        self.end_write()

    def end_write(self) -> None:
        """Let the write in flight reach the disk, up to `cut_point`. Only `finish_write` tells the kernel."""
        assert self.write_in_flight is not None
        self.write_in_flight.run()

    def cut_power(self, point: CutPoint) -> None:
        """Stop any write in flight at `point`."""
        if self.write_ends_at < math.inf:
            has_landed = point is CutPoint.AFTER_LOG
            self._count_if_writing(
                Situation.WRITE_IN_FLIGHT_LANDED if has_landed else Situation.WRITE_IN_FLIGHT_LOST
            )
            self.cut_point = point
            self.end_write()

    def _store(self, state: State) -> None:
        """Store the vote and then the log, and raise `PowerCut` at `cut_point` if that is set."""
        if self.write_ends_at == math.inf:  # a write in place
            assert self.write_in_flight is not None
            self.start(self.write_in_flight)
        self._node.now, self.write_ends_at = max(self._node.now, self.write_ends_at), math.inf
        if self.cut_point is CutPoint.BEFORE_LOG:
            self._durable = self._durable[0], state[1], self._durable[2]
        elif self.cut_point is not CutPoint.BEFORE_VOTE:
            self._durable, self.stored_log = state, self._log_in_flight
        if self.cut_point is not None:
            raise PowerCut

    def _count_if_writing(self, situation: Situation) -> None:
        self._history.situations[situation] += self.write_ends_at < math.inf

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

    @property
    def has_waiting_callers(self) -> bool:
        """Whether a caller is assumed to wait for an entry, which is so in about half of all states."""
        return self.state % 2 == 1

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

    def load_snapshot(self, index: int, term: int, payload: bytes) -> Generator[None]:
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
    sync_seconds: float
    disk: MemoryDisk = field(default_factory=MemoryDisk)
    journal: MemoryJournal = field(default_factory=MemoryJournal)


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
        """The time by which the next write takes longer than usual."""
        self.sync_durations: deque[float] = deque(maxlen=SYNCS_REMEMBERED)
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
        self.journal = TimedJournal(self, history)
        self.snapshots = SnapshotStore(directory.files, cluster=_CLUSTER, life=directory.boot)
        self.host = ChecksumHost(history, config, rng)
        self.kernel = Kernel(
            config,
            self.journal,
            self.host,
            clock=lambda: self.now,
            rng=rng,
            snapshots=self.snapshots,
            registry=self.registry,
        )
        self.rollback_detector = RollbackDetector(
            directory,
            self.registry,
            cast("Journal", self.journal),
            self.kernel,
            run_id=rng.randbytes(RUN_ID_BYTES),
            disconnect_all=lambda: None,  # the cluster never lets a rolled-back node connect
            fail=_raise,
        )

    def copy_storage(self, *, keeps_page_cache: bool) -> Storage:
        """Return a copy of the node's storage as it would be after a process kill (`keeps_page_cache`) or a power cut."""
        old = self.storage.disk
        disk = old.copy_after_process_kill() if keeps_page_cache else old.copy_after_power_cut()
        return replace(self.storage, disk=disk, journal=self.journal.copy_after_crash())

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

    def draw_sync_seconds(self) -> tuple[float, float]:
        """Return the duration of each sync of the next write, and `hang_seconds`, which that write uses up."""
        hang_seconds, self.hang_seconds = self.hang_seconds, 0.0
        return self.storage.sync_seconds * self._rng.uniform(0.9, 1.1), hang_seconds


def _raise(error: Exception) -> NoReturn:
    raise error
