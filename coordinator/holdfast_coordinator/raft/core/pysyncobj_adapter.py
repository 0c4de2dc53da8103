"""pysyncobj behind its seams: the one module that imports it.

Rule: nothing here decides. `Raft` is the library's node; methods that are unsound or not needed are replaced. `Port` is its
transport and passes everything to the kernel. `check_seams` explains in a sentence if the installed library is not the expected
one.

pysyncobj keeps its state in name-mangled attributes. They are virtual: `self.__x` inside the library is `_SyncObj__x`, which a
subclass can replace. `Raft` gives those that the kernel uses readable names.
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
"""pysyncobj's names for what a node is."""

NEVER = 10**9
"""Seconds or entries after which compaction would begin; it never does, see `Raft`."""

MODULE_SEAMS = (
    "createJournal",
    "createPoller",
    "monotonicTime",
    "PIPE_NOTIFIER_ENABLED",
    "SyncObjConf",
)
METHOD_SEAMS = (
    "_SyncObj__applyLogEntries",
    "_SyncObj__connectedToAnyone",
    "_SyncObj__doApplyCommand",
    "_SyncObj__generateRaftTimeout",
    "_SyncObj__getEntries",
    "_SyncObj__loadDumpFile",
    "_SyncObj__onBecomeLeader",
    "_SyncObj__sendAppendEntries",
    "_SyncObj__tryLogCompaction",
    "_applyCommand",
    "_checkCommandsToApply",
    "doTick",
)
ATTRIBUTE_SEAMS = (
    "_SyncObj__connectedNodes",
    "_SyncObj__lastResponseTime",
    "_SyncObj__newAppendEntriesTime",
    "_SyncObj__numOneSecondDumps",
    "_SyncObj__otherNodes",
    "_SyncObj__raftCommitIndex",
    "_SyncObj__raftCurrentTerm",
    "_SyncObj__raftElectionDeadline",
    "_SyncObj__raftLastApplied",
    "_SyncObj__raftLeader",
    "_SyncObj__raftLog",
    "_SyncObj__raftMatchIndex",
    "_SyncObj__raftNextIndex",
    "_SyncObj__raftState",
    "_SyncObj__readonlyNodes",
    "_SyncObj__serializer",
)


def check_seams() -> None:
    """Raise `EngineFailure` unless pysyncobj is the version, and has the insides, that are used."""
    if VERSION != LIBRARY_VERSION:
        raise EngineFailure(
            f"pysyncobj {VERSION} is installed, but the engine needs exactly {LIBRARY_VERSION}; "
            f"install pysyncobj=={LIBRARY_VERSION}"
        )
    missing = [name for name in MODULE_SEAMS if not hasattr(library, name)]
    missing += [name for name in METHOD_SEAMS if not hasattr(library.SyncObj, name)]
    _refuse_missing(missing)


def _refuse_missing(missing: Sequence[str]) -> None:
    if missing:
        raise EngineFailure(
            f"pysyncobj {VERSION} lacks {', '.join(missing)}, which the engine relies on; "
            f"install an unchanged pysyncobj=={LIBRARY_VERSION}"
        )


@dataclass(frozen=True, slots=True)
class Callbacks:
    """What the kernel does for the library."""

    send: Callable[[str, dict[str, Any]], None]
    """A message to a peer."""
    election_timeout: Callable[[], float]
    """In seconds. Already called while `Raft` is made."""
    may_start_election: Callable[[], bool]
    """Asked when the deadline has passed."""
    became_leader: Callable[[], None]
    propose: Callable[[], None]
    """Append what the host has."""
    apply_committed: Callable[[], None]


class Peer(int, Node):  # type: ignore[misc]  # pysyncobj ships no types
    """A node that is the number of its place in the sorted cluster: sets of nodes keep one order in every process, whatever
    PYTHONHASHSEED says, and the library's many dictionaries of nodes compare and hash without a call of Python."""

    id = property(attrgetter("_id"))

    def __new__(cls, name: str, place: int) -> Self:
        return int.__new__(cls, place + 1)  # never 0, which would count as no node

    def __init__(self, name: str, place: int) -> None:
        Node.__init__(self, name)

    __repr__ = Node.__repr__


class Port(Transport):  # type: ignore[misc]  # pysyncobj ships no types
    """pysyncobj's transport: all it sends goes to the kernel. Peers are named."""

    def __init__(self, send: Callable[[str, dict[str, Any]], None], peers: dict[str, Peer]) -> None:
        super().__init__(None, None, [])
        self._send = send
        self._peers = peers

    def send(self, node: Peer, message: dict[str, Any]) -> bool:
        self._send(node.id, message)
        return True

    def deliver(self, peer: str, message: dict[str, Any]) -> None:
        """Give the library a message that the shield has let through."""
        self._onMessageReceived(self._peers[peer], message)

    def connected(self, peer: str) -> None:
        """The library may send to the peer."""
        self._onNodeConnected(self._peers[peer])

    def disconnected(self, peer: str) -> None:
        """The library may not send to the peer."""
        self._onNodeDisconnected(self._peers[peer])


class _NoPoller:
    """The driver reads sockets itself."""

    def subscribe(self, *_: object) -> None: ...
    def unsubscribe(self, *_: object) -> None: ...
    def poll(self, _timeout: float) -> None: ...


class _NoSnapshots:
    """Stands for the library's serializer, whole: it would pickle, and it clears journals (D1). It never
    has anything to send; the library then says so to the peer, which the kernel takes as the sign that
    the peer needs a snapshot."""

    def checkSerializing(self) -> tuple[int, None]:
        return 0, None

    def cancelTransmisstion(self, _node: object) -> None: ...
    def getTransmissionData(self, _node: object) -> None: ...


_NAMES = {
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
"""What `Raft` calls the attributes that the library keeps to itself."""


class Raft(library.SyncObj):  # type: ignore[misc]  # pysyncobj ships no types
    """The library's node. Make it with `open_raft`."""

    # A slot may have two names. So both sides read and write the same value, without a call of Python.
    __slots__ = tuple(f"_SyncObj__{name}" for name in _NAMES.values())

    state: int
    """FOLLOWER, CANDIDATE or LEADER."""
    term: int
    leader_node: Peer | None
    """The leader of the present term, as far as is known."""
    commit_index: int
    last_applied: int
    election_deadline: float
    match_index: dict[Peer, int]
    """Of a leader: up to where each peer has acknowledged the log in this term."""
    next_index: dict[Peer, int]
    """Of a leader: the entry that each peer is sent next."""
    heard_at: dict[Peer, float]
    """Of a leader: when each peer answered last."""
    heartbeat_at: float
    """When a leader sends its next appends, at the latest."""
    connected: set[Peer]
    """The nodes that may be sent something."""
    voters: set[Peer]
    """The other nodes that are counted."""
    learners: set[Peer]
    """Those that get the log, and are not."""

    def __init__(self, callbacks: Callbacks, node: Peer, peers: dict[str, Peer], conf: Any) -> None:
        self._callbacks = callbacks
        port = Port(callbacks.send, peers)
        self.heartbeat_at = 0.0  # the constructor looks at every attribute before it makes this one
        super().__init__(node, list(peers.values()), conf=conf, transport=port)
        _refuse_missing([name for name in ATTRIBUTE_SEAMS if not hasattr(self, name)])
        self._SyncObj__serializer = _NoSnapshots()
        # Entries that a journal says are committed, but does not have, would be committed again
        # by this node alone, as a leader (D7).
        self.commit_index = min(self.commit_index, self._SyncObj__raftLog[-1][1])
        # The driver has a timer of its own; the library's would catch up one call a tick after a
        # suspend of hours.
        self._SyncObj__numOneSecondDumps = float("inf")

    @property
    def is_leader(self) -> bool:
        """Whether this node leads the present term, as far as it knows."""
        return self.state == LEADER

    @property
    def leader(self) -> str | None:
        """The name of the leader."""
        node = self.leader_node
        return None if node is None else str(node.id)

    def replicate_soon(self) -> None:
        """A leader sends appends in the next tick."""
        self.heartbeat_at = 0.0

    def send_appends(self) -> None:
        """A leader sends each connected peer what it needs, now."""
        self._SyncObj__sendAppendEntries()

    def _SyncObj__generateRaftTimeout(self) -> float:
        return self._callbacks.election_timeout()

    def _SyncObj__connectedToAnyone(self) -> bool:
        return self._callbacks.may_start_election() and super()._SyncObj__connectedToAnyone()

    def _SyncObj__onBecomeLeader(self) -> None:
        super()._SyncObj__onBecomeLeader()
        self._callbacks.became_leader()

    def _checkCommandsToApply(self) -> None:
        """Stamp and append in one step (D35): the library's queue would forward what is stale."""
        self._callbacks.propose()

    def _SyncObj__applyLogEntries(self) -> bool:
        """Each entry once, whatever its apply does (D12, D13): the library counts an entry as
        applied only afterwards, so that an exception makes it apply the entry again."""
        self._callbacks.apply_committed()
        return False  # the kernel knows when followers have to hear of the new commit index

    def _SyncObj__doApplyCommand(self, command: bytes) -> None:
        raise EngineFailure("pysyncobj tried to unpickle a log entry; the engine is misassembled")

    def _SyncObj__loadDumpFile(self, clearJournal: bool) -> None:
        raise EngineFailure("pysyncobj tried to load a dump; the engine is misassembled")

    def _SyncObj__tryLogCompaction(self) -> None:
        """No compaction by the library: see compaction.py."""

    def _applyCommand(self, *_: object) -> None:
        raise EngineFailure("a command was put into pysyncobj's queue; the engine is misassembled")

    def _SyncObj__getEntries(
        self, fromIDx: int | None, count: int | None = None, maxSizeBytes: int | None = None
    ) -> list[tuple[bytes, int, int]]:
        """As the library's, but a batch is bounded in entries, and not cut from a copy of the
        whole rest of the log."""
        if maxSizeBytes is None:
            entries: list[tuple[bytes, int, int]] = super()._SyncObj__getEntries(fromIDx, count)
            return entries
        batch: list[tuple[bytes, int, int]] = []
        size = 0
        for entry in super()._SyncObj__getEntries(fromIDx, count or ENTRIES_PER_APPEND_MAX):
            # Always one, so that the library makes progress; never two that pass the limit, or
            # the batch would be larger than the library's own rule allows.
            batch.append(entry)
            size += len(entry[0])
            if size >= maxSizeBytes:
                break
        return batch

    def reconfigure(self, voters: set[Peer], others: set[Peer]) -> None:
        """From now on the library counts these voters beside this node. `others` get the log, and count for nothing: the library
        calls them readonly nodes. Its own way of changing members stays off: it lets a newcomer vote at once, and two changes
        overlap."""
        new = (voters | others) - (self.voters | self.learners)
        for node in new:
            self.next_index[node] = int(self._SyncObj__raftLog[-1][1]) + 1
            self.match_index[node] = 0
            self.heard_at[node] = float("-inf")
        self.voters, self.learners = voters, others

    def continue_from(self, index: int) -> None:
        """The state after entry `index` was given to the host otherwise: from a snapshot (D33)."""
        self.last_applied = max(self.last_applied, index)
        self.commit_index = max(self.commit_index, index)

    def append_command(self, command: bytes) -> int:
        """Append an entry of any of our types, and give its index. Only for a leader."""
        log = self._SyncObj__raftLog
        index = int(log[-1][1]) + 1
        log.add(command, index, self._SyncObj__raftCurrentTerm)
        return index


for _name, _slot in zip(_NAMES, Raft.__slots__, strict=True):
    setattr(Raft, _name, Raft.__dict__[_slot])


def open_raft(
    callbacks: Callbacks,
    *,
    node: str,
    peers: Sequence[str],
    journal: Any,
    clock: Callable[[], float],
    heartbeat_s: float,
    election_s: tuple[float, float],
    append_bytes: int,
) -> tuple[Raft, Port, dict[str, Peer]]:
    """Make the library's node on `journal`. Its constructor has no hooks for these things, so the
    module's names are replaced while it runs."""
    check_seams()
    conf = library.SyncObjConf(
        autoTick=False,
        appendEntriesUseBatch=False,
        appendEntriesPeriod=heartbeat_s,
        raftMinTimeout=election_s[0],
        raftMaxTimeout=election_s[1],
        # A leader that hears no majority for an election time is one no longer (D20).
        leaderFallbackTimeout=election_s[1],
        connectionTimeout=election_s[1],
        appendEntriesBatchSizeBytes=append_bytes,
        commandsWaitLeader=False,
        dynamicMembershipChange=False,
        logCompactionMinEntries=NEVER,
        logCompactionMinTime=NEVER,
    )
    places = {name: place for place, name in enumerate(sorted({node, *peers}))}
    nodes = {name: Peer(name, places[name]) for name in sorted(peers)}
    before = {name: getattr(library, name) for name in MODULE_SEAMS}
    try:
        library.createJournal = lambda _path: journal
        library.createPoller = lambda _kind: _NoPoller()
        library.PIPE_NOTIFIER_ENABLED = False
        library.monotonicTime = clock
        raft = Raft(callbacks, Peer(node, places[node]), nodes, conf)
    finally:
        for name, value in before.items():
            setattr(library, name, value)
    return raft, raft._SyncObj__transport, nodes


def set_clock(clock: Callable[[], float]) -> None:
    """The library reads time through a name in its module, which several kernels in one process
    share (simulators): each sets its own clock before it calls in. One thread, so this is sound."""
    library.monotonicTime = clock
