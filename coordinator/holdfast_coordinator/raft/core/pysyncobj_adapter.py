"""The adapter around pysyncobj, and the only product module that imports it or names its private members.

`Raft` subclasses the library's node and overrides the methods that are unsafe or unused. `KernelTransport` is its transport and
passes every message to the kernel. A node refuses to start with another version of the library.

pysyncobj keeps its state in name-mangled attributes: `self.__x` in the library is `_SyncObj__x`, which a subclass can
override. `Raft` gives readable aliases to those that the kernel uses.

The library still sends, appends, acknowledges and commits entries. These of its private members are in use:

* Extended: `__connectedToAnyone` (D19), `__onBecomeLeader`, `__getEntries` (bounded batches, D5).
* Replaced: `__generateRaftTimeout`, `__getPrevLogIndexTerm` (D5), `__applyLogEntries` (D12), `_checkCommandsToApply` (D35).
* Disabled: `__tryLogCompaction` (D1), `__doApplyCommand`, `__loadDumpFile`, `_applyCommand` (D15, D34).
* Called: `__sendAppendEntries`; the transport's `_onMessageReceived`, `_onNodeConnected` and `_onNodeDisconnected`.
* Read: `__raftCurrentTerm`, `__connectedNodes`, `__raftLog`, `__transport`; a node's `_id`.
* Written: `__raftState`, `__raftLeader`, `__raftCommitIndex`, `__raftLastApplied`, `__raftElectionDeadline`, `__raftMatchIndex`,
  `__raftNextIndex`, `__lastResponseTime`, `__newAppendEntriesTime`, `__otherNodes`, `__readonlyNodes`, `__serializer`,
  `__numOneSecondDumps`.
* Module globals: `createJournal`, `createPoller` and `PIPE_NOTIFIER_ENABLED` during construction; `monotonicTime` permanently.
"""

from __future__ import annotations

from dataclasses import dataclass
from operator import attrgetter
from typing import TYPE_CHECKING, Any, Self

import pysyncobj.syncobj as library
from pysyncobj.node import Node
from pysyncobj.transport import Transport
from pysyncobj.version import VERSION

from holdfast_coordinator.raft.core.messages import ENTRIES_PER_APPEND_MAX
from holdfast_coordinator.raft.errors import EngineFailure

if TYPE_CHECKING:
    from collections.abc import Callable, Sequence

LIBRARY_VERSION = "0.3.17"

FOLLOWER, CANDIDATE, LEADER = 0, 1, 2
"""The numbers that pysyncobj uses for the three Raft roles."""

COMPACTION_DISABLED_THRESHOLD = 10**9
"""A threshold in seconds or entries that is high enough to disable pysyncobj's own compaction."""

REQUIRED_GLOBALS = (
    "createJournal",
    "createPoller",
    "monotonicTime",
    "PIPE_NOTIFIER_ENABLED",
    "SyncObjConf",
)
REQUIRED_METHODS = (
    "_SyncObj__applyLogEntries",
    "_SyncObj__connectedToAnyone",
    "_SyncObj__doApplyCommand",
    "_SyncObj__generateRaftTimeout",
    "_SyncObj__getEntries",
    "_SyncObj__getPrevLogIndexTerm",
    "_SyncObj__loadDumpFile",
    "_SyncObj__onBecomeLeader",
    "_SyncObj__sendAppendEntries",
    "_SyncObj__tryLogCompaction",
    "_applyCommand",
    "_checkCommandsToApply",
    "doTick",
)
REQUIRED_ATTRIBUTES = (
    "_SyncObj__numOneSecondDumps",
    "_SyncObj__raftLog",
    "_SyncObj__serializer",
    "_SyncObj__transport",
)


def check_library_compatibility() -> None:
    """Raise `EngineFailure` unless pysyncobj has the pinned version and the expected private members."""
    if VERSION != LIBRARY_VERSION:
        raise EngineFailure(
            f"pysyncobj {VERSION} is installed, but the engine needs exactly {LIBRARY_VERSION}; "
            f"install pysyncobj=={LIBRARY_VERSION}"
        )
    missing = [name for name in REQUIRED_GLOBALS if not hasattr(library, name)]
    missing += [name for name in REQUIRED_METHODS if not hasattr(library.SyncObj, name)]
    _raise_if_members_missing(missing)


def _raise_if_members_missing(missing: Sequence[str]) -> None:
    if missing:
        raise EngineFailure(
            f"pysyncobj {VERSION} lacks {', '.join(missing)}, which the engine relies on; "
            f"install an unchanged pysyncobj=={LIBRARY_VERSION}"
        )


@dataclass(frozen=True, slots=True)
class KernelCallbacks:
    """The kernel functions that the pysyncobj subclass calls."""

    send: Callable[[str, dict[str, Any]], None]
    """Callback that sends a pysyncobj message to a peer."""
    election_timeout: Callable[[], float]
    """Callback that returns an election timeout in seconds; first called from the library's constructor."""
    may_start_election: Callable[[], bool]
    """Callback that permits an election once the election deadline has passed."""
    became_leader: Callable[[], None]
    propose: Callable[[], None]
    """Callback that appends the host's pending entries to the log."""
    apply_committed: Callable[[], None]


class Peer(int, Node):  # type: ignore[misc]  # pysyncobj ships no types
    """A pysyncobj node identifier that hashes and compares as a small integer.

    Sets of nodes therefore have the same order in every process, regardless of PYTHONHASHSEED, and dictionary lookups
    are fast.
    """

    id = property(attrgetter("_id"))

    def __new__(cls, name: str, place: int) -> Self:
        """Create the identifier from the node's position in the sorted member list."""
        return int.__new__(cls, place + 1)  # never 0, which is falsy like a missing node

    def __init__(self, name: str, place: int) -> None:
        Node.__init__(self, name)

    __repr__ = Node.__repr__


class KernelTransport(Transport):  # type: ignore[misc]  # pysyncobj ships no types
    """A pysyncobj transport that exchanges messages with the kernel instead of sockets."""

    def __init__(self, send: Callable[[str, dict[str, Any]], None], peers: dict[str, Peer]) -> None:
        super().__init__(None, None, [])
        self._send = send
        self._peers = peers

    def send(self, node: Peer, message: dict[str, Any]) -> bool:
        """Pass an outgoing pysyncobj message to the kernel."""
        self._send(node.id, message)
        return True

    def deliver(self, peer: str, message: dict[str, Any]) -> None:
        """Pass a filtered incoming message to pysyncobj."""
        self._onMessageReceived(self._peers[peer], message)

    def mark_connected(self, peer: str) -> None:
        """Mark a peer as connected, so that pysyncobj sends to it."""
        self._onNodeConnected(self._peers[peer])

    def mark_disconnected(self, peer: str) -> None:
        """Mark a peer as disconnected, so that pysyncobj stops sending to it."""
        self._onNodeDisconnected(self._peers[peer])


class _NullPoller:
    """A no-op replacement for pysyncobj's socket poller; the event loop reads the sockets."""

    def subscribe(self, *_: object) -> None: ...
    def unsubscribe(self, *_: object) -> None: ...
    def poll(self, _timeout: float) -> None: ...


class _NullSerializer:
    """A no-op replacement for pysyncobj's snapshot serializer, which pickles and can clear the journal.

    With no data to send, the library emits an empty snapshot message. The kernel takes that as the signal that the peer
    needs a snapshot.
    """

    def checkSerializing(self) -> tuple[int, None]:
        return 0, None

    def cancelTransmisstion(self, _node: object) -> None: ...
    def getTransmissionData(self, _node: object) -> None: ...


_ATTRIBUTE_ALIASES = {
    "state": "raftState",
    "term": "raftCurrentTerm",
    "leader_node": "raftLeader",
    "commit_index": "raftCommitIndex",
    "last_applied": "raftLastApplied",
    "election_deadline": "raftElectionDeadline",
    "match_index": "raftMatchIndex",
    "next_index": "raftNextIndex",
    "heard_at": "lastResponseTime",
    "heartbeat_at": "newAppendEntriesTime",
    "connected": "connectedNodes",
    "voters": "otherNodes",
    "learners": "readonlyNodes",
}
"""Readable aliases for pysyncobj's private attributes."""


class Raft(library.SyncObj):  # type: ignore[misc]  # pysyncobj ships no types
    """Subclass of pysyncobj's node with the unsafe methods overridden, created by `open_raft`."""

    # Each slot also gets its alias as a second name, which is faster than a property.
    __slots__ = tuple(f"_SyncObj__{name}" for name in _ATTRIBUTE_ALIASES.values())

    state: int
    """This node's Raft role: FOLLOWER, CANDIDATE or LEADER."""
    term: int
    leader_node: Peer | None
    """The leader of the current term, or None if unknown."""
    commit_index: int
    last_applied: int
    election_deadline: float
    match_index: dict[Peer, int]
    """The last log index that each peer has acknowledged to this leader in this term."""
    next_index: dict[Peer, int]
    """The index of the next entry that this leader sends to each peer."""
    heard_at: dict[Peer, float]
    """For each peer, the time at which this leader sent the latest message that the peer responded to."""
    heartbeat_at: float
    """The time of the leader's next heartbeat."""
    connected: set[Peer]
    """The peers that pysyncobj may send to."""
    voters: set[Peer]
    """The other nodes that count towards a quorum."""
    learners: set[Peer]
    """The nodes that receive the log but do not count towards a quorum."""

    def __init__(
        self, callbacks: KernelCallbacks, node: Peer, peers: dict[str, Peer], conf: Any
    ) -> None:
        self._callbacks = callbacks
        port = KernelTransport(callbacks.send, peers)
        self.heartbeat_at = (
            0.0  # the library's constructor reads all attributes before setting this
        )
        super().__init__(node, list(peers.values()), conf=conf, transport=port)
        _raise_if_members_missing(
            [name for name in (*REQUIRED_ATTRIBUTES, *Raft.__slots__) if not hasattr(self, name)]
        )
        self._SyncObj__serializer = _NullSerializer()
        # With a stored commit index beyond the log, this node would commit new entries without a quorum (D7).
        self.commit_index = min(self.commit_index, self._SyncObj__raftLog[-1][1])
        # The scheduler runs the journal's timer. After a long suspend, the library's would fire on every tick.
        self._SyncObj__numOneSecondDumps = float("inf")

    @property
    def is_leader(self) -> bool:
        """Whether this node believes it is the leader."""
        return self.state == LEADER

    @property
    def leader(self) -> str | None:
        """The leader's name, or None if no leader is known."""
        node = self.leader_node
        return None if node is None else str(node.id)

    def replicate_soon(self) -> None:
        """Make the leader send appends in the next tick."""
        self.heartbeat_at = 0.0

    def set_quorum_check_timeout(self, seconds: float) -> None:
        """Set the time without responses from a quorum after which a leader steps down."""
        self.conf.leaderFallbackTimeout = seconds

    def resume_leading(self) -> None:
        """Undo the step-down of a failed quorum check; the term, log and match indices must be those of then."""
        self.state, self.leader_node = LEADER, self.selfNode
        self.replicate_soon()

    def send_appends(self) -> None:
        """Send each connected follower its missing entries, or a heartbeat, now."""
        self._SyncObj__sendAppendEntries()

    def _SyncObj__generateRaftTimeout(self) -> float:
        return self._callbacks.election_timeout()

    def _SyncObj__connectedToAnyone(self) -> bool:
        return self._callbacks.may_start_election() and super()._SyncObj__connectedToAnyone()

    def _SyncObj__onBecomeLeader(self) -> None:
        super()._SyncObj__onBecomeLeader()
        self._callbacks.became_leader()

    def _checkCommandsToApply(self) -> None:
        """Append the host's entries directly, because the library's queue could forward stale timestamps (D35)."""
        self._callbacks.propose()

    def _SyncObj__applyLogEntries(self) -> bool:
        """Apply committed entries through the kernel, because the library repeats one that raises (D12, D13)."""
        self._callbacks.apply_committed()
        return False  # the kernel decides when to send the new commit index

    def _SyncObj__doApplyCommand(self, command: bytes) -> None:
        raise EngineFailure("pysyncobj tried to unpickle a log entry; this is a bug in Holdfast")

    def _SyncObj__loadDumpFile(self, clearJournal: bool) -> None:
        raise EngineFailure("pysyncobj tried to load its own snapshot; this is a bug in Holdfast")

    def _SyncObj__tryLogCompaction(self) -> None:
        """Disable the library's log compaction, which `snapshot.compaction` replaces."""

    def _applyCommand(self, *_: object) -> None:
        raise EngineFailure("a command was put into pysyncobj's queue; this is a bug in Holdfast")

    def _SyncObj__getEntries(
        self, fromIDx: int | None, count: int | None = None, maxSizeBytes: int | None = None
    ) -> list[tuple[bytes, int, int]]:
        """Return a batch of log entries, bounded in count and size, without copying the rest of the log.

        Only the library's commit rule asks for a single entry. It has counted this leader's copy, durable or not, and does not
        commit an entry that it cannot read. So an entry is hidden from it until a quorum really has it on disk (D5).
        """
        if maxSizeBytes is None:
            if count == 1 and fromIDx is not None and not self._is_durable_on_quorum(fromIDx):
                return []
            entries: list[tuple[bytes, int, int]] = super()._SyncObj__getEntries(fromIDx, count)
            return entries
        batch: list[tuple[bytes, int, int]] = []
        size = 0
        for entry in super()._SyncObj__getEntries(fromIDx, count or ENTRIES_PER_APPEND_MAX):
            # Include the entry that reaches the size limit, as the library does, so that a batch is never empty.
            batch.append(entry)
            size += len(entry[0])
            if size >= maxSizeBytes:
                break
        return batch

    def _is_durable_on_quorum(self, index: int) -> bool:
        """Return whether entry `index`, which a quorum has if this leader's copy counts, is on the disks of a quorum."""
        if index <= self._SyncObj__raftLog.durable_index:
            return True
        copies = sum(self.match_index[voter] >= index for voter in self.voters)
        return 2 * copies > len(self.voters) + 1

    def _SyncObj__getPrevLogIndexTerm(self, nextNodeIndex: int) -> tuple[int, int]:
        """Return the index and term of the entry before an append, which `__getEntries` might hide."""
        log = self._SyncObj__raftLog
        return nextNodeIndex - 1, log[nextNodeIndex - 1 - log[0][1]][2]

    def set_voters_and_learners(self, voters: set[Peer], others: set[Peer]) -> None:
        """Set the other voters, and the learners (`others`), which pysyncobj calls readonly nodes.

        The library's own membership changes stay disabled: they let a new node vote immediately, and let two changes
        overlap.
        """
        new = (voters | others) - (self.voters | self.learners)
        for node in new:
            self.next_index[node] = int(self._SyncObj__raftLog[-1][1]) + 1
            self.match_index[node] = 0
            self.heard_at[node] = float("-inf")
        self.voters, self.learners = voters, others

    def advance_to_snapshot(self, index: int) -> None:
        """Advance the commit and applied indices to the last entry of a restored snapshot."""
        self.last_applied = max(self.last_applied, index)
        self.commit_index = max(self.commit_index, index)

    def append_command(self, command: bytes) -> int:
        """Append an entry to the leader's log, and return its index."""
        log = self._SyncObj__raftLog
        index = int(log[-1][1]) + 1
        log.add(command, index, self._SyncObj__raftCurrentTerm)
        return index


for _name, _slot in zip(_ATTRIBUTE_ALIASES, Raft.__slots__, strict=True):
    setattr(Raft, _name, Raft.__dict__[_slot])


def open_raft(
    callbacks: KernelCallbacks,
    *,
    node: str,
    peers: Sequence[str],
    journal: Any,
    clock: Callable[[], float],
    heartbeat_s: float,
    election_s: tuple[float, float],
    append_bytes: int,
) -> tuple[Raft, KernelTransport, dict[str, Peer]]:
    """Create the pysyncobj node on `journal`, and return it with its transport and its peers.

    The library's constructor has no parameters for the journal, the poller or the clock, so those module globals are
    patched while it runs.
    """
    check_library_compatibility()
    conf = library.SyncObjConf(
        autoTick=False,
        appendEntriesUseBatch=False,
        appendEntriesPeriod=heartbeat_s,
        raftMinTimeout=election_s[0],
        raftMaxTimeout=election_s[1],
        # A leader steps down after one election timeout without responses from a quorum (D20).
        leaderFallbackTimeout=election_s[1],
        connectionTimeout=election_s[1],
        appendEntriesBatchSizeBytes=append_bytes,
        commandsWaitLeader=False,
        dynamicMembershipChange=False,
        logCompactionMinEntries=COMPACTION_DISABLED_THRESHOLD,
        logCompactionMinTime=COMPACTION_DISABLED_THRESHOLD,
    )
    places = {name: place for place, name in enumerate(sorted({node, *peers}))}
    nodes = {name: Peer(name, places[name]) for name in sorted(peers)}
    before = {name: getattr(library, name) for name in REQUIRED_GLOBALS}
    try:
        library.createJournal = lambda _path: journal
        library.createPoller = lambda _kind: _NullPoller()
        library.PIPE_NOTIFIER_ENABLED = False
        library.monotonicTime = clock
        raft = Raft(callbacks, Peer(node, places[node]), nodes, conf)
    finally:
        for name, value in before.items():
            setattr(library, name, value)
    return raft, raft._SyncObj__transport, nodes


def set_clock(clock: Callable[[], float]) -> None:
    """Replace pysyncobj's module-level clock.

    Kernels in one process (in the simulator) share that global, so each sets its clock before it calls the library.
    This is safe because they all run on one thread.
    """
    library.monotonicTime = clock
