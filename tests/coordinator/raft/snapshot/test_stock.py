"""Tests that show the snapshot faults of unmodified pysyncobj, which are why Holdfast replaces its serializer.

The deviation numbers are those of docs/internals/engine.md. The other modules in this folder test Holdfast's behaviour
under the same numbers.
"""

from __future__ import annotations

import gzip
import logging
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pysyncobj.pickle as library_pickle
import pysyncobj.syncobj as library
import pytest
from pysyncobj import SyncObj, SyncObjConf, replicated
from pysyncobj.config import SERIALIZER_STATE
from pysyncobj.node import Node
from pysyncobj.serializer import Serializer
from pysyncobj.transport import Transport

from holdfast_jepsen.doubles.memory_cluster import MemoryJournal
from holdfast_jepsen.doubles.raft_driver import VirtualClock


class _Wire(Transport):  # type: ignore[misc]
    def __init__(self) -> None:
        super().__init__(None, None, [])
        self.sent: list[dict[str, Any]] = []

    def send(self, _node: Node, message: dict[str, Any]) -> bool:
        self.sent.append(message)
        return True


class _NoPoller:
    def subscribe(self, *_: object) -> None: ...
    def poll(self, _timeout: float) -> None: ...


class Replica(SyncObj):  # type: ignore[misc]
    """A replicated list, written as pysyncobj's manual recommends."""

    def __init__(self, *args: Any, **kwargs: Any) -> None:
        super().__init__(*args, **kwargs)
        self.applied: list[Any] = []

    @replicated
    def put(self, item: Any) -> None:
        self.applied.append(item)


class Stock:
    """One node of unmodified pysyncobj."""

    def __init__(
        self,
        name: str,
        peers: list[str],
        *,
        clock: VirtualClock,
        journal: MemoryJournal,
        **conf: Any,
    ) -> None:
        self.clock = clock
        self.journal = journal
        self.wire = _Wire()
        self.peers = {each: Node(each) for each in peers}
        settings = {"autoTick": False, "commandsWaitLeader": False, "useFork": False} | conf
        create_journal = library.createJournal
        library.createJournal = lambda _path: journal
        try:
            self.raft = Replica(
                Node(name),
                list(self.peers.values()),
                conf=SyncObjConf(**settings),
                transport=self.wire,
            )
        finally:
            library.createJournal = create_journal
        for peer in self.peers.values():
            self.wire._onNodeConnected(peer)

    def tick(self, times: int = 1) -> None:
        for _ in range(times):
            self.clock.now += 3
            self.raft.doTick(0)

    def put(self, first: int, last: int) -> None:
        for number in range(first, last + 1):
            self.raft.put(number)
        self.tick(4)

    def receive(self, peer: str, **message: Any) -> None:
        self.wire._onMessageReceived(self.peers[peer], {"type": "append_entries", **message})

    @property
    def last_index(self) -> int:
        return self.journal[-1][1]


@pytest.fixture
def stock(monkeypatch: pytest.MonkeyPatch) -> Callable[..., Stock]:
    clock = VirtualClock()
    monkeypatch.setattr(library, "monotonicTime", clock)
    monkeypatch.setattr(library, "createPoller", lambda _kind: _NoPoller())
    monkeypatch.setattr(library, "PIPE_NOTIFIER_ENABLED", False)
    logging.getLogger("pysyncobj").setLevel(logging.CRITICAL + 1)

    def make(
        name: str = "n1", peers: tuple[str, ...] = (), journal: Any = None, **conf: Any
    ) -> Stock:
        kept = journal if journal is not None else MemoryJournal()
        return Stock(name, list(peers), clock=clock, journal=kept, **conf)

    return make


def dump_of(stock: Callable[..., Stock], path: Path, last: int) -> bytes:
    """Return the pysyncobj dump file of a node that has replicated the numbers 1 to `last`."""
    node = stock(fullDumpFile=str(path))
    node.tick(2)
    node.put(1, last)
    node.raft.forceLogCompaction()
    node.tick(2)
    return path.read_bytes()


def test_d1_stock_pysyncobj_loses_entries_after_a_crash_between_snapshot_and_log_compaction(
    stock, tmp_path
) -> None:
    """The unpatched Raft library pysyncobj loses acknowledged entries if it crashes just after taking a snapshot.

    It puts the snapshot in place in one step and shortens its log in a later step. The test restarts it between the two.
    """
    path = tmp_path / "dump"
    node = stock(fullDumpFile=str(path))
    node.tick(2)
    node.put(1, 10)
    node.raft.forceLogCompaction()
    node.raft._SyncObj__tryLogCompaction()  # the dump is written and renamed; the journal is cut by the next call
    for number in range(11, 16):
        node.raft.put(number)
    node.raft._checkCommandsToApply()
    node.raft._SyncObj__raftCommitIndex = node.last_index
    node.raft._SyncObj__applyLogEntries()
    assert node.raft.applied[-1] == 15, "acknowledged"
    again = stock(fullDumpFile=str(path), journal=node.journal)
    again.tick(4)
    assert again.raft.applied == list(range(1, 11))


def test_d10_stock_pysyncobj_discards_acknowledged_entries_when_a_snapshot_arrives_late(
    stock, tmp_path
) -> None:
    """In the unpatched Raft library pysyncobj, a delayed snapshot makes a follower discard newer log entries.

    Here a snapshot up to entry 11 reaches a follower that has already acknowledged the entries up to 20.
    """
    dump = dump_of(stock, tmp_path / "leader", 9)
    node = stock("n1", ("n2", "n3"), fullDumpFile=str(tmp_path / "follower"))
    entries = [(b"\x01", index, 1) for index in range(2, 21)]
    node.receive("n2", term=1, commit_index=1, entries=entries, prevLogIdx=1, prevLogTerm=0)
    assert node.last_index == 20
    node.receive("n2", term=1, commit_index=1, serialized=(dump, True, False))
    node.receive("n2", term=1, commit_index=1, serialized=(b"", False, True))
    assert node.last_index < 20


def test_d11_stock_pysyncobj_acks_unreadable_snapshot(stock, tmp_path) -> None:
    dump = dump_of(stock, tmp_path / "leader", 9)
    own = tmp_path / "follower"
    own.write_bytes(dump)
    node = stock("n1", ("n2", "n3"), fullDumpFile=str(own))
    node.receive("n2", term=1, commit_index=1, serialized=(dump[:100], True, False))
    node.receive("n2", term=1, commit_index=1, serialized=(dump[140:], False, False))
    node.receive("n2", term=1, commit_index=1, serialized=(b"", False, True))
    assert node.wire.sent[-1]["success"] is True
    assert node.raft.applied == []
    with pytest.raises((OSError, EOFError, ValueError, gzip.zlib.error)), gzip.open(own) as file:
        library_pickle.load(file)


def test_d16_stock_pysyncobj_starts_with_an_empty_state_when_its_snapshot_is_corrupt(
    stock, tmp_path
) -> None:
    path = tmp_path / "dump"
    node = stock(fullDumpFile=str(path))
    node.tick(2)
    node.put(1, 10)
    node.raft.forceLogCompaction()
    node.tick(3)
    path.write_bytes(b"damaged")
    again = stock(fullDumpFile=str(path), journal=node.journal)
    again.tick(4)
    assert again.raft._isLeader()
    assert 1 not in again.raft.applied


def test_d31_stock_pysyncobj_clears_journal_when_deserializer_returns_lists(
    stock, tmp_path
) -> None:
    """The unpatched Raft library pysyncobj clears its log if a custom snapshot reader returns lists instead of tuples.

    A reader that uses JSON or msgpack would do just that.
    """
    journal = MemoryJournal()
    for index in range(1, 22):
        journal.add(b"\x01", index, 1)
    path = tmp_path / "dump"
    path.write_bytes(b"anything")
    second, first = list(journal[1]), list(journal[0])
    node = stock(
        journal=journal,
        fullDumpFile=str(path),
        serializer=lambda _name, _data: None,
        deserializer=lambda _name: (second, first, []),
    )
    node.raft.doTick(0)
    assert len(journal) < 21


def test_d32_stock_pysyncobj_replaces_a_good_snapshot_with_a_stale_temporary_file(tmp_path) -> None:
    """The unpatched Raft library pysyncobj can replace a good snapshot with a leftover temporary file.

    It renames that file as soon as a custom snapshot writer returns, even if the writer has not written anything yet.
    """
    path = tmp_path / "dump"
    path.write_bytes(b"good")
    (tmp_path / "dump.tmp").write_bytes(b"stale")
    serializer = Serializer(
        str(path),
        1024,
        False,
        lambda _name, _data: None,
        None,
        lambda: SERIALIZER_STATE.SERIALIZING,
    )
    serializer.serialize((None, (b"", 2, 1), (b"", 1, 1), set()), 1)
    assert path.read_bytes() == b"stale"


def test_d23_stock_pysyncobj_is_configured_to_fork_for_snapshots_by_default() -> None:
    """By default, the Raft library pysyncobj forks its process to write a snapshot, which can deadlock.

    A mutex that another thread holds during a fork stays locked in the child. Holdfast starts a new interpreter instead.
    """
    assert SyncObjConf().useFork is True
