"""Unmodified pysyncobj 0.3.17, driven like Holdfast's kernel, for tests that show the faults that Holdfast corrects."""

from __future__ import annotations

import copy
import random
from collections.abc import Callable, Sequence
from typing import Any

import pysyncobj.syncobj as library
from pysyncobj import SyncObj, SyncObjConf, replicated
from pysyncobj.transport import Transport

from holdfast_coordinator.raft.core.pysyncobj_adapter import Peer
from holdfast_jepsen.doubles.memory_cluster import MemoryJournal


class _Wire(Transport):  # type: ignore[misc]
    def __init__(self) -> None:
        super().__init__(None, None, [])
        self.sent: list[tuple[str, dict[str, Any]]] = []

    def send(self, node: Peer, message: dict[str, Any]) -> bool:
        self.sent.append((node.id, copy.deepcopy(message)))
        return True


class Replica(SyncObj):  # type: ignore[misc]
    """A replicated list, written as pysyncobj's manual recommends."""

    def __init__(self, *args: Any, **kwargs: Any) -> None:
        super().__init__(*args, **kwargs)
        self.applied: list[Any] = []
        self.broken = False

    @replicated
    def put(self, item: Any) -> Any:
        self.applied.append(item)
        if self.broken:
            raise ValueError("after half of the work")
        return item


class StockNode:
    """One node of unmodified pysyncobj."""

    def __init__(
        self,
        name: str,
        peers: Sequence[str],
        *,
        clock: Callable[[], float],
        seed: int = 0,
        journal: Any = None,
        replica: type[SyncObj] = Replica,
        **conf: Any,
    ) -> None:
        self.clock = clock
        self.journal = journal if journal is not None else MemoryJournal()
        self.wire = _Wire()
        self.random = random.Random(seed)  # noqa: S311 - a seeded run
        places = {each: place for place, each in enumerate(sorted({name, *peers}))}
        self.peers = {each: PickledPeer(each, places[each]) for each in peers}
        settings = {
            "autoTick": False,
            "appendEntriesUseBatch": False,
            "raftMinTimeout": 0.4,
            "raftMaxTimeout": 0.8,
            "leaderFallbackTimeout": 0.8,
            "commandsWaitLeader": False,
            "logCompactionMinEntries": 10**9,
            "logCompactionMinTime": 10**9,
        } | conf
        self._enter()
        create_journal = library.createJournal
        library.createJournal = lambda _path: self.journal
        try:
            self.raft = replica(
                PickledPeer(name, places[name]),
                list(self.peers.values()),
                conf=SyncObjConf(**settings),
                transport=self.wire,
            )
        finally:
            library.createJournal = create_journal

    def _enter(self) -> None:
        library.monotonicTime = self.clock
        library.random = self.random if hasattr(self, "random") else random
        library.createPoller = lambda _kind: _NoPoller()
        library.PIPE_NOTIFIER_ENABLED = False

    @property
    def log(self) -> list[tuple[bytes, int, int]]:
        return self.journal[:]

    @property
    def term(self) -> int:
        return self.raft._SyncObj__raftCurrentTerm

    @property
    def is_leader(self) -> bool:
        return self.raft._isLeader()

    @property
    def applied(self) -> list[Any]:
        return self.raft.applied

    def put(self, item: Any, callback: Any = None) -> None:
        self._enter()
        self.raft.put(item, callback=callback)

    def on_peer_connected(self, peer: str) -> None:
        self._enter()
        self.wire._onNodeConnected(self.peers[peer])

    def on_peer_disconnected(self, peer: str) -> None:
        self._enter()
        self.wire._onNodeDisconnected(self.peers[peer])
        self.wire.sent = [item for item in self.wire.sent if item[0] != peer]

    def receive(self, peer: str, message: dict[str, Any]) -> None:
        self._enter()
        self.wire._onMessageReceived(self.peers[peer], message)

    def tick(self) -> None:
        self._enter()
        self.raft.doTick(0)

    def sync_and_send(self, deliver: Callable[[str, Sequence[Any]], None]) -> None:
        sent, self.wire.sent = self.wire.sent, []
        for peer, message in sent:
            deliver(peer, [message])

    def next_deadline(self) -> float | None:
        raft = self.raft
        if self.is_leader:
            return min(raft._SyncObj__newAppendEntriesTime, self.clock() + 0.02)
        return raft._SyncObj__raftElectionDeadline if raft._SyncObj__connectedNodes else None

    def take(self) -> list[tuple[str, dict[str, Any]]]:
        """Return the messages that the node has sent since the previous call."""
        sent, self.wire.sent = self.wire.sent, []
        return sent


class PickledPeer(Peer):
    """A picklable peer, needed because pysyncobj pickles nodes into its log."""

    def __getnewargs__(self) -> tuple[str, int]:
        return self.id, int(self) - 1


class _NoPoller:
    def subscribe(self, *_: object) -> None: ...
    def poll(self, _timeout: float) -> None: ...
