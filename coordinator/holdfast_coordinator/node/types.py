"""The interface between the request handlers and a node, and the values that pass through it.

`Node` implements `NodePort`, as does a fake with which the HTTP layer is tested without Raft.
"""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Final, Literal, Protocol

from holdfast.protocol.cluster.releases import OLDER_RELEASE_ADVICE
from holdfast.table.operations import Acquire
from holdfast.table.outcomes import Overloaded
from holdfast_coordinator.raft.errors import AdminRefused
from holdfast_coordinator.raft.ports import AdminPort, SnapshotPayloadReader, StorageStatus

if TYPE_CHECKING:
    from collections.abc import Callable, Mapping, Sequence

    from holdfast.table.machine import Machine
    from holdfast.table.operations import Operation
    from holdfast.table.outcomes import Refused, TableOutcome
    from holdfast_coordinator.node.diagnostics.report import NodeReport

__all__ = [
    "AdminRefused",
    "ClusterStatus",
    "MemberAddressSource",
    "MovedMember",
    "NodePort",
    "NodeState",
    "NodeStatus",
    "Overloaded",
    "SnapshotPayloadReader",
    "StorageStatus",
    "Submission",
    "Unknown",
    "overload_refusal",
]

NodeState = Literal["leader", "follower", "candidate", "unreachable", "unknown"]

BELOW_SERVED_LEVEL: Final = f"this node has not reached a format level that it serves. If that lasts: {OLDER_RELEASE_ADVICE}"
"""Why a node does not serve early in its replay, or under a leader of the previous release that keeps the level low."""


@dataclass(frozen=True, slots=True)
class Unknown:
    """The outcome of an operation that may or may not take effect; retry with the same request id."""

    detail: str


class Submission:
    """A submitted operation awaiting its outcome; subclasses define how the outcome reaches the caller.

    Attributes:
        sequence: The operation's sequence number, or 0 until one is assigned.
        abandoned: Whether the caller has stopped waiting.
        is_first_try: Whether the client lets the node refuse a duplicate without the log (`duplicates`).
        is_answered: Whether no response is needed, because one was delivered or the caller disconnected.
    """

    __slots__ = ("abandoned", "admitted_ns", "is_first_try", "operation", "sequence")

    is_answered: bool

    def __init__(self, operation: Operation, admitted_ns: int = 0) -> None:
        self.operation = operation
        self.admitted_ns = admitted_ns
        self.sequence = 0
        self.abandoned = False
        self.is_first_try = False

    def respond(self, outcome: TableOutcome | Unknown) -> None:
        """Deliver the outcome to the caller; called at most once, and must be fast and not raise."""
        raise NotImplementedError

    def respond_if_pending(self, outcome: TableOutcome | Unknown) -> None:
        """Deliver the outcome unless the caller already has a response or has disconnected."""
        if not self.is_answered:
            self.respond(outcome)

    @property
    def delivered_outcome(self) -> TableOutcome | Unknown | None:
        """The outcome that was or is being delivered to the caller, or None."""
        return None

    @property
    def is_acquire_without_request_id(self) -> bool:
        """Whether the operation is an acquire without a request id, which its caller cannot safely retry."""
        return isinstance(self.operation, Acquire) and self.operation.request_id is None


def overload_refusal(retry_after_ms: int) -> Overloaded:
    """Build the refusal that an overloaded node returns, with its retry delay."""
    detail = "this node is overloaded; retry later"
    return Overloaded("overloaded", detail, retry_after_ms=retry_after_ms)


def removed_node_refusal(name: str) -> Overloaded:
    """Build the refusal by which a removed node sends callers to another node immediately."""
    detail = f"{name} was removed from the cluster; retry on another node"
    return Overloaded("no_leader", detail, retry_after_ms=0)


@dataclass(frozen=True, slots=True)
class NodeStatus:
    """The status of one cluster member, as the responding node sees it.

    `http` is a URL (`http://127.0.0.1:7601`) and `raft` is `host:port`. `match_index` is the last log index known to be
    on the member's disk; only the leader knows it for other members.
    """

    name: str
    http: str
    raft: str
    state: NodeState
    match_index: int | None = None
    votes: bool = True
    """Whether the member is a voter; False for a learner that is still catching up."""


@dataclass(frozen=True, slots=True)
class ClusterStatus:
    """One node's current view of the cluster, built without contacting its peers.

    `leader_changes` counts the newly elected leaders seen. `rejected` counts the rejected peer frames, `timed_out` the peer
    connections that timed out, and `dropped` the ignored Raft messages, each by reason. All start at 0 with the process and,
    like `storage`, are only for diagnostics.
    """

    node: str
    leader: str | None
    term: int
    nodes: tuple[NodeStatus, ...]
    commit_index: int
    applied_index: int
    cluster_time_ms: int
    cluster: str = ""
    epoch: int = 0
    """The version number of the address configuration that this node uses."""
    has_changed: bool = False
    """Whether members were added, removed or moved since bootstrap, so clients' node lists may be stale."""
    leader_changes: int = 0
    rejected: Mapping[str, int] = field(default_factory=dict)
    timed_out: Mapping[str, int] = field(default_factory=dict)
    dropped: Mapping[str, int] = field(default_factory=dict)
    storage: StorageStatus = field(default_factory=StorageStatus)
    is_paused: bool = False
    """Whether this node serves no clients until its snapshots have caught up (throttle.py)."""


@dataclass(frozen=True, slots=True)
class MovedMember:
    """A member's new addresses: the `http` URL, `raft` as `host:port`, and the latter parsed as `address`."""

    name: str
    http: str
    raft: str
    address: tuple[str, int]


class MemberAddressSource(Protocol):
    """A reloadable source of the cluster members' addresses."""

    @property
    def epoch(self) -> int:
        """The version number of the most recently loaded addresses."""

    def reload_addresses(self, connected: frozenset[str]) -> tuple[MovedMember, ...]:
        """Reload the addresses and return the members that moved, given the currently `connected` peers.

        Raises:
            AdminRefused: The new configuration was rejected, and nothing changed.
        """


class NodePort(Protocol):
    """The node interface used by the request handlers, always from the event loop thread."""

    @property
    def machine(self) -> Machine:
        """The local replica of the lock table; access raises `HalfAppliedError` while an entry is partly applied."""

    @property
    def is_table_readable(self) -> bool:
        """Whether the lock table may be read now, because no entry is partly applied."""

    async def readable_table(self) -> Machine:
        """Wait until no entry is partly applied, and return the local replica of the lock table.

        Read the table before the next `await`, and never modify it. On a damaged node, this waits for the repair.
        """

    async def table_for_diagnostics(self) -> Machine:
        """Return the lock table between two log entries. If the node's database is damaged, return an empty table at once."""

    @property
    def is_damaged(self) -> bool:
        """Whether this node's RocksDB record store is damaged or deleted. Such a node serves no clients until it is repaired."""

    @property
    def store_refusal(self) -> Refused:
        """The error to return to clients while this node's RocksDB record store is damaged or deleted."""

    @property
    def leader(self) -> str | None:
        """The current leader's name, or None if this node knows no leader."""

    @property
    def is_ready(self) -> bool:
        """Whether this node knows a leader and has applied nearly all committed entries."""

    @property
    def follows_log(self) -> bool:
        """Whether this node learns of new entries in time, so that clients may wait here for them. An election leaves it true."""

    @property
    def is_connected_to_quorum(self) -> bool:
        """Whether this node is ready, and connected to its leader and to a majority of the voters."""

    @property
    def lag_ms(self) -> int | None:
        """The milliseconds since this node had last applied all committed entries, or None if it never has."""

    async def submit(self, operation: Operation, tenant: str = "") -> TableOutcome | Unknown:
        """Replicate an operation on behalf of `tenant` and return its final outcome.

        A `no_leader` or `overloaded` refusal means that the operation had no effect; after `Unknown`, it may have had one.
        Cancelling the call tells the node that the client has disconnected. The node then removes the client from the lock's queue,
        and releases a lock that was acquired without a request id.
        """

    @property
    def is_at_served_level(self) -> bool:
        """Whether the lock table has reached the lowest format level that this node serves. It is lower early in the replay."""

    @property
    def is_full(self) -> bool:
        """Whether the node is at capacity, and refuses acquires except from tenants below their share."""

    def overload_retry_after_ms(self, tenant: str = "") -> int | None:
        """Return a retry delay in milliseconds if the tenant's acquire would be refused for overload, or None.

        This lets a handler refuse a request before parsing it.
        """

    def submit_all(self, submissions: Sequence[Submission], tenant: str = "") -> None:
        """Submit a batch of one tenant's operations, delivering each outcome through its submission.

        The rules of `submit` apply. An outcome may be delivered before this call returns.
        """

    def abandon(self, submission: Submission) -> None:
        """Withdraw a submission whose caller has disconnected, as cancelling `submit` does."""

    async def barrier(self) -> Refused | Unknown | None:
        """Wait until a read of the local lock table is linearizable; return None, or the failure."""

    @property
    def admin(self) -> AdminPort:
        """The operator commands."""

    async def add_member(self, name: str, raft: tuple[str, int], http: str) -> None:
        """Add a node as a learner that votes once it has caught up, or raise `AdminRefused`."""

    async def remove_member(self, name: str) -> None:
        """Remove a node from the cluster, or raise `AdminRefused`."""

    async def reload_addresses(self) -> int:
        """Reload the peers' addresses from the configuration and return its epoch, or raise `AdminRefused`."""

    def on_applied(self, callback: Callable[[], None]) -> Callable[[], None]:
        """Register a callback to run after each applied entry or snapshot, and return an unsubscribe function.

        The callback must be fast and must not raise.
        """

    def status(self) -> ClusterStatus:
        """Return this node's current view of the cluster."""

    @property
    def members_revision(self) -> int:
        """A counter, cheap to read, that increases when members are added, removed or moved."""

    def diagnostic_report(self) -> NodeReport:
        """Return this node's diagnostic report, which reads files and so is too slow for lock requests."""

    def session_ref(self, session: str) -> str:
        """Return a keyed hash of a session id that is identical on every node and cannot be used as the id."""
