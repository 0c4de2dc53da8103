"""Tests of the compactor subprocess that writes a snapshot, and of how the node runs it."""

from __future__ import annotations

import asyncio
import json
import random
import re
import select
import subprocess
import sys
from dataclasses import asdict, replace
from pathlib import Path
from typing import Any

import pytest
from snapshot_lives import Life, ListHost, MemoryDisk, Nodes

from holdfast_coordinator.raft.core.kernel import Kernel, KernelConfig
from holdfast_coordinator.raft.snapshot import forking
from holdfast_coordinator.raft.snapshot.compaction import (
    CompactionConfig,
    Compactor,
    first_retained_index,
)
from holdfast_coordinator.raft.snapshot.compactor import EXIT_PARENT_GONE
from holdfast_coordinator.raft.snapshot.job import SnapshotJob
from holdfast_coordinator.raft.snapshot.memory_limits import MemoryLimit
from holdfast_coordinator.raft.snapshot.snapshot_transfer import SnapshotReceiver
from holdfast_coordinator.raft.snapshot.snapshots import (
    SnapshotStore,
    compute_snapshot_info,
)
from holdfast_coordinator.raft.storage.datadir import DataDirectory
from holdfast_coordinator.raft.storage.journal import Journal
from holdfast_jepsen.doubles.raft_driver import VirtualClock
from kit.waiting import until

pytestmark = pytest.mark.slow

OWN = b"\x10"


# What is written.


def test_compactor_snapshot_matches_node_state() -> None:
    life = Life(MemoryDisk())
    for start in (0, 10, 20):
        life.propose(*(b"%d" % number for number in range(start, start + 10)))
        info = life.take_snapshot()
        assert life.store.load(info.index)[1] == life.host.snapshot()
        assert life.journal[0][1] == info.index - 2


# When, and what stays.


def test_compaction_retains_log_tail_before_snapshot() -> None:
    log = [(b"x" * 10, index, 1) for index in range(5, 30)]
    config = CompactionConfig(command=(), keep_entries=4, keep_bytes=1000)
    assert first_retained_index(log, 20, config) == 16
    assert first_retained_index(log, 20, replace(config, keep_bytes=25)) == 18
    assert first_retained_index(log, 20, replace(config, keep_bytes=1)) == 20
    assert first_retained_index(log, 20, replace(config, keep_entries=0)) == 20
    assert first_retained_index(log, 20, replace(config, keep_entries=100)) == 5


def test_slightly_lagging_peer_catches_up_from_entries_kept_after_compaction() -> None:
    nodes = Nodes(seed=5)
    leader = nodes.elect()
    away = next(name for name in nodes.names if name != leader)
    nodes.settle(*nodes.names)
    nodes.cluster.isolate(away)
    for number in range(30):
        nodes.propose(leader, b"%d" % number)
        nodes.cluster.run_for(0.01)
    nodes.settle(*(name for name in nodes.names if name != away))
    nodes.lives[leader].take_snapshot(keep=40)
    nodes.cluster.heal_all()
    nodes.settle(*nodes.names)
    assert nodes.lives[away].host.restored == []
    assert nodes.lives[away].host.state == nodes.lives[leader].host.state


# The process and the node.

LIST_PROCESS = """
import sys
from holdfast_coordinator.raft.snapshot import compactor
sys.exit(compactor.main(None))
"""


class RealLife(Life):
    """A single-node cluster on a real disk."""

    def __init__(self, path: Path) -> None:
        self.clock = VirtualClock()
        self.host = ListHost()
        self.directory = DataDirectory.open(path, cluster="c", node="n1")
        self.journal = Journal(self.directory)
        self.store = SnapshotStore(self.directory.files, cluster="c", life=self.directory.boot)
        self.kernel = Kernel(
            KernelConfig(node="n1", peers=()),
            self.journal,
            self.host,
            clock=self.clock,
            rng=random.Random(0),  # noqa: S311 - a schedule, not a secret
            snapshots=self.store,
        )
        self.failures: list[Exception] = []

    def compactor(self, command: tuple[str, ...], **config: Any) -> Compactor:
        return Compactor(
            CompactionConfig(command, keep_entries=3, **config),
            directory=self.directory,
            store=self.store,
            kernel=self.kernel,
            journal=self.journal,
            clock=self.clock,
            fail=self.failures.append,
        )

    def close(self) -> None:
        self.kernel.close()
        self.journal._destroy()
        self.directory.close()


@pytest.fixture
def real(tmp_path: Path) -> Any:
    lives: list[RealLife] = []

    def live() -> RealLife:
        lives.append(RealLife(tmp_path / "n1"))
        return lives[-1]

    yield live
    lives[-1].close()


@pytest.fixture
def list_process(tmp_path: Path) -> tuple[str, ...]:
    script = tmp_path / "process.py"
    script.write_text(LIST_PROCESS)
    return (sys.executable, str(script))


def words(count: int, start: int = 0) -> list[bytes]:
    return [b"%d" % number for number in range(start, start + count)]


async def test_node_runs_compactor_adopts_snapshot_and_trims_journal(
    real: Any, list_process: tuple[str, ...]
) -> None:
    life = real()
    life.propose(*words(40))
    compactor = life.compactor(list_process, after_entries=30)
    told: list[float] = []
    compactor.stats.observer = told.append
    compactor.start_if_due()
    taken = asyncio.ensure_future(compactor.take_snapshot_now())
    await asyncio.sleep(0)
    life.propose(*words(5, 40))  # while the process is at work
    info = await taken
    assert life.failures == []
    assert info == life.store.newest
    assert life.journal[0][1] == info.index - 3
    assert compactor.stats.taken == 1
    assert compactor.stats.counts_by_outcome() == {"taken": 1, "failed": 0, "superseded": 0}
    assert told == [compactor.stats.last_seconds]
    assert compactor.stats.last_bytes == info.length
    assert len(life.names) == 1
    assert await compactor.take_snapshot_now() is not None, (
        "the entries behind it are a reason if somebody asks"
    )
    assert await compactor.take_snapshot_now() is None, "there is nothing new"
    before = life.host.state
    life.close()
    again = real()
    again.propose()
    assert again.host.state == before


async def test_compactor_failure_is_logged_and_not_retried_immediately(
    real: Any, caplog: pytest.LogCaptureFixture
) -> None:
    life = real()
    life.propose(*words(40))
    for code in ("raise SystemExit('no luck')", "print('nonsense')", 'print(\'{"error": "bad"}\')'):
        compactor = life.compactor((sys.executable, "-c", code), after_entries=1)
        assert await compactor.take_snapshot_now() is None
        compactor.start_if_due()
        assert compactor._task is None
        assert compactor.stats.failed == 1
    assert "no luck" in caplog.text
    missing = life.compactor(("/no/such/program",))
    assert await missing.take_snapshot_now() is None
    assert (life.failures, life.names, life.journal[0][1]) == ([], [], 1)


async def test_killed_compactor_is_retried_with_backoff_until_success(
    real: Any, list_process: tuple[str, ...], tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    life = real()
    life.propose(*words(10))
    healthy = tmp_path / "healthy"
    command = (
        "sh",
        "-c",
        'test -e "$0" && exec "$@"; read job; kill -9 $$',
        str(healthy),
        *list_process,
    )
    compactor = life.compactor(command, after_entries=1)
    assert await compactor.take_snapshot_now() is None
    for delay in (30, 60, 120, 240, 300):
        life.clock.now += delay - 1
        compactor.start_if_due()
        assert compactor._task is None
        life.clock.now += 1.001
        compactor.start_if_due()
        assert compactor._task is not None
        assert await compactor.take_snapshot_now() is None
    healthy.touch()
    assert await compactor.take_snapshot_now() is not None
    healthy.unlink()
    life.propose(b"more")
    assert await compactor.take_snapshot_now() is None
    delays = re.findall(r"retried in (\d+) s.*SIGKILL.*more memory", caplog.text)
    assert delays == ["30", "60", "120", "240", "300", "300", "30"]
    assert life.failures == []


async def test_node_kills_compactor_before_cgroup_memory_limit(
    real: Any, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    life = real()
    life.propose(*words(10))
    (tmp_path / "memory.stat").write_text(f"anon {300 << 20}\n")
    (tmp_path / "grown").write_text(f"anon {1950 << 20}\n")
    limits = [MemoryLimit(tmp_path, "cgroup2", 2 << 30)]
    monkeypatch.setattr(forking, "find_memory_limits", lambda: limits)
    script = 'read job; echo warning; mv "$0/grown" "$0/memory.stat"; exec sleep 50'
    compactor = life.compactor(("sh", "-c", script, str(tmp_path)))
    assert await compactor.take_snapshot_now() is None
    assert compactor._process.returncode == -9
    assert "less than 128 MiB of the memory limit of 2048 MiB" in caplog.text
    assert (life.failures, compactor.stats.failed) == ([], 1)


async def test_compactor_is_preferred_oom_killer_victim(
    real: Any, monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    """If memory runs out, Linux must kill the subprocess that builds a snapshot rather than the node itself.

    The test also checks that a snapshot is still built when page cache fills the container's memory limit.
    """
    life = real()
    life.propose(*words(10))
    (tmp_path / "memory.stat").write_text(f"anon {700 << 20}\nfile {1348 << 20}\n")
    limits = [MemoryLimit(tmp_path, "cgroup2", 2 << 30)]
    monkeypatch.setattr(forking, "find_memory_limits", lambda: limits)
    check = """
assert sys.platform != "linux" or open("/proc/self/oom_score_adj").read() == "1000\\n"
sys.exit("""
    code = LIST_PROCESS.replace("\nsys.exit(", check)
    assert await life.compactor((sys.executable, "-c", code)).take_snapshot_now() is not None


@pytest.mark.parametrize("is_damaged", [False, True])
async def test_snapshot_is_due_at_once_only_if_startup_skipped_a_damaged_one(
    real: Any, list_process: tuple[str, ...], is_damaged: bool
) -> None:
    life = real()
    life.propose(*words(1))
    old = await life.compactor(list_process).take_snapshot_now()
    life.close()
    if is_damaged:
        life.store.path(old.index).write_bytes(b"damaged")
    life = real()
    life.propose(*words(2, 1))
    compactor = life.compactor(list_process)
    compactor.start_if_due()
    if compactor._task is not None:
        await compactor._task
    assert compactor.stats.taken == is_damaged
    await until(lambda: life.store.snapshot_indices() == [life.store.newest.index])


async def test_node_shutdown_kills_compactor(real: Any) -> None:
    life = real()
    life.propose(*words(10))
    compactor = life.compactor(
        (sys.executable, "-c", "import time; time.sleep(60)"), after_entries=1
    )
    compactor.start_if_due()
    await until(lambda: compactor._process is not None)
    await compactor.stop()
    assert compactor._process.returncode == -9
    assert life.failures == []


async def test_snapshot_installed_from_leader_supersedes_running_compaction(
    real: Any, list_process: tuple[str, ...]
) -> None:
    life = real()
    life.propose(*words(10))
    compactor = life.compactor(list_process, after_entries=1)
    taken = asyncio.ensure_future(compactor.take_snapshot_now())
    await asyncio.sleep(0)
    payload = json.dumps([[90, 1, "later"]]).encode()
    receiver = SnapshotReceiver(life.store)
    receiver.accept_offer(compute_snapshot_info(90, 1, payload))
    receiver.receive_chunk(90, 0, payload)
    life.kernel._installer.begin_loading(receiver.finish_if_complete(), "n2", 1)
    life.propose()
    assert await taken is None
    assert (life.store.newest.index, life.failures) == (90, [])
    assert compactor.stats.counts_by_outcome() == {"taken": 0, "failed": 0, "superseded": 1}
    assert life.names == [f"snapshot-{90:020d}"]


def test_d23_compactor_exits_when_parent_dies(real: Any, list_process: tuple[str, ...]) -> None:
    """The subprocess that builds a snapshot must exit when its node dies.

    The test closes the subprocess's stdin, which is what happens when the node is killed.
    """
    life = real()
    life.propose(*words(10))
    script = Path(list_process[1])
    hang = "compactor.os.fdopen = lambda *_: compactor.signal.pause()"
    script.write_text(script.read_text().replace("sys.exit(", f"{hang}\nsys.exit("))
    process = subprocess.Popen(  # noqa: S603 - our own interpreter
        list_process, stdin=subprocess.PIPE, stdout=subprocess.DEVNULL
    )
    assert process.stdin
    job = SnapshotJob(**{**asdict(life.job()), "data_dir": str(life.directory.path)})
    process.stdin.write(job.to_json().encode() + b"\n")
    process.stdin.flush()
    process.stdin.close()
    assert process.wait(timeout=50) == EXIT_PARENT_GONE
    assert life.names == []


@pytest.mark.skipif(sys.platform != "linux", reason="only Linux signals the death of a parent")
def test_compactor_dies_with_its_parent_without_having_to_notice(real, list_process):
    """The subprocess that builds a snapshot must die with its node, even if it gets no CPU time to notice the death.

    It normally notices that its stdin closes, so the test keeps stdin open.
    """
    life = real()
    life.propose(*words(10))
    script = Path(list_process[1])
    hang = (
        "compactor.os.fdopen = lambda *_: [print('writing', flush=True), compactor.signal.pause()]"
    )
    script.write_text(script.read_text().replace("sys.exit(", f"{hang}\nsys.exit("))
    job = SnapshotJob(**{**asdict(life.job()), "data_dir": str(life.directory.path)})
    command = ["/bin/sh", "-c", '"$@"; exit', "sh", *list_process]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as parent:  # noqa: S603 - our own interpreter
        parent.stdin.write(job.to_json().encode() + b"\n")
        parent.stdin.flush()
        assert parent.stdout.readline() == b"writing\n"
        parent.kill()
        assert select.select([parent.stdout], [], [], 30)[0], "the subprocess is still running"
        assert parent.stdout.read() == b""
