"""Tests of examples/go on real nodes, alone and beside Python workers that share its counter."""

from __future__ import annotations

import asyncio
import contextlib
import fcntl
import os
import re
import shutil
import subprocess
from pathlib import Path
from signal import SIGCONT, SIGSTOP

import pytest

import holdfast
from kit.requirements import cannot_run
from kit.waiting import until

pytestmark = pytest.mark.release

ROOT = Path(__file__).parents[3]
KEY = "counter"
TTL_SECONDS = 4
ROUNDS_MAX = 5000


@pytest.fixture(scope="module")
def program(external_programs, tmp_path_factory):
    go = shutil.which(ROOT / ".venv/lib/go/bin/go") or shutil.which("go")
    if not go:
        cannot_run("go", "Go is not installed; run tools/install/get_go.sh")
    binary = tmp_path_factory.mktemp("go") / "worker"
    subprocess.run(  # noqa: S603 - our own command
        [go, "build", "-buildvcs=false", "-o", binary],
        cwd=ROOT / "examples/go",
        env=os.environ | {"GOPROXY": "off", "GOTOOLCHAIN": "local", "CGO_ENABLED": "0"},
        timeout=240,
        check=True,
    )
    return binary


class Workers(contextlib.AsyncExitStack):
    """Workers in Go and Python that increment one counter. Each has a name and a log."""

    def __init__(self, program, folder):
        super().__init__()
        self._program, self._folder = program, folder
        self.counter = folder / "counter.txt"
        self.counter.touch()

    def read_log(self, name):
        return (self._folder / name).read_text()

    def read_writes(self, name):
        found = re.findall(r"wrote (\d+) with fence (\d+)\n", self.read_log(name))
        return [(int(value), int(fence)) for value, fence in found]

    def start_go(self, name, endpoints, *flags):
        command = [self._program, f"-endpoints={endpoints}", f"-ttl={TTL_SECONDS}s", *flags]
        with (self._folder / name).open("w") as log:
            process = subprocess.Popen(command, cwd=self._folder, stdout=log, stderr=log)  # noqa: S603 - our own workers
        self.callback(process.wait)
        self.callback(process.kill)
        return process

    def start_python(self, name, hf, tasks):
        log = self.enter_context((self._folder / name).open("w", buffering=1))
        return tasks.create_task(self._increment(hf, log))

    async def wait_for_progress(self, names):
        """Wait until each of the workers has written three more times."""
        goals = {name: len(self.read_writes(name)) + 3 for name in names}
        await until(
            lambda: [name for name in names if len(self.read_writes(name)) < goals[name]],
            lambda behind: not behind,
        )

    async def _increment(self, hf, log):
        for _ in range(ROUNDS_MAX):
            try:
                async with hf.lock(KEY, wait=30) as grant:
                    value = self._update_counter(grant.fence) + 1
                    await asyncio.sleep(0.01)  # the work, during which a second holder would show
                    self._update_counter(grant.fence, value)
                    print("wrote", value, "with fence", grant.fence, file=log)
            except holdfast.HoldfastError as error:
                print("failed:", repr(error), file=log)

    def _update_counter(self, fence, new_value=None):
        with self.counter.open("r+") as file:
            fcntl.flock(file, fcntl.LOCK_EX)
            highest, value = map(int, file.read().split() or (0, 0))
            assert fence >= highest, "another worker entered while a Python worker held the lock"
            file.seek(0)
            file.write(f"{fence:20} {new_value or value:20}\n")
        return value


async def wait_for_exit(process):
    return await until(process.poll, lambda status: status is not None)


async def find_leader(hf, cluster):
    return (await until(hf.status, lambda status: status.leader in cluster.running)).leader


async def test_go_and_python_workers_lose_no_update_through_a_leader_kill_and_pauses(
    program, new_cluster, tmp_path
):
    async with (
        new_cluster() as cluster,
        holdfast.connect(cluster.endpoints) as hf,
        Workers(program, tmp_path) as workers,
        asyncio.TaskGroup() as tasks,
    ):
        leader = await find_leader(hf, cluster)
        urls = [cluster.url(name) for name in sorted(cluster.names, key=leader.__ne__)]
        names = ["go0", "go1", "go2", "python0", "python1"]
        flags = ("-work=10ms", "-wait=1s", f"-rounds={ROUNDS_MAX}")
        for first, name in enumerate(names[:3]):  # each begins at another node
            workers.start_go(name, ",".join(urls[first:] + urls[:first]), *flags)
        pythons = [workers.start_python(name, hf, tasks) for name in names[3:]]
        await workers.wait_for_progress(names)

        # This holder works for longer than its TTL, so it must renew at another node.
        holder = workers.start_go("holder", ",".join(urls), "-ttl=6s", "-work=7s")
        await until(lambda: "read" in workers.read_log("holder"))
        await cluster.kill(leader)
        assert await wait_for_exit(holder) == 0, workers.read_log("holder")
        await workers.wait_for_progress(names)

        await cluster.start(leader)
        leader = await find_leader(hf, cluster)
        cluster.signal(leader, SIGSTOP)
        try:
            await workers.wait_for_progress(names)
        finally:
            cluster.signal(leader, SIGCONT)

        paused = workers.start_go("paused", cluster.endpoints, "-ttl=3s", "-work=3s")
        await until(lambda: "read" in workers.read_log("paused"))
        paused.send_signal(SIGSTOP)
        await workers.wait_for_progress(names)
        paused.send_signal(SIGCONT)
        assert await wait_for_exit(paused) == 1
        await workers.wait_for_progress(names)
        async with hf.lock(KEY, wait=30):  # no worker ends between a write and its line in the log
            for task in pythons:
                task.cancel()
            await workers.aclose()

    assert "the lock is lost" in workers.read_log("paused")
    assert workers.read_writes("paused") == []
    writes = sorted(each for name in [*names, "holder"] for each in workers.read_writes(name))
    values, fences = map(list, zip(*writes, strict=True))
    assert values == list(range(1, int(workers.counter.read_text().split()[1]) + 1))
    assert fences == sorted(set(fences))
    lines = "".join(map(workers.read_log, names)).splitlines()
    assert [line for line in lines if "stale" in line and "lost" not in line] == []


async def test_go_worker_stops_for_an_operator_a_higher_fence_and_a_silent_cluster(
    program, new_cluster, tmp_path
):
    async with (
        new_cluster(nodes=1) as cluster,
        holdfast.connect(cluster.endpoints) as hf,
        Workers(program, tmp_path) as workers,
    ):
        forced = workers.start_go("forced", cluster.endpoints, "-work=2m")
        await until(lambda: "read" in workers.read_log("forced"))
        await hf.force_release(KEY, reason="test", operator="test")
        assert await wait_for_exit(forced) == 1
        assert "the lock is lost" in workers.read_log("forced")

        workers.counter.write_text(f"{2**40} 7")
        assert await wait_for_exit(workers.start_go("stale", cluster.endpoints)) == 1
        assert "the fence is stale" in workers.read_log("stale")
        assert workers.counter.read_text() == f"{2**40} 7"
        assert (await hf.read_lock(KEY)).previous.failed

        workers.counter.write_text("")
        alone = workers.start_go("alone", cluster.endpoints, "-ttl=2s", "-work=2m")
        await until(lambda: "read" in workers.read_log("alone"))
        await cluster.kill("n1")
        assert await wait_for_exit(alone) == 1
        assert "the lock is lost" in workers.read_log("alone")
