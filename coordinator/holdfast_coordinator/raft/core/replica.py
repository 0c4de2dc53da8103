"""State that the parts of the kernel share: pysyncobj's node, the log, the connected peers, and the messages to be sent.

Rule: nothing is decided here. Each part (election, replication, ...) has its own state. State that several of them need is in
this object, so that they need not know each other.
"""

from __future__ import annotations

from collections import Counter
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Any, Protocol, overload

from holdfast_coordinator.raft.core import message_filter as shield
from holdfast_coordinator.raft.core.pysyncobj_adapter import Peer
from holdfast_coordinator.raft.membership.configuration import (
    Configuration,
    Electorate,
    Member,
    founders,
)

if TYPE_CHECKING:
    import random
    from collections.abc import Callable, Iterable

    from holdfast_coordinator.raft.core.messages import Message
    from holdfast_coordinator.raft.core.pysyncobj_adapter import Port, Raft
    from holdfast_coordinator.raft.ports import Host


class JournalPort(Protocol):
    """The part of the journal that the kernel uses, beyond what pysyncobj does."""

    def __len__(self) -> int: ...
    @overload
    def __getitem__(self, position: int, /) -> tuple[bytes, int, int]: ...
    @overload
    def __getitem__(self, positions: slice, /) -> list[tuple[bytes, int, int]]: ...

    @property
    def durable_index(self) -> int: ...

    def sync(self) -> None: ...
    def deleteEntriesTo(self, entryTo: int, /) -> None: ...


@dataclass(frozen=True, slots=True)
class KernelConfig:
    """Numbers of one node. Times in seconds."""

    node: str
    peers: tuple[str, ...]
    heartbeat_s: float = 0.1
    election_s: tuple[float, float] = (0.4, 0.8)
    max_entry_bytes: int = 512 * 1024
    max_uncommitted_entries: int = 1024
    places: tuple[Member, ...] = ()
    """Where nodes are, as cluster.yml says."""
    epoch: int = 0
    """Of that file."""


@dataclass(slots=True)
class KernelStats:
    """Counters since the start."""

    leader_changes: int = 0
    elections: int = 0
    """Elections in which this node was a candidate."""
    dropped: Counter[str] = field(default_factory=Counter)
    """Messages not passed to pysyncobj, by reason."""
    snapshots_installed: int = 0
    snapshots_sent: int = 0
    """Sent whole to a peer, which then had it."""


class Replica:
    """See the module's docstring. `clock` gives seconds."""

    raft: Raft
    """pysyncobj's node. Set last, with `port` and `peers`: its constructor already asks for an election timeout."""
    port: Port
    peers: dict[str, Peer]
    """By name, as pysyncobj knows them: everybody with whom this node may be connected."""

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
        self.configuration: Configuration = founders([config.node, *config.peers])
        """Who belongs to the cluster, as the end of the log says it. `membership` keeps it."""
        self.electorate = Electorate(config.node, self.configuration.voters)
        """Who votes, by the same."""
        self.connected: set[str] = set()
        self.outbox: list[tuple[str, Message]] = []
        """What is sent after the next sync of the journal: everything but appends."""
        self.stamp = 0
        """Of the last append, offer or piece of a snapshot that was made."""
        self.bytes_since_snapshot = 0
        """Of the entries applied since the newest snapshot; a reason to take the next one."""

    def know(self, names: Iterable[str]) -> None:
        """This node may be connected with these."""
        for name in sorted(set(names) - self.peers.keys()):
            self.peers[name] = Peer(name, len(self.peers) + 1)

    def send(self, peer: str, message: Message) -> None:
        """Send it after the next sync of the journal."""
        self.outbox.append((peer, message))

    def drop(self, reason: str) -> None:
        """Count a message that is ignored."""
        self.stats.dropped[reason] += 1

    def append(self, command: bytes) -> int:
        """A leader appends an entry of its own, and gives its index. It is on disk when this returns: a leader whose vote decides
        alone would else commit it before it is (D5)."""
        index = self.raft.append_command(command)
        self.journal.sync()
        self.raft.replicate_soon()
        return index

    def is_withheld(self, peer: str, index: int) -> bool:
        """Whether a leader keeps this entry, and what is behind it, from the peer (`membership`): it removes that peer, and is not
        committed."""
        removal = self.configuration
        return self.raft.commit_index < removal.index <= index and peer not in removal.names

    def new_stamp(self) -> int:
        """Microseconds, strictly rising, so that an answer tells which message it belongs to."""
        self.stamp = max(self.stamp + 1, int(self.clock() * 1_000_000))
        return self.stamp

    def heard_since(self, instant: float) -> list[str]:
        """Of a leader: the peers whose latest answer is about something that was sent after this."""
        heard_at = self.raft.heard_at
        return [name for name, peer in self.peers.items() if heard_at.get(peer, 0.0) > instant]

    def has_entry(self, index: int, term: int) -> bool:
        """Whether the log agrees with a leader's up to this entry of that leader's."""
        if index <= self.raft.commit_index:
            return True
        log = self.journal
        return index <= shield.last_index(log) and shield.term_at(log, index) == term

    def adopt_term(self, peer: str, term: int) -> None:
        """Follow a higher term, without a vote. pysyncobj learns of a term only from requests and appends, so
        this is a request for a vote that no log can satisfy."""
        if term <= self.raft.term:
            return self.drop("notice of an older term")
        stale = {"last_log_index": 0, "last_log_term": -1}
        self.port.deliver(peer, {"type": "request_vote", "term": term, **stale})
