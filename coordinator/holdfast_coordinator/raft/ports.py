"""The port between the engine and its user, the host. The engine knows bytes; it does not know locks.

All calls come from the one event-loop thread. None of them may block. None may raise, except an `EngineFailure` if continuing
would be wrong: the engine then stops for good.
"""

from __future__ import annotations

from collections.abc import Collection, Generator, Mapping
from dataclasses import dataclass, field
from enum import Enum
from typing import TYPE_CHECKING, Final, Protocol

if TYPE_CHECKING:
    from holdfast_coordinator.raft.membership.configuration import Member


@dataclass(frozen=True, slots=True)
class StorageStatus:
    """What a node keeps on its disk, and how snapshots have gone since it started. For metrics only.

    `journal_bytes` is what its segments take, space reserved for what comes included; `log_entries` is what a start would
    replay at most; `snapshot_index` and `snapshot_bytes` are of the newest snapshot, 0 if there is none; `snapshots` counts the
    attempts to take one, by outcome; sent and installed are those that a leader gave to a peer.
    """

    journal_bytes: int = 0
    journal_segments: int = 0
    log_entries: int = 0
    snapshot_index: int = 0
    snapshot_bytes: int = 0
    snapshots: Mapping[str, int] = field(default_factory=dict)
    snapshots_sent: int = 0
    snapshots_installed: int = 0


class Unfinished(Enum):
    """See `Host.apply`."""

    UNFINISHED = "unfinished"


UNFINISHED: Final = Unfinished.UNFINISHED


class Host(Protocol):
    """The user of the engine (the node, or a test)."""

    def next_batch(self, term: int) -> bytes | None:
        """Called by a leader, repeatedly within one tick, until it answers None: the next entry, stamped now and appended in the
        same step (it never waits and never travels to another leader). `term` is the term in which it will be appended."""

    def apply(self, index: int, term: int, payload: bytes) -> Collection[str] | Unfinished:
        """A committed entry, exactly once for each index, in order of the log. Also called for the whole journal after a start.
        Returns the other nodes at which a caller waits for it. The leader tells those at once that it is committed.

        `UNFINISHED`: it is a long one, and the node must see to its peers meanwhile. The call is repeated in the next round,
        until it answers; the entry counts as applied only then. A process that ends before that begins the entry anew."""

    def restore(self, index: int, term: int, payload: bytes) -> Generator[None, None, None]:
        """The state after entry `index`, in place of all that was applied so far: at a start, before the first `apply`, or when a
        leader sent a snapshot. A generator, of which each step takes a few milliseconds at most, because the node must answer its
        leader meanwhile. Between its steps `apply` may be called with entries of the state so far; the last step takes over the
        new one, and the next `apply` is of `index + 1`. It may also be closed before its end, and has then changed nothing.

        May raise ValueError for what it cannot read: the node stops, and nothing on its disk was replaced."""

    def on_message(self, peer: str, payload: bytes) -> None:
        """An application message of an authenticated peer, in the order sent on the present connection."""

    def on_peer_connected(self, peer: str) -> None:
        """A connection to this peer is new: whatever was sent on an earlier one may be lost."""

    def on_leader(self, leader: str | None, term: int) -> None:
        """The known leader or the term changed. `leader` is a node's name, or None while there is none."""


class PayloadReader(Protocol):
    """The payload of a snapshot. The caller closes it."""

    def read(self, offset: int, length: int) -> bytes:
        """At most `length` bytes; none at the end."""

    def close(self) -> None: ...


class EnginePort(Protocol):
    """The engine, as its host uses it. Everything belongs to the one event-loop thread."""

    @property
    def boot(self) -> int:
        """How often this data directory has been opened; known once `start` has returned, and before the first `Host.apply`."""

    @property
    def is_leader(self) -> bool: ...

    @property
    def term(self) -> int: ...

    @property
    def last_index(self) -> int: ...

    @property
    def commit_index(self) -> int: ...

    @property
    def applied_index(self) -> int: ...

    @property
    def leader_commit_index(self) -> int | None:
        """How far the log is committed, as the leader of this term has said since this node last connected with it. None: it has
        not said yet, or may not know itself what the leaders before it committed."""

    @property
    def match_index(self) -> Mapping[str, int]:
        """What each peer is known to have on disk; empty unless this node leads."""

    @property
    def members(self) -> tuple[Member, ...]:
        """Who belongs to the cluster, and where they are; another object when that changes. Empty: whoever it was founded with."""

    @property
    def members_index(self) -> int:
        """Of the log entry that names the members; 0: they are the founders."""

    @property
    def connected_peers(self) -> frozenset[str]: ...

    @property
    def rejected(self) -> Mapping[str, int]:
        """How much of what peers sent was refused, by reason."""

    @property
    def storage(self) -> StorageStatus: ...

    async def start(self) -> None: ...

    async def stop(self) -> None: ...

    async def step_down(self) -> str:
        """Have the leader transfer its leadership to another node; the new leader's name. Raises `AdminRefused`."""

    async def replace_node(self, name: str) -> None:
        """Admit the data directory that `name` has now, in place of the one it had. Raises `AdminRefused`."""

    async def add_member(self, member: Member) -> None:
        """It belongs to the cluster from now on, and votes once it has caught up. Raises `AdminRefused`."""

    async def remove_member(self, name: str) -> None:
        """It belongs no more. Raises `AdminRefused`."""

    def move_peer(
        self, name: str, address: tuple[str, int], http: str = "", epoch: int = 0
    ) -> None:
        """`name` is reached at this host and port, and by callers at `http`, since cluster.yml has this epoch."""

    async def open_backup(self) -> tuple[bytes, PayloadReader]:
        """The head of a snapshot file of no less than what is applied here, and what follows it. Raises `AdminRefused`."""

    def wake(self) -> None:
        """There may be something to propose: `Host.next_batch` will be called soon, if this node leads."""

    def send(self, peer: str, payload: bytes) -> bool:
        """An application message. False: not sent, because the peer is not connected or its buffer is full."""
