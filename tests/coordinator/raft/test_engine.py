"""Tests of starting, stopping and failing Raft engines, on real sockets and files in one event loop."""

from __future__ import annotations

import asyncio
import contextlib
import math
import random
import socket
import threading
from collections.abc import AsyncIterator, Callable, Collection
from pathlib import Path
from typing import NoReturn
from unittest.mock import Mock

import pytest
from one_node import JUST, LONGEST, SHORTEST, Node, follower
from raft_schedules import kernel
from recording_host import RecordingHost

from holdfast_coordinator.local_cluster import find_free_ports
from holdfast_coordinator.raft.core import pysyncobj_adapter, write_pipeline
from holdfast_coordinator.raft.core.messages import Append
from holdfast_coordinator.raft.engine import Engine, boot_clock
from holdfast_coordinator.raft.engine_config import EngineConfig
from holdfast_coordinator.raft.errors import AdminRefused, EngineFailure
from holdfast_coordinator.raft.membership.configuration import Member
from holdfast_coordinator.raft.scheduler import RoundScheduler
from holdfast_coordinator.raft.transport.peer_connection import SEND_BUFFER_HIGH_BYTES
from holdfast_coordinator.raft.transport.peer_network import PeerNetwork
from holdfast_jepsen.doubles.raft_driver import VirtualClock
from kit.waiting import until

pytestmark = pytest.mark.slow


class NoisyHost(RecordingHost):
    """A host that sets an event when it applies an entry or receives a message, so that tests need not poll."""

    def __init__(self) -> None:
        super().__init__()
        self.news = asyncio.Event()

    def apply(self, index: int, term: int, payload: bytes) -> Collection[str]:
        waits = super().apply(index, term, payload)
        self.news.set()
        return waits

    def on_message(self, peer: str, payload: bytes) -> None:
        super().on_message(peer, payload)
        self.news.set()

    def on_leader_change(self, leader: str | None, term: int) -> None:
        super().on_leader_change(leader, term)
        self.news.set()

    def on_peer_connected(self, peer: str) -> None:
        super().on_peer_connected(peer)
        self.news.set()

    async def until(self, condition: Callable[[], bool]) -> None:
        async with asyncio.timeout(50):
            while not condition():
                self.news.clear()
                await self.news.wait()


class Nodes:
    """A cluster of real Raft engines that run on the test's event loop."""

    def __init__(self, path: Path, count: int) -> None:
        names = [f"n{number}" for number in range(1, count + 1)]
        self.members = {
            name: ("127.0.0.1", port)
            for name, port in zip(names, find_free_ports(count), strict=True)
        }
        self.path = path
        self.hosts: dict[str, NoisyHost] = {}
        self.engines: dict[str, Engine] = {}

    def config(self, name: str, **changes: object) -> EngineConfig:
        settings: dict[str, object] = {
            "node": name,
            "cluster": "c",
            "secret": b"secret",
            "members": self.members,
            "data_dir": self.path / name,
            "heartbeat_ms": 40,
            "election_ms": (200, 400) if len(self.members) == 1 else (600, 1_200),
            "bootstrap": True,
        }
        return EngineConfig(**(settings | changes))  # type: ignore[arg-type]

    async def start(self, name: str, host: NoisyHost | None = None) -> Engine:
        self.hosts[name] = host if host is not None else NoisyHost()
        self.engines[name] = Engine(self.config(name), self.hosts[name], rng=random.Random(name))  # noqa: S311 - a seeded run
        await self.engines[name].start()
        return self.engines[name]

    async def stop(self, name: str) -> None:
        await self.engines.pop(name).stop()

    async def leader(self) -> str:
        """Wait until a leader has committed an entry in its own term, and return its name."""
        (name, *_) = await until(
            lambda: [name for name, each in self.engines.items() if each.has_own_term_commit]
        )
        return name

    async def stop_all(self) -> None:
        for name in list(self.engines):
            await self.stop(name)


@pytest.fixture
async def three(tmp_path: Path) -> AsyncIterator[Nodes]:
    nodes = Nodes(tmp_path, 3)
    for name in nodes.members:
        await nodes.start(name)
    yield nodes
    await nodes.stop_all()


async def test_three_engines_replicate_and_report_consistent_status(three: Nodes) -> None:
    leader = await three.leader()
    engine = three.engines[leader]
    three.hosts[leader].queue.extend(b"%d" % number for number in range(20))
    engine.request_round()
    for host in three.hosts.values():
        await host.until(lambda host=host: len(host.applied) == 20)  # type: ignore[misc]
        assert host.payloads == [b"%d" % number for number in range(20)]
    assert engine.is_leader
    assert engine.leader == leader
    assert engine.status.applied_index == engine.status.commit_index == engine.status.last_index
    assert max(engine.status.match_index.values()) == engine.status.last_index
    assert engine.connected_peers == frozenset(three.members) - {leader}
    assert engine.stats._journal.sync_count > 0
    assert engine.stats.frames_rejected == {}
    storage = engine.storage_status
    segments = list((three.path / leader).glob("*.segment"))
    assert storage.journal_segments == len(segments)
    assert storage.journal_bytes == sum(path.stat().st_size for path in segments)
    assert storage.log_entries == engine.status.last_index
    assert (storage.snapshot_index, storage.snapshot_bytes) == (0, 0)
    assert storage.snapshots == {"taken": 0, "failed": 0, "superseded": 0}
    follower = next(e for name, e in three.engines.items() if name != leader)
    assert follower.status.match_index == {}
    assert not follower.has_own_term_commit


async def test_application_messages_arrive_in_order_and_only_when_connected(three: Nodes) -> None:
    one, two = three.engines["n1"], three.hosts["n2"]
    await three.hosts["n1"].until(lambda: "n2" in three.hosts["n1"].connected)
    assert all(one.send_to_peer("n2", b"%d" % number) for number in range(100))
    await two.until(lambda: len(two.messages) == 100)
    assert two.messages == [("n1", b"%d" % number) for number in range(100)]
    assert not one.send_to_peer("n9", b"x")
    assert one.send_to_peer("n2", bytes(one.config.max_entry_bytes))
    with pytest.raises(ValueError, match="over the limit"):
        one.send_to_peer("n2", bytes(one.config.max_entry_bytes + 1))
    await three.stop("n2")
    await until(lambda: "n2" not in one.connected_peers)
    assert not one.send_to_peer("n2", b"x")


async def test_messages_to_a_peer_that_does_not_read_are_refused(three: Nodes) -> None:
    one = three.engines["n1"]
    await three.hosts["n1"].until(lambda: "n2" in three.hosts["n1"].connected)
    sent = 0
    while one.send_to_peer("n2", bytes(500_000)):
        sent += 1
        assert sent < 100
    assert sent > 3


async def test_send_buffer_accepts_messages_up_to_exact_limit(
    three: Nodes, monkeypatch: pytest.MonkeyPatch
) -> None:
    one = three.engines["n1"]
    await three.hosts["n1"].until(lambda: "n2" in three.hosts["n1"].connected)
    monkeypatch.setattr(PeerNetwork, "unsent_bytes", lambda *_: SEND_BUFFER_HIGH_BYTES - 10)
    assert [one.send_to_peer("n2", bytes(size)) for size in (11, 10)] == [False, True]


async def test_restarted_node_has_new_boot_number_and_replays_journal(three: Nodes) -> None:
    leader = await three.leader()
    three.hosts[leader].queue.append(b"x")
    three.engines[leader].request_round()
    await three.hosts[leader].until(lambda: three.hosts[leader].payloads == [b"x"])
    assert three.engines[leader].boot_number == 1
    await three.stop(leader)
    other = await three.leader()
    three.hosts[other].queue.append(b"y")
    three.engines[other].request_round()
    engine = await three.start(leader)
    assert engine.boot_number == 2
    host = three.hosts[leader]
    await host.until(lambda: host.payloads == [b"x", b"y"])


async def test_a_cluster_of_one_starts_serves_and_restarts(tmp_path: Path) -> None:
    nodes = Nodes(tmp_path, 1)
    for number in range(2):
        engine = await nodes.start("n1")
        await nodes.leader()
        nodes.hosts["n1"].queue.append(b"%d" % number)
        engine.request_round()
        host = nodes.hosts["n1"]
        await host.until(lambda host=host: len(host.applied) == number + 1)  # type: ignore[misc]  # noqa: B023
        await nodes.stop("n1")
    assert host.payloads == [b"0", b"1"]


async def test_d12_engine_stops_when_the_state_machine_raises_while_applying_an_entry(
    tmp_path: Path,
) -> None:
    class Fails(NoisyHost):
        def apply(self, index: int, term: int, payload: bytes) -> NoReturn:
            super().apply(index, term, payload)
            raise ValueError("half of the work")

    nodes = Nodes(tmp_path, 1)
    host = Fails()
    engine = await nodes.start("n1", host)
    await nodes.leader()
    host.queue.append(b"x")
    engine.request_round()
    async with asyncio.timeout(50):
        with pytest.raises(EngineFailure, match="half of the work"):
            await engine.failed
    assert not engine.is_leader
    assert engine.leader is None
    assert host.payloads == [b"x"]
    await nodes.stop("n1")
    again = NoisyHost()
    await nodes.start("n1", again)
    await again.until(lambda: again.payloads == [b"x"])
    await nodes.stop("n1")


def fill_disk(engine: Engine) -> None:
    """Make the next journal write fail synchronously, so that the followers cannot commit its entries first."""
    journal = engine._resources.journal
    assert journal is not None
    journal.sync()
    journal._writer = None
    journal.files.write = Mock(side_effect=OSError(28, "No space left on device"))


async def test_sole_voter_commits_through_the_writer_thread_and_stops_when_it_fails(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(write_pipeline, "LONG_WRITES_IN_PLACE_MAX", 0)
    nodes, threads = Nodes(tmp_path, 1), []
    engine, host = await nodes.start("n1"), nodes.hosts["n1"]
    host.queue.append(b"stored")
    await host.until(lambda: host.payloads == [b"stored"])

    def fail(_change: object) -> NoReturn:
        threads.append(threading.current_thread())
        raise OSError(28, "No space left on device")

    assert engine._resources.journal is not None
    monkeypatch.setattr(engine._resources.journal.files, "write", fail)
    host.queue.append(b"lost")
    engine.request_round()
    async with asyncio.timeout(50):
        with pytest.raises(EngineFailure, match="No space left"):
            await engine.failed
    await nodes.stop("n1")
    assert host.payloads == [b"stored"]
    assert [thread.is_alive() for thread in threads] == [False]


async def test_disk_error_stops_engine(three: Nodes) -> None:
    nodes = three
    leader = await nodes.leader()
    engine = nodes.engines[leader]
    fill_disk(engine)
    nodes.hosts[leader].queue.append(b"x")
    engine.request_round()
    async with asyncio.timeout(50):
        with pytest.raises(EngineFailure, match="No space left"):
            await engine.failed
    assert nodes.hosts[leader].payloads == []
    await nodes.stop(leader)
    del nodes.hosts[leader]
    assert await nodes.leader() != leader


async def test_disk_error_during_add_member_stops_the_engine_and_reports_unknown_outcome(
    three: Nodes,
) -> None:
    nodes = three
    leader = await nodes.leader()
    engine = nodes.engines[leader]
    fill_disk(engine)
    with pytest.raises(AdminRefused, match="No space left") as refused:
        await engine.admin.add_member(Member("n9", ("127.0.0.1", 9)))
    assert refused.value.code == "unknown"
    assert engine.failed.done()
    assert not engine.is_leader
    await nodes.stop(leader)
    del nodes.hosts[leader]
    assert await nodes.leader() != leader


async def test_port_in_use_fails_startup_and_unlocks_directory(tmp_path: Path) -> None:
    nodes = Nodes(tmp_path, 1)
    with socket.socket() as taken:
        taken.bind(nodes.members["n1"])
        taken.listen()
        with pytest.raises(EngineFailure, match=r"cannot listen on 127\.0\.0\.1:\d+ \(.*in use"):
            await nodes.start("n1")
    await nodes.start("n1")
    await nodes.leader()
    await nodes.stop_all()


async def test_startup_refuses_a_data_directory_that_is_in_use_or_belongs_to_another_node(
    tmp_path: Path,
) -> None:
    nodes = Nodes(tmp_path, 2)
    await nodes.start("n1")
    second = Engine(nodes.config("n2", data_dir=tmp_path / "n1"), RecordingHost())
    with pytest.raises(EngineFailure, match="in use"):
        await second.start()
    await nodes.stop("n1")
    third = Engine(nodes.config("n2", data_dir=tmp_path / "n1"), RecordingHost())
    with pytest.raises(EngineFailure, match="belongs to node n1"):
        await third.start()


@pytest.mark.parametrize(
    ("changes", "sentence"),
    [
        ({"node": "n7"}, "not among the members"),
        ({"heartbeat_ms": 50, "election_ms": (100, 200)}, "below a third"),
        ({"election_ms": (200, 100)}, "must be below the maximum"),
        ({"cluster": "x" * 256}, "over 255 bytes"),
    ],
)
async def test_invalid_engine_configuration_fails_startup_before_any_file_is_created(
    tmp_path: Path, changes: dict[str, object], sentence: str
) -> None:
    with pytest.raises(EngineFailure, match=sentence):
        await Engine(Nodes(tmp_path, 1).config("n1", **changes), RecordingHost()).start()
    assert list(tmp_path.iterdir()) == []  # noqa: ASYNC240 - a test may block


async def test_d25_stalled_follower_reads_sockets_before_starting_election(three: Nodes) -> None:
    """A follower whose event loop stalled for longer than an election timeout must first read its sockets.

    The leader's heartbeats may be waiting there, in which case the follower must not start an election.
    """
    leader = await three.leader()
    engine = next(engine for name, engine in three.engines.items() if name != leader)
    host = three.hosts[engine.node]
    await host.until(lambda: engine.leader == leader)
    assert engine._resources.kernel is not None
    elections, stalls = engine.stats.kernel.elections, engine.stats.stalls
    kernel = engine._resources.kernel
    engine._scheduler._clock = kernel._clock = kernel._replica.clock = lambda: boot_clock() + 30
    engine.request_round()
    await until(lambda: engine.stats.stalls != stalls)
    for _ in range(20):
        await asyncio.sleep(0)
    assert engine.stats.kernel.elections == elections


def driven(node: Node, tmp_path: Path) -> RoundScheduler:
    """Return a `RoundScheduler` for `node`, whose rounds the test runs by hand."""
    times = round(SHORTEST * 1000), round(LONGEST * 1000)
    config = Nodes(tmp_path, 1).config("n1", election_ms=times)
    resources = Mock(config=config, healthy_kernel=node.kernel)
    scheduler = RoundScheduler(resources, node.clock, lambda error: pytest.fail(repr(error)))
    scheduler.start(Mock(), Mock(stalls=0))
    scheduler._late_at = math.inf
    scheduler._journal_timer_at = node.clock.now + 10 * LONGEST
    return scheduler


def test_d25_event_loop_stall_right_after_a_heartbeat_does_not_start_an_election(
    tmp_path: Path,
) -> None:
    """A follower whose event loop stalls right after a heartbeat must not start an election before reading its sockets.

    Each heartbeat picks a new random election timeout. Here the new timeout is shorter than the previous one, and the
    stall outlasts only the new one.
    """
    node = follower()
    scheduler = driven(node, tmp_path)
    for node.dice.falls, stall in (1.0, 0.0), (0.0, (SHORTEST + LONGEST) / 2):
        assert node.kernel.receive("n2", Append(1, 1, 2, 1, 2, ()))
        node.clock.now += stall
        scheduler._run_round()
    assert node.kernel.is_election_due
    assert node.kernel.leader == "n2"


def test_scheduler_wakes_up_at_the_earliest_raft_deadline(tmp_path: Path) -> None:
    node = Node("n2", "n3")
    scheduler = driven(node, tmp_path)
    node.kernel.on_peer_disconnected("n2")
    node.kernel.on_peer_disconnected("n3")
    scheduler._run_round()
    assert scheduler._due_at > node.clock.now + 9 * LONGEST
    node.dice.falls = 1.0
    node.kernel.postpone_election()
    node.kernel.on_peer_connected("n2")
    scheduler._run_round()
    assert scheduler._due_at == pytest.approx(node.clock.now + LONGEST, abs=JUST * 2)


class TestSeams:
    """Tests that the engine starts only with the pysyncobj version and internals that it was written for."""

    def test_installed_pysyncobj_passes_compatibility_check(self) -> None:
        pysyncobj_adapter.check_library_compatibility()

    def test_other_pysyncobj_version_is_refused(self, monkeypatch: pytest.MonkeyPatch) -> None:
        monkeypatch.setattr(pysyncobj_adapter, "VERSION", "0.3.18")
        with pytest.raises(EngineFailure, match=r"install pysyncobj==0\.3\.17"):
            pysyncobj_adapter.check_library_compatibility()

    @pytest.mark.parametrize("name", pysyncobj_adapter.REQUIRED_METHODS)
    def test_missing_pysyncobj_method_is_named_in_error(
        self, name: str, monkeypatch: pytest.MonkeyPatch
    ) -> None:
        monkeypatch.delattr(pysyncobj_adapter.library.SyncObj, name)
        with pytest.raises(EngineFailure, match=name):
            pysyncobj_adapter.check_library_compatibility()

    @pytest.mark.parametrize("name", pysyncobj_adapter.REQUIRED_GLOBALS)
    def test_missing_patched_pysyncobj_name_is_named_in_error(
        self, name: str, monkeypatch: pytest.MonkeyPatch
    ) -> None:
        monkeypatch.delattr(pysyncobj_adapter.library, name)
        with pytest.raises(EngineFailure, match=name):
            pysyncobj_adapter.check_library_compatibility()

    def test_missing_pysyncobj_attribute_is_named_in_error(
        self, monkeypatch: pytest.MonkeyPatch
    ) -> None:
        monkeypatch.setattr(
            pysyncobj_adapter,
            "REQUIRED_ATTRIBUTES",
            (*pysyncobj_adapter.REQUIRED_ATTRIBUTES, "_SyncObj__renamed"),
        )
        with pytest.raises(EngineFailure, match="_SyncObj__renamed"):
            kernel("n1", ("n2",), clock=VirtualClock())


async def test_leader_that_is_asked_to_remove_itself_hands_over_its_leadership(
    three: Nodes,
) -> None:
    leader = await three.leader()
    with contextlib.suppress(AdminRefused):
        await three.engines[leader].admin.remove_member(leader)
    successor = await three.leader()
    assert successor != leader
    engine = three.engines[successor]
    assert (engine.status.members_index > 0) == (len(engine.status.members) < 3)


async def test_engine_refuses_requests_before_start_and_after_stop(three: Nodes) -> None:
    config = three.config("n1")
    idle = Engine(config, NoisyHost(), rng=random.Random(0))  # noqa: S311 - a seeded run
    assert idle.status.last_index == idle.status.members_index == 0
    assert not EngineConfig("n1", "c", b"secret", config.members, config.data_dir).bootstrap
    ended = three.engines["n1"]
    await three.stop("n1")
    for engine in (idle, ended):
        with pytest.raises(AdminRefused, match="is not running"):
            await engine.admin.open_backup()
        with pytest.raises(AdminRefused):
            await engine.admin.add_member(Member("n4"))
