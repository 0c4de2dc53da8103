"""Interfaces between the Raft engine and its host, the application that uses the replicated log.

The engine handles opaque bytes. All calls run on the event loop thread and must not block. A `Host` method may raise
only when continuing would be unsafe; the engine then stops permanently.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Generator, Mapping, Sequence
from dataclasses import dataclass, field
from enum import Enum
from typing import TYPE_CHECKING, Final, NamedTuple, Protocol, runtime_checkable

from holdfast.protocol.cluster.node_report import BacklogStatus, TimingStatus

if TYPE_CHECKING:
    from pathlib import Path

    from holdfast_coordinator.raft.membership.configuration import Member
    from holdfast_coordinator.raft.membership.peers import PeerRegistry

COPYING: Final = "copying the leader's snapshot"
"""The prefix of `StorageStatus.transfer` during a snapshot transfer. The rest of the text changes only as the transfer advances."""
REPLAYING: Final = "catching up"
"""The prefix of a node's not-ready reason while it applies the leader's log. The log position follows, ending at a comma."""


@dataclass(frozen=True, slots=True)
class StorageStatus:
    """A node's journal and snapshot statistics, for the metrics.

    Attributes:
        journal_bytes: Disk space of the journal, including preallocated space.
        journal_segments: Number of journal files.
        log_entries: Maximum number of entries that a restart would replay.
        snapshot_index: Last log index of the newest snapshot, or 0.
        snapshot_bytes: Size of the newest snapshot, or 0.
        snapshots: Snapshots begun since the node started, by outcome.
        snapshots_sent: Snapshots sent to followers since the start.
        snapshots_installed: Snapshots received from a leader since the start.
        store_bytes: Size of the newest snapshot's RocksDB files (the record store).
        directories: The ids of the node's data directory, and of those that it has registered for other members.
        refused_directories: The members whose data directory was rejected in the peer handshake, each with the reason.
        is_without_cluster: Whether the data directory is new, and the node has seen no cluster that could admit it.
        damage: What is damaged, while the node needs a peer's snapshot; otherwise None.
        is_store_removed: Whether `damage` only means that the node has removed its outdated record store to make room.
        is_waiting_for_copy: Whether the node is damaged, and no peer is sending it a snapshot.
        transfer: The progress of a snapshot transfer to the node, or why it cannot start; otherwise None.
        repairs: Repairs finished since the start.
        scrub_age_seconds: Time since the last complete scrub (background checksum scan), or since the start.
        scrub_passes: Complete scrubs since the start.
        scrub_damaged_files: Damaged files that the scrub has found since the start.
    """

    journal_bytes: int = 0
    journal_segments: int = 0
    log_entries: int = 0
    snapshot_index: int = 0
    snapshot_bytes: int = 0
    snapshots: Mapping[str, int] = field(default_factory=dict)
    snapshots_sent: int = 0
    snapshots_installed: int = 0
    store_bytes: int = 0
    directories: tuple[str, ...] = ()
    refused_directories: Mapping[str, str] = field(default_factory=dict)
    is_without_cluster: bool = False
    damage: str | None = None
    is_store_removed: bool = False
    is_waiting_for_copy: bool = False
    transfer: str | None = None
    repairs: int = 0
    scrub_age_seconds: float = 0.0
    scrub_passes: int = 0
    scrub_damaged_files: int = 0


class PartlyAppliedMarker(Enum):
    """Marker that `Host.apply` returns when a log entry is only partly applied."""

    UNFINISHED = "unfinished"


UNFINISHED: Final = PartlyAppliedMarker.UNFINISHED


class SnapshotAge(NamedTuple):
    """The log index of a node's running or last snapshot, and how near the next one is: it is due at 100 percent."""

    log_index: int
    percent: int


class Host(Protocol):
    """The application that proposes and applies log entries: a node, or a test."""

    @property
    def has_waiting_callers(self) -> bool:
        """Whether a caller at this node waits for a log entry. If not, a follower may apply entries a few milliseconds later."""

    def next_entry_payload(self, term: int) -> bytes | None:
        """Return the payload of the next entry to append in `term`, or None if there is none.

        The leader calls this repeatedly within one tick and appends each payload immediately. A payload is never queued
        or forwarded to another leader, so its timestamp is current.
        """

    def apply(self, index: int, term: int, payload: bytes) -> Collection[str] | PartlyAppliedMarker:
        """Apply a committed log entry to the state machine.

        Entries arrive once each, in log order. After a start, the journal is replayed.

        Returns:
            The other nodes at which a client waits for this entry; the leader notifies them of the commit immediately.
            Or `UNFINISHED` for a long entry: the engine serves its peers and repeats the call in the next round. The
            entry counts as applied only when it finishes, and a restart before then applies it from the beginning.
        """

    def load_snapshot(self, index: int, term: int, payload: bytes) -> Generator[None]:
        """Replace the state machine's state with a snapshot taken after entry `index`, in steps.

        The engine calls this at startup and when a leader sends a snapshot. Each step must take at most a few
        milliseconds, so that the node can respond to its leader. `apply` may be called on the old state between steps.
        The last step switches to the new state, and the next entry is `index + 1`. Closing the generator early must
        change nothing.

        Raises:
            ValueError: The payload is unreadable. The node stops with its files unchanged.
        """

    def on_message(self, peer: str, payload: bytes) -> None:
        """Handle an application message from an authenticated peer; each connection preserves order."""

    def on_peer_connected(self, peer: str) -> None:
        """Handle a new connection to a peer; messages sent on an earlier connection may be lost."""

    def on_leader_change(self, leader: str | None, term: int) -> None:
        """Handle a change of leader or term; `leader` is None while no leader is known."""


class CapturableHost(Protocol):
    """A host whose state can be captured for a snapshot."""

    @property
    def wants_snapshot(self) -> bool:
        """Whether to take a snapshot now, although none may be due."""

    async def wait_between_entries(self) -> None:
        """Wait until no entry is partly applied. The next entry does not begin before the caller awaits again."""

    def capture(self) -> tuple[bytes, object]:
        """Return the encoded state, and the update of its attachments or None. This runs in a fork (snapshot/forking.py)."""


@runtime_checkable
class AttachmentHost(Protocol):
    """A host whose snapshots may have attachments (snapshot/attachments.py)."""

    def load_snapshot(
        self, index: int, term: int, payload: bytes, attachments: Path | None = None
    ) -> Generator[None]:
        """Load a snapshot as `Host.load_snapshot` does, given the directory of its attachments."""

    def use_attachments(self, directory: Path) -> None:
        """Read the attachments of a snapshot that has just become the newest. All others are removed afterwards."""

    @property
    def unstored_percent(self) -> int:
        """How much belongs in attachments. At 100 a snapshot is due, however short the journal is."""

    @property
    def unstored_bytes(self) -> int:
        """An estimate of the memory that a snapshot taken now would free by moving state to files on disk."""


@runtime_checkable
class RepairableHost(Protocol):
    """A state machine that can recover from a damaged snapshot. Without these methods, such damage stops the Raft engine."""

    def suspend(self, reason: str) -> None:
        """Stop serving, and discard the state. No entry is applied or proposed until the state is loaded or rebuilt."""

    def rebuild(
        self, payload: bytes | None, attachments: Path | None, entries: Sequence[bytes]
    ) -> Generator[None]:
        """Rebuild the state after `suspend`: load the snapshot `payload`, if any, then replay `entries`. Yield regularly.

        The replay has no side effects. Service resumes only at the end, so clients never see an older state.

        Raises:
            SnapshotError: The snapshot's files in `attachments` cannot be read. The state machine stays suspended.
        """

    def on_attachment_damaged(self, path: str, reason: str) -> None:
        """Handle a snapshot file that failed its checksum. Call `EnginePort.report_damage` if the file is essential."""


class SnapshotPayloadReader(Protocol):
    """Reader of a snapshot's payload, which the caller must close."""

    def read(self, offset: int, length: int) -> bytes:
        """Return up to `length` payload bytes from `offset`, or empty bytes at the end."""

    def close(self) -> None:
        """Close the snapshot file."""


class RaftStatus(Protocol):
    """A read-only view of a node's Raft state, which the kernel implements. Do not keep it across the engine's start."""

    @property
    def term(self) -> int:
        """The current Raft term."""

    @property
    def last_index(self) -> int:
        """The index of the last log entry."""

    @property
    def commit_index(self) -> int:
        """The index of the last log entry known to be committed."""

    @property
    def applied_index(self) -> int:
        """The index of the last applied log entry."""

    @property
    def match_index(self) -> Mapping[str, int]:
        """The last log index that each peer has on disk; empty unless this node is the leader."""

    @property
    def members(self) -> tuple[Member, ...]:
        """The cluster's members with their addresses.

        Every change produces a new tuple. An empty tuple stands for the initial members.
        """

    @property
    def members_index(self) -> int:
        """The log index of the current membership entry, or 0 for the initial members."""


class AdminPort(Protocol):
    """The operator commands, which raise `AdminRefused` if they cannot be completed."""

    async def step_down(self) -> str:
        """Make the leader transfer its leadership, and return the new leader's name."""

    async def replace_node(self, name: str) -> None:
        """Admit the new data directory of node `name` in place of its lost one."""

    async def add_member(self, member: Member) -> None:
        """Add a member as a learner, which becomes a voter once it has caught up."""

    async def remove_member(self, name: str) -> None:
        """Remove a member from the cluster."""

    async def open_backup(self) -> tuple[bytes, SnapshotPayloadReader]:
        """Return the header and a payload reader of a snapshot that covers every applied entry."""


class EnginePort(Protocol):
    """The Raft engine's interface to the application that uses it. All calls run on the event loop thread."""

    @property
    def admin(self) -> AdminPort:
        """The commands with which an operator moves the leadership, changes the members, or takes a backup."""

    @property
    def boot_number(self) -> int:
        """A number that increases with every start of this node; set before the first `Host.apply`."""

    @property
    def is_leader(self) -> bool:
        """Whether this node believes it is the leader."""

    @property
    def status(self) -> RaftStatus:
        """The term, the log indexes and the members."""

    @property
    def leader_commit_index(self) -> int | None:
        """The commit index reported by the current leader, or None if not yet known.

        Only a report on the current connection counts, and only once the leader knows what its predecessors committed.
        """

    @property
    def registry(self) -> PeerRegistry:
        """The registry that maps each member to the id of its data directory; available after `start`."""

    @property
    def connected_peers(self) -> frozenset[str]:
        """The peers that have a live, authenticated connection to this node."""

    @property
    def rejection_counts(self) -> Mapping[str, int]:
        """Counts of rejected frames and connections of peers, by reason."""

    @property
    def timeout_counts(self) -> Mapping[str, int]:
        """Counts of peer connections that were closed because they made no progress, by reason."""

    @property
    def dropped_message_counts(self) -> Mapping[str, int]:
        """Counts of Raft messages that were ignored, such as those of an older term, by reason."""

    @property
    def storage_status(self) -> StorageStatus:
        """Journal and snapshot statistics."""

    @property
    def snapshot_age(self) -> SnapshotAge | None:
        """The age of the last snapshot, or None if this node takes no snapshots now."""

    @property
    def backlog(self) -> BacklogStatus:
        """The memory held by applied entries that no snapshot covers yet."""

    @property
    def timing(self) -> TimingStatus:
        """The timeouts in force, and whether the disk is slow."""

    async def start(self) -> None:
        """Open the log and connect to the peers."""

    async def stop(self) -> None:
        """Close the log and all peer connections."""

    def update_peer_address(
        self, name: str, address: tuple[str, int], http: str = "", epoch: int = 0
    ) -> None:
        """Update a peer's Raft address and client URL from revision `epoch` of cluster.yml."""

    def refuse_older_peer(self, peer: str, release: str) -> None:
        """Disconnect a peer whose `release` is too old, and refuse it until it has restarted. Nothing more from it is delivered."""

    def on_peer_limits(self, peer: str, encoded: bytes) -> None:
        """Handle the initial limits that a peer reports, which a new node adopts."""

    def report_damage(self, reason: str) -> None:
        """Suspend the state machine until a peer's snapshot has replaced this node's damaged snapshot."""

    def set_paused_nodes(self, names: frozenset[str]) -> None:
        """Mark the nodes `names`, which may include this node, as accepting no log entries until their snapshots catch up."""

    def request_round(self) -> None:
        """Request a call of `Host.next_entry_payload` soon, if this node is the leader."""

    def confirm_read(self, on_confirmed: Callable[[], None]) -> bool:
        """Call `on_confirmed` once it is certain that the host's state, as it is now, has every committed entry.

        Only a leader that has applied its commits can confirm that; any other node returns False. The call never comes if the
        leader or the term changes first. All members must be newer than 0.8.0.
        """

    def send_to_peer(self, peer: str, payload: bytes) -> bool:
        """Send an application message; return False if the peer is disconnected or its buffer is full."""
