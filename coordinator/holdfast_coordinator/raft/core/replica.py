"""State shared by the Raft kernel's components, so that they need not refer to each other."""

from __future__ import annotations

from collections import Counter
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Any, Protocol, overload

from holdfast_coordinator.raft.core import message_filter
from holdfast_coordinator.raft.core.pysyncobj_adapter import Peer
from holdfast_coordinator.raft.membership.configuration import (
    Configuration,
    Member,
    VoterSet,
    initial_configuration,
)

if TYPE_CHECKING:
    import random
    from collections.abc import Callable, Iterable

    from holdfast_coordinator.raft.core.messages import Message
    from holdfast_coordinator.raft.core.pysyncobj_adapter import KernelTransport, Raft
    from holdfast_coordinator.raft.ports import Host
    from holdfast_coordinator.raft.storage.writer import JournalWrite


class JournalPort(Protocol):
    """The journal operations that the kernel calls directly."""

    def __len__(self) -> int: ...
    @overload
    def __getitem__(self, position: int, /) -> tuple[bytes, int, int]: ...
    @overload
    def __getitem__(self, positions: slice, /) -> list[tuple[bytes, int, int]]: ...

    @property
    def durable_index(self) -> int:
        """The index of the last entry that is on disk."""

    @property
    def is_vote_durable(self) -> bool:
        """Whether the current term and vote are on disk."""

    @property
    def is_changed(self) -> bool:
        """Whether the journal has changes that no write has taken yet."""

    @property
    def is_failed_or_closed(self) -> bool:
        """Whether the journal will store nothing more."""

    @property
    def unwritten_bytes(self) -> int:
        """The size of the entries that no write has taken yet."""

    @property
    def may_need_several_syncs(self) -> bool:
        """Whether the next write extends a file, begins one, or may remove one. No write may be in flight."""

    @property
    def write_in_flight(self) -> JournalWrite | None:
        """The write that has started and is not counted yet."""

    def getVotedForNodeId(self) -> str | None:
        """Return the node that received this node's vote in the current term, or None."""

    def start_write(self, *, in_place: bool) -> None:
        """Start writing all changes; with `in_place`, on the calling thread."""

    def finish_write(self, *, waits: bool = False) -> JournalWrite | None:
        """Count the write in flight as durable and return it, if it has ended. With `waits`, block until it has."""


@dataclass(frozen=True, slots=True)
class KernelConfig:
    """Names, timeouts (in seconds) and limits of one Raft node."""

    node: str
    peers: tuple[str, ...]
    heartbeat_s: float = 0.1
    election_s: tuple[float, float] = (0.4, 0.8)
    max_entry_bytes: int = 512 * 1024
    max_uncommitted_entries: int = 1024
    places: tuple[Member, ...] = ()
    """The nodes listed in cluster.yml, with their addresses."""
    epoch: int = 0
    """The revision number of cluster.yml."""


@dataclass(slots=True)
class KernelStats:
    """Election, snapshot and dropped-message counters since the node started."""

    elections: int = 0
    """The number of elections in which this node was a candidate."""
    dropped: Counter[str] = field(default_factory=Counter)
    """Counts of discarded Raft messages, by reason."""
    slow_disk_transfers: int = 0
    """The number of leadership transfers that this node has started because its disk was slow."""
    snapshots_installed: int = 0
    snapshots_sent: int = 0
    """The number of snapshot transfers that a follower has acknowledged."""
    repairs: int = 0
    """The number of times that a peer's snapshot has replaced a damaged one."""


@dataclass(slots=True)
class Damage:
    """The repair state of a node whose snapshot is damaged. The node applies no log entries until the repair ends."""

    reason: str
    index_min: int
    """The lowest index of a snapshot that can replace the damaged state."""
    skipped_index: int
    """The index of the last committed entry that the node skipped. Among skipped entries, only membership changes take effect."""
    knows_members: bool = True
    """False if the snapshot's membership is unreadable, so that this node must not lead."""
    skipped_bytes: int = 0
    """The memory used by the committed entries that the node has skipped instead of applying."""
    is_voluntary: bool = False
    """True if nothing is damaged: the node has removed its outdated record store to make room (snapshot/disk_room.py)."""
    is_disk_full: bool = False
    """Whether further entries would fill the disk, or take the room that the leader's snapshot needs."""


class Replica:
    """One Raft node's shared state: the pysyncobj node, the log, the membership and outgoing messages."""

    raft: Raft
    """The pysyncobj node; set last, with `port` and `peers`, because its constructor calls back into the kernel."""
    port: KernelTransport
    peers: dict[str, Peer]
    """The pysyncobj identifier of every node that this node may connect to, by name."""

    def __init__(
        self,
        config: KernelConfig,
        journal: Any,
        host: Host,
        *,
        clock: Callable[[], float],
        rng: random.Random,
    ) -> None:
        self.config = config
        self.journal: JournalPort = journal
        self.host = host
        self.clock = clock
        self.rng = rng
        self.stats = KernelStats()
        self.configuration: Configuration = initial_configuration([config.node, *config.peers])
        """The latest cluster membership in the log, committed or not."""
        self.voter_set = VoterSet(config.node, self.configuration.voters)
        """The voters of the latest cluster membership."""
        self.connected: set[str] = set()
        self.outbox: list[tuple[str, Message]] = []
        """Messages to send once the journal's present state is durable (`write_pipeline`); appends are queued separately."""
        self.stamp = 0
        """Timestamp of the latest append, snapshot offer or snapshot chunk that this node created."""
        self.bytes_since_snapshot = 0
        """The total size of the entries applied since the newest snapshot."""
        self.paused: frozenset[str] = frozenset()
        """The nodes, possibly including this one, that accept no entries until snapshots have reduced their backlog."""
        self.damage: Damage | None = None
        self.damaged_peers: set[str] = set()
        """The followers that have asked this leader for a repair."""

    def register_peers(self, names: Iterable[str]) -> None:
        """Create pysyncobj identifiers for the peers that have none yet."""
        for name in sorted(set(names) - self.peers.keys()):
            self.peers[name] = Peer(name, len(self.peers) + 1)

    def send(self, peer: str, message: Message) -> None:
        """Queue a message to be sent once the journal's present state is durable."""
        self.outbox.append((peer, message))

    def count_dropped_message(self, reason: str) -> None:
        """Count a discarded message under `reason`, which is a metric label."""
        self.stats.dropped[reason] += 1

    def append_internal_entry(self, command: bytes) -> int:
        """Append an internal entry to the leader's log, and return its index."""
        index = self.raft.append_command(command)
        self.raft.replicate_soon()
        return index

    def is_entry_withheld(self, peer: str, index: int) -> bool:
        """Return whether entry `index` must be withheld from a peer until that peer's removal is committed."""
        removal = self.configuration
        return self.raft.commit_index < removal.index <= index and peer not in removal.names

    def next_timestamp(self) -> int:
        """Return a strictly increasing timestamp in microseconds, which links a response to its request."""
        self.stamp = max(self.stamp + 1, int(self.clock() * 1_000_000))
        return self.stamp

    def peers_responding_since(self, instant: float) -> list[str]:
        """Return the peers that have responded to a message that this leader sent after `instant`."""
        heard_at = self.raft.heard_at
        return [name for name, peer in self.peers.items() if heard_at.get(peer, 0.0) > instant]

    def log_matches_up_to(self, index: int, term: int) -> bool:
        """Return whether the local log matches the leader's up to the entry with this index and term."""
        if index <= self.raft.commit_index:
            return True
        return message_filter.has_entry(self.journal, index, term)

    def adopt_term(self, peer: str, term: int) -> None:
        """Move to a higher term as a follower, without casting a vote.

        pysyncobj learns terms only from vote requests and appends, so this delivers a vote request that no log can
        satisfy. It bypasses the leader lease check, which can cause a needless election but cannot lose an entry.
        """
        if term <= self.raft.term:
            return self.count_dropped_message("notice of an older term")
        stale = {"last_log_index": 0, "last_log_term": -1}
        self.port.deliver(peer, {"type": "request_vote", "term": term, **stale})
