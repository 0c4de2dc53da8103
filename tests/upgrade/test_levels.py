"""Tests of when a cluster raises its format level, with three real nodes on a scripted log."""

from __future__ import annotations

import asyncio
from typing import Any

import msgpack
import pytest
from previous_release import PREVIOUS

from holdfast._version import PREVIOUS_RELEASE
from holdfast.table.formats import layouts
from holdfast.table.formats.codec import decode_entry, peek_format_level
from holdfast.table.formats.levels import (
    HIGHEST_LEVEL,
    LOWEST_SERVED_LEVEL,
    SUPPORTED_LEVELS,
    FormatLevelRange,
)
from holdfast.table.formats.snapshot import SnapshotUnreadable
from holdfast.table.limits.definitions import Limits
from holdfast.table.machine import Machine
from holdfast.table.operations import Acquire, Checkpoint, Entry, OpenSession, Operation, Origin
from holdfast.table.outcomes import Granted, Refused
from holdfast_coordinator.node.batcher import LogEntryBatcher
from holdfast_coordinator.node.node import Node
from holdfast_coordinator.node.peer_levels import (
    FormatLevelTracker,
    InvalidVersionReport,
    decode_version_report,
)
from holdfast_coordinator.raft.errors import EngineFailure
from holdfast_jepsen.doubles.entries import encode_entry
from holdfast_jepsen.doubles.scripted_engine import ScriptedEngine, ScriptedLog

OLD = FormatLevelRange(lowest=1, highest=1)
NEW = FormatLevelRange(lowest=1, highest=2)


class Log(ScriptedLog):
    """A scripted log whose nodes can be restarted. The nodes in `away` are disconnected."""

    def __init__(self) -> None:
        super().__init__()
        self.away: set[str] = set()

    def attach_host(self, name: str, host: Any) -> ScriptedEngine:
        before = self.engines.get(name)
        self.engines[name] = Engine(self, name, host)
        self.engines[name].boot_number = 1 if before is None else before.boot_number + 1
        return self.engines[name]


class Engine(ScriptedEngine):
    @property
    def connected_peers(self) -> frozenset[str]:
        log = self.log
        assert isinstance(log, Log)
        return frozenset(log.engines) - {self.name} - log.away

    def send_to_peer(self, peer: str, payload: bytes) -> bool:
        assert isinstance(self.log, Log)
        return not {peer, self.name} & self.log.away and super().send_to_peer(peer, payload)


class Cluster:
    names = ("n1", "n2", "n3")

    def __init__(self) -> None:
        self.now_ns = 10**12
        self.log = Log()
        self.nodes: dict[str, Node] = {}

    def start(self, name: str, known: FormatLevelRange) -> None:
        """Start a node that supports the `known` format levels, replay the log to it, and connect it to the running nodes."""
        node = Node(
            name,
            lambda node: self.log.attach_host(name, node),
            clock_ns=lambda: self.now_ns,
            limits=Limits(),
            cluster="test",
            members=dict.fromkeys(self.names, ("", "")),
            session_ref_key=b"test",
            levels=known,
        )
        self.nodes[name] = node
        self.log.away.discard(name)
        for other in self.nodes:
            if other != name and other not in self.log.away:
                self.nodes[other].on_peer_connected(name)
                node.on_peer_connected(other)

    def stop(self, name: str) -> None:
        self.log.away.add(name)

    async def settle(self) -> None:
        for _ in range(12):
            await asyncio.sleep(0)
            self.log.deliver_append_and_apply()

    async def done(self, name: str, operation: Operation) -> Any:
        task = asyncio.ensure_future(self.nodes[name].submit(operation))
        await self.settle()
        return task.result()

    @property
    def levels(self) -> list[int]:
        return [node.machine.level for node in self.nodes.values()]

    def written(self) -> list[int | None]:
        return [peek_format_level(payload) for _, payload in self.log.entries]


@pytest.fixture
async def cluster() -> Cluster:
    """Return a cluster of three nodes of the old version, with one open session."""
    cluster = Cluster()
    for name in cluster.names:
        cluster.start(name, OLD)
    cluster.log.elect("n1")
    await cluster.done("n1", OpenSession("s" * 32, 10_000))
    return cluster


async def test_format_level_rises_only_after_last_node_supports_it(cluster: Cluster) -> None:
    for name in ("n3", "n2", "n1"):
        cluster.stop(name)
        if name == "n1":
            cluster.log.elect("n2")
        await cluster.settle()
        assert set(cluster.written()) == {1}
        cluster.start(name, NEW)
        cluster.log.elect(cluster.log.leader)
    await cluster.settle()
    assert cluster.levels == [2, 2, 2]
    assert cluster.written().count(2) >= 1
    assert len({node.machine.state_hash() for node in cluster.nodes.values()}) == 1


async def test_offline_node_blocks_format_level_raise(cluster: Cluster) -> None:
    """A cluster must not switch to a newer data format while one of its nodes is offline.

    That node may come back with an old version of Holdfast, which could not read the newer format.
    """
    for name in cluster.names:
        cluster.stop(name)
    for name in ("n1", "n2"):
        cluster.start(name, NEW)
    cluster.log.elect("n1")
    await cluster.settle()
    assert cluster.levels[:2] == [1, 1]
    cluster.start("n3", OLD)
    cluster.log.elect("n1")
    await cluster.settle()
    assert cluster.levels == [1, 1, 1]
    assert set(cluster.written()) == {1}


async def test_version_report_from_earlier_connection_is_discarded(cluster: Cluster) -> None:
    """A leader must forget which data formats a node supports when that node reconnects, as it may have been downgraded.

    time 0: node n3 tells the leader that it supports format 2
    time 1: n3 restarts with the old version, and its report has not arrived yet
    time 2: n2, the last other old node, is upgraded; the cluster must stay at format 1
    """
    for name in ("n1", "n3"):
        cluster.stop(name)
        cluster.start(name, NEW)
    cluster.log.elect("n1")
    await cluster.settle()
    cluster.stop("n3")
    cluster.start("n3", OLD)
    cluster.log.messages = [said for said in cluster.log.messages if said[0] != "n3"]
    await cluster.settle()
    cluster.stop("n2")
    cluster.start("n2", NEW)
    await cluster.settle()
    assert cluster.levels == [1, 1, 1]
    assert set(cluster.written()) == {1}


def test_idle_leader_proposes_entry_to_raise_format_level() -> None:
    """An idle leader must propose a Raft entry to switch to a newer data format, but only one such entry at a time.

    Otherwise these entries would pile up in its log while it cannot reach a majority.
    """
    batcher = LogEntryBatcher(lambda: 0)
    batcher.begin_term(3)

    def build_next_entry_if_due(commit_index: int, *, raises: bool) -> bytes | None:
        return batcher.build_next_entry_if_due(
            3, last_index=8, commit_index=commit_index, has_deadlines=False, level=2, raises=raises
        )

    assert build_next_entry_if_due(8, raises=False) is None
    entry = build_next_entry_if_due(8, raises=True)
    assert entry is not None
    assert peek_format_level(entry) == 2
    assert build_next_entry_if_due(8, raises=True) is None
    assert build_next_entry_if_due(9, raises=True) is not None


async def test_node_stops_with_error_on_unsupported_format_level(cluster: Cluster) -> None:
    node = cluster.nodes["n3"]
    said = FormatLevelTracker("n1", cluster.names, NEW, "9.9").encode_report(2)
    newer = (
        r"has format level 2, but this version of holdfast supports levels up to 1; start the newer"
    )
    with pytest.raises(EngineFailure, match=f"the log of n1 {newer}"):
        node.on_message("n1", said)
    with pytest.raises(EngineFailure, match=f"log entry 9 {newer}"):
        node.apply(9, 1, encode_entry(Entry(1, 0, level=2)))
    raised = Machine(Limits())
    raised.apply(Entry(1, 0, level=2))
    with pytest.raises(EngineFailure, match=f"the snapshot of entry 9 {newer}"):
        list(node.load_snapshot(9, 1, raised.snapshot()))
    held = FormatLevelRange(1, 1, held=True).explain_unsupported(2) or ""
    assert "remove format_level_max" in held


def test_nodes_run_beside_the_previous_release_at_its_highest_level() -> None:
    assert PREVIOUS.level >= LOWEST_SERVED_LEVEL


async def test_first_entry_raises_an_old_log_to_the_served_level_while_a_node_is_down(
    cluster: Cluster,
) -> None:
    before = len(cluster.written())
    for name in cluster.names:
        cluster.stop(name)
    for name in ("n1", "n2"):
        cluster.start(name, SUPPORTED_LEVELS)
    del cluster.log.engines["n3"]
    cluster.log.elect("n1")
    await cluster.settle()
    assert set(cluster.written()[before:]) == {LOWEST_SERVED_LEVEL}
    assert cluster.levels[:2] == [LOWEST_SERVED_LEVEL] * 2


async def test_node_does_not_serve_while_an_older_leader_keeps_the_level_below_the_served_one(
    cluster: Cluster,
) -> None:
    for name, known in (("n2", NEW), ("n3", FormatLevelRange(lowest=2, highest=2))):
        cluster.stop(name)
        cluster.start(name, known)
    cluster.log.elect("n2")
    await cluster.settle()
    for node in cluster.nodes.values():
        node.run_housekeeping()
    assert cluster.levels == [1, 1, 1]
    assert [node.is_ready for node in cluster.nodes.values()] == [True, True, False]
    refused = await cluster.done("n3", Acquire(("low",), "low", 5_000))
    assert (refused.code, "remove format_level_max" in refused.detail) == ("no_leader", True)
    assert isinstance(await cluster.done("n2", Acquire(("low",), "low", 5_000)), Granted)


@pytest.mark.parametrize(
    ("version", "highest", "is_refused"),
    [
        ("0.1.0", 7, True),
        ("0.7.0", LOWEST_SERVED_LEVEL, True),
        (PREVIOUS_RELEASE, LOWEST_SERVED_LEVEL - 1, True),
        (PREVIOUS_RELEASE, LOWEST_SERVED_LEVEL, False),
        (f"{PREVIOUS_RELEASE}+local", LOWEST_SERVED_LEVEL, False),
        ("0.100.0", HIGHEST_LEVEL + 1, False),
        ("1.0.0", HIGHEST_LEVEL + 1, False),
    ],
)
async def test_peer_is_refused_only_below_the_previous_release_or_the_served_level(
    version: str, highest: int, is_refused: bool
) -> None:
    cluster = Cluster()
    cluster.start("n1", SUPPORTED_LEVELS)
    peer = FormatLevelTracker("n2", cluster.names, FormatLevelRange(1, highest), version)
    cluster.nodes["n1"].on_message("n2", peer.encode_report(1))
    release = f"it runs {version}, with format levels up to {highest}"
    assert cluster.log.engines["n1"].refused == ({"n2": release} if is_refused else {})


async def test_invalid_version_report_is_counted_and_ignored(cluster: Cluster) -> None:
    nonsense = (
        [2],
        [2, 0, 1, 1, ""],
        [2, 1, 101, 1, ""],
        [2, 1, 2, True, ""],
        [2, 1, 2, 1, "x" * 65],
    )
    for raw in nonsense:
        with pytest.raises(InvalidVersionReport):
            decode_version_report(msgpack.packb(raw))
        cluster.nodes["n1"].on_message("n2", msgpack.packb(raw))
    assert cluster.nodes["n1"].rejected_messages == len(nonsense)
    assert (
        decode_version_report(msgpack.packb([2, 1, 3, 2, "0.9", "of a later version"])).highest == 3
    )


async def test_newer_operation_is_refused_until_all_nodes_support_it(
    cluster: Cluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    """An operation that only newer versions understand must be refused until every node has been upgraded.

    A node must refuse it on arrival, and again if it reaches the Raft log anyway, so that all nodes keep the same state.
    """
    monkeypatch.setattr(layouts, "OPERATION_LEVELS", {Checkpoint: 2})
    younger = Checkpoint("s" * 32, 1, "note")
    await cluster.done("n1", Acquire(("k",), "s" * 32, request_id=1))
    refused = await cluster.done("n1", younger)
    assert isinstance(refused, Refused)
    assert refused.code == "conflict"
    machine = cluster.nodes["n1"].machine
    slipped = Entry(1, 0, ((Origin("n9", 1, 1), younger),))
    ((_, outcome),) = machine.apply(slipped)
    assert isinstance(outcome, Refused)
    assert machine.lock("k").checkpoint is None
    for name in cluster.names:
        cluster.stop(name)
        cluster.start(name, NEW)
    cluster.log.elect("n1")
    await cluster.settle()
    assert not isinstance(await cluster.done("n1", younger), Refused)


async def test_entry_with_older_format_level_does_not_lower_level(
    cluster: Cluster,
) -> None:
    machine = cluster.nodes["n1"].machine
    machine.apply(Entry(1, 0, level=2))
    machine.apply(Entry(2, 0, level=1))
    assert machine.level == 2
    assert Machine.restore(machine.snapshot()).level == 2


def test_snapshot_declares_required_format_level() -> None:
    machine = Machine(Limits())
    first = machine.snapshot()
    machine.apply(Entry(1, 0, level=2))
    assert (msgpack.unpackb(first)[0], msgpack.unpackb(machine.snapshot())[0]) == (2, 3)
    raw = msgpack.unpackb(machine.snapshot())
    for level in (1, 0, "2", True):
        raw[1][-1] = level
        with pytest.raises(SnapshotUnreadable, match="not a snapshot"):
            Machine.restore(msgpack.packb(raw))
    raw[1][-1] = HIGHEST_LEVEL + 1
    with pytest.raises(SnapshotUnreadable, match="start the newer version"):
        Machine.restore(msgpack.packb(raw))
    with pytest.raises(SnapshotUnreadable, match=r"version 4.* start the newer version"):
        Machine.restore(msgpack.packb([4, "whatever", "comes"]))


def test_entry_format_level_is_read_without_full_decoding() -> None:
    for level in (1, 2, 100):
        assert peek_format_level(encode_entry(Entry(1, 0, level=level))) == level
    assert decode_entry(encode_entry(Entry(3, 4, level=2))) == Entry(3, 4, level=2)
    for raw in (b"", b"\x95", b"\x95\x00", b"\x93\x01", msgpack.packb([101, 1, 0, []]), b"x1"):
        assert peek_format_level(raw) is None
