"""Tests that a data directory rolled back to an older copy is refused, and that intact directories are not."""

from __future__ import annotations

import asyncio
import random
import shutil
from collections.abc import AsyncIterator
from itertools import combinations
from pathlib import Path

import pytest
from gated_cluster import Gated
from recording_host import RecordingHost
from test_directory_gate import NAMES, Engines

from holdfast_coordinator.raft.engine import Engine
from holdfast_coordinator.raft.engine_config import EngineConfig
from holdfast_coordinator.raft.errors import AdminRefused
from holdfast_coordinator.raft.membership.evidence import Evidence, EvidenceFile, read_evidence
from holdfast_coordinator.raft.membership.peers import DIRECTORY_MISMATCH, ROLLED_BACK
from holdfast_coordinator.raft.storage import run_history
from holdfast_coordinator.raft.storage.run_history import Position, Run, RunHistory, record_run
from holdfast_coordinator.raft.transport import peer_network, run_frames
from holdfast_coordinator.raft.transport.frames import ConnectionRejected
from holdfast_coordinator.raft.transport.rejections import OLDER_RELEASE
from holdfast_jepsen.doubles.memory_disk import MemoryDisk
from kit.waiting import until

DATA = Path("/data")


class Copies(Engines):
    """A cluster of engines with short timeouts, whose data directories can be copied and rolled back."""

    async def start(self, name: str, *, bootstrap: bool = False, is_older: bool = False) -> Engine:
        config = EngineConfig(
            node=name,
            cluster="c",
            secret=b"secret",
            members=self.members,
            data_dir=self.path / name,
            bootstrap=bootstrap,
            heartbeat_ms=20,
            election_ms=(100, 200),
        )
        self.hosts[name] = RecordingHost()
        engine = self.engines[name] = Engine(config, self.hosts[name], rng=random.Random(name))  # noqa: S311 - a seeded run
        await engine.start()
        if is_older:  # the first releases have the same handshake, without the run frames
            assert engine._resources.network is not None
            engine._resources.network.rollback_detector = None
            engine._resources.network.disconnect_all()
        return engine

    def copy(self, name: str) -> None:
        shutil.copytree(self.path / name, self.path / "copy")

    async def roll_back(self, name: str) -> None:
        await self.stop(name)
        shutil.rmtree(self.path / name)
        shutil.copytree(self.path / "copy", self.path / name)

    async def commit(self, payload: bytes) -> None:
        """Wait until every running engine has applied `payload`, proposing it to each new leader."""

        def is_applied() -> bool:
            if all(payload in self.hosts[name].payloads for name in self.engines):
                return True
            if (leader := self.leader()) is not None and leader.status.term not in terms:
                terms.add(leader.status.term)
                self.hosts[leader.node].queue.append(payload)
                leader.request_round()
            return False

        terms: set[int] = set()
        await until(is_applied)

    async def replace(self, name: str) -> str:
        """Ask n1 to replace a node, retrying across elections, and return the refusal's text or an empty string."""
        async with asyncio.timeout(50):
            while True:
                await until(lambda: self.engines["n1"].leader is not None)
                try:
                    await self.engines["n1"].admin.replace_node(name)
                except AdminRefused as refused:
                    if refused.code == "conflict":
                        return str(refused)
                    await asyncio.sleep(0)
                else:
                    return ""

    def refused(self, by: str) -> dict[str, str]:
        return dict(self.engines[by].storage_status.refused_directories)


@pytest.fixture
async def cluster(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[Copies]:
    for name in ("REDIAL_SECONDS", "REFUSED_REDIAL_SECONDS"):
        monkeypatch.setattr(peer_network, name, (0.01, 0.03))
    engines = Copies(tmp_path)
    for name in NAMES:
        await engines.start(name, bootstrap=True)
    await engines.commit(b"first")
    yield engines
    for name in list(engines.engines):
        await engines.stop(name)


@pytest.mark.slow
async def test_node_with_a_rolled_back_data_directory_is_refused_until_replaced(
    cluster: Copies, caplog: pytest.LogCaptureFixture
) -> None:
    """A node whose data directory was reset to an older copy must be refused, however often it restarts afterwards.

    Here only n1 and n3 store a committed entry. Then n1 stops and n3 is reset, so n2 and n3 could elect a leader without
    that entry. n2 must refuse n3, because it has seen a start of n3 that the older copy does not record.
    """
    await cluster.stop("n3")
    cluster.copy("n3")
    await cluster.start("n3")
    await until(lambda: "n3" in cluster.engines["n2"].connected_peers)
    await cluster.stop("n2")
    await cluster.commit(b"grant")
    await cluster.stop("n1")
    await cluster.roll_back("n3")
    for _ in range(3):
        await cluster.start("n3")
        await cluster.stop("n3")
    stale = await cluster.start("n3")
    await cluster.start("n2")
    await until(lambda: cluster.refused("n2") == cluster.refused("n3") == {"n3": ROLLED_BACK})
    assert (stale.connected_peers, cluster.leader()) == (frozenset(), None)
    assert "n2 has seen a run that the directory does not record" in caplog.text
    assert "n2 refuses n3: the data directory of n3 was rolled back" in caplog.text

    await cluster.stop("n3")
    await cluster.start("n3")
    assert cluster.refused("n3") == {"n3": ROLLED_BACK}, "it knows before any handshake"
    await cluster.start("n1")
    await until(lambda: cluster.leader() is not None and bool(cluster.refused("n1")))
    assert "move the directory away" in await cluster.replace("n3")

    await cluster.stop("n3")
    shutil.rmtree(cluster.path / "n3")
    await cluster.start("n3")
    await until(
        lambda: cluster.refused("n1") == cluster.refused("n2") == {"n3": DIRECTORY_MISMATCH}
    )
    await cluster.replace("n3")
    await cluster.commit(b"last")
    assert b"grant" in cluster.hosts["n3"].payloads
    assert [cluster.refused(name) for name in NAMES] == [{}, {}, {}]


@pytest.mark.slow
async def test_stale_copy_of_running_node_is_refused_after_cluster_restart(
    cluster: Copies, caplog: pytest.LogCaptureFixture
) -> None:
    """A node must be refused if its data directory is reset to a copy that was taken while the node was running.

    Such a copy does record the node's latest start, so peers can detect the reset only by its missing Raft log entries.
    """
    await cluster.stop("n2")
    cluster.copy("n3")
    await cluster.commit(b"grant")
    await cluster.roll_back("n3")
    await cluster.stop("n1")
    await cluster.start("n1")
    await cluster.start("n3")
    await until(lambda: cluster.refused("n1") == {"n3": ROLLED_BACK})
    assert "n1 has seen" in caplog.text
    assert "has seen a run" not in caplog.text


@pytest.mark.slow
async def test_peer_without_run_frames_is_refused_as_an_older_release(
    cluster: Copies, caplog: pytest.LogCaptureFixture
) -> None:
    await cluster.stop("n2")
    older = await cluster.start("n2", is_older=True)
    await until(lambda: cluster.engines["n1"].stats.frames_rejected[OLDER_RELEASE] > 1)
    assert not older.connected_peers
    assert "stop all nodes, and start this release on their data directories" in caplog.text
    await cluster.stop("n2")
    await cluster.start("n2")
    await cluster.commit(b"upgraded")
    assert [cluster.refused(name) for name in NAMES] == [{}, {}, {}]


@pytest.mark.slow
async def test_peer_that_reported_an_older_release_is_refused_until_it_restarts(
    cluster: Copies,
) -> None:
    engine = cluster.engines["n1"]
    await until(lambda: "n2" in engine.connected_peers)
    engine.refuse_older_peer("n2", "it runs 0.7.0")
    await until(lambda: engine.stats.frames_rejected[OLDER_RELEASE] > 2)
    assert "n2" not in engine.connected_peers
    await cluster.stop("n2")
    await cluster.start("n2")
    await until(lambda: "n2" in engine.connected_peers)


def test_leader_refuses_a_follower_that_lost_entries_it_had_acknowledged() -> None:
    """A leader must refuse a follower that has lost acknowledged Raft log entries, even after the leader restarts.

    Here only the follower's log is reset to an older copy. Its other files are current, so the checks at connection time
    notice nothing.
    """
    cluster = Gated()
    leader = cluster.elect()
    follower = next(name for name in NAMES if name != leader)
    copy = cluster.places[follower].journal.copy_after_crash()
    cluster.propose(leader, b"grant")
    cluster.run_for(0.5)
    cluster.crash(follower)
    cluster.places[follower].journal = copy
    cluster.start(follower)
    cluster.run_for(0.5)
    assert cluster.kernel(leader).match_index[follower] == 0
    assert not cluster.are_connected(leader, follower)
    registry = cluster.places[leader].open_registry(leader, bootstrap=False)
    theirs = cluster.books[follower].build_introduction()
    assert registry.check_peer(follower, theirs).code == DIRECTORY_MISMATCH


SEEN = Evidence("id", 1, b"first", term=5, has_voted=True, acknowledged=20, committed=10)
FIRST_RUN = Run(1, b"first", Position(0, has_voted=False, last_index=1))


@pytest.mark.parametrize(
    ("position", "loss"),
    [
        ((5, True, 20), None),
        ((6, False, 10), None),  # the leader of term 6 has truncated uncommitted entries
        ((4, True, 30), "term 5"),
        ((5, False, 20), "a vote in term 5"),
        ((5, True, 19), "log entry 20"),
        ((6, True, 9), "log entry 10"),
    ],
)
def test_rollback_is_reported_only_when_a_peer_lost_state_that_raft_must_keep(
    position: tuple[int, bool, int], loss: str | None
) -> None:
    """A data directory counts as reset to an older copy only if it lost a term, vote or entry that Raft must keep.

    Such a loss must be detected even if the directory's node has caught up from other peers since it restarted.
    """
    then, caught_up = Position(*position), Position(9, has_voted=True, last_index=99)
    for found in (
        SEEN.find_loss(RunHistory(1, [FIRST_RUN]), then),
        SEEN.find_loss(RunHistory(1, [FIRST_RUN, Run(2, b"second", then)]), caught_up),
    ):
        assert found is None if loss is None else str(found).startswith(loss)


def test_corrupt_or_trimmed_boot_history_is_not_mistaken_for_a_disk_rollback(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(run_history, "RUNS_MAX", 2)
    disk = MemoryDisk()
    files = disk.open_directory(DATA)
    for boot in (1, 2, 3):
        history = record_run(files, Run(boot, b"%d" % boot, FIRST_RUN.start))
    assert [history.lacks(boot, b"2") for boot in (1, 2, 3, 4)] == [False, False, True, True]
    disk.corrupt_file(DATA, "runs", disk.file_contents(DATA, "runs")[:-5])
    history = record_run(files, Run(4, b"4", FIRST_RUN.start))
    assert [history.lacks(boot, b"other") for boot in (3, 4)] == [False, True]


def test_last_seen_peer_term_survives_a_process_kill_and_once_fsynced_a_power_cut() -> None:
    disk = MemoryDisk()
    file = EvidenceFile(disk.open_directory(DATA))
    for term, sync in enumerate((True, False, True, False, False), 1):
        file.by_peer["n2"] = Evidence("id", term=term)
        file.save(sync=sync)
    assert EvidenceFile(disk.copy_after_process_kill().open_directory(DATA)).by_peer["n2"].term == 5
    torn = [each._replace(data=each.data[:12]) for each in disk.unsynced]
    terms = {
        read_evidence(disk.copy_after_power_cut(survivors).open_directory(DATA))["n2"].term
        for count in range(3)
        for survivors in combinations([*disk.unsynced, *torn], count)
    }
    assert terms == {3, 4, 5}


@pytest.mark.parametrize(
    "body", [b"", b"\x91\xff", b"\x91\xc3", b"\x91" * 900, b"\x92\x01\x01\x01"]
)
def test_malformed_rollback_detection_frame_raises_connection_rejected(body: bytes) -> None:
    with pytest.raises(ConnectionRejected):
        run_frames.decode_introduction(body)
    with pytest.raises(ConnectionRejected):
        run_frames.decode_progress(run_frames.PROGRESS_PREFIX + body)
