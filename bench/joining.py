"""How long callers wait while a cluster that holds a million locks gets another node, and loses one.

    python bench/joining.py              some four minutes, one of them to make the locks
    python bench/joining.py --quick      20,000 locks

Three nodes begin with the state in which the locks are held. Workers take and release others all the time, through the Python
client. The cycles a second and the longest acquire are counted before a node joins, from its start until it votes, and around a
leadership transfer, the removal of a node that follows, and that of the one that leads.

Rule: each figure is compared with the same load a moment before, in the same run. All nodes and the workers share this
machine, which real nodes do not. So two nodes join: the first gives way to all others, and gets little more than the CPU that they
leave (what is left is the cost of the design); the second takes its part from them. Each row names the cores that
the old nodes, the new one and the workers used.
"""

from __future__ import annotations

import argparse
import asyncio
import contextlib
import itertools
import os
import sys
import tempfile
import time
from collections.abc import AsyncIterator
from dataclasses import asdict, dataclass
from pathlib import Path
from typing import Any

import aiohttp
import uvloop
from measuring import Tape, answer, cpu_seconds, family, parser, say

import holdfast
from holdfast.table.machine import Machine
from holdfast.table.operations import Acquire, Entry, OpenSession, Origin
from holdfast_coordinator import config as cluster_config
from holdfast_coordinator.local_cluster import LocalCluster
from holdfast_coordinator.raft.storage.seeding import InitialState, seed_data_directories

LOCKS, QUICK_LOCKS = 1_000_000, 20_000
WORKERS = 64
SESSIONS = 8
DAY_MS = 24 * 3600 * 1000
BASE_SECONDS, QUICK_BASE_SECONDS = 20.0, 3.0
AROUND_SECONDS = 3.0
"""Of load before and after a removal: the longest time without a grant is found in between."""
JOIN_SECONDS_MAX = 600.0
GIVES_WAY = 15
"""By so much nicer, a process gets a thirtieth of a core that another one wants."""
APART = "three nodes", "a fourth joins, apart"
TOGETHER = "four nodes", "a fifth joins"
"""Before and while. See the rule above."""
SETTINGS = "limits:\n  keys_held_max: 1100000\n"


@dataclass(frozen=True, slots=True)
class Row:
    """One stretch of the run. Milliseconds: the longest acquire, and the longest time in which nobody got a lock."""

    what: str
    seconds: float
    per_second: float
    acquire_max_ms: float
    acquire_p99_ms: float
    without_grant_ms: float
    cpu_nodes: float
    cpu_new_node: float
    cpu_workers: float


Reading = tuple[float, dict[str, float], float]
"""The time, and the CPU seconds so far of each node and of the workers."""


def seed(config_path: Path, locks: int) -> None:
    """Write the data directories of all nodes: so many locks are held, by a few sessions that last longer than this."""
    config = cluster_config.load(config_path, {})
    machine = Machine(config.machine_limits)
    sessions = [f"holds-{number}-0123456789abcdef" for number in range(SESSIONS)]
    operations = itertools.chain(
        (OpenSession(session, DAY_MS, owner="bench") for session in sessions),
        (
            Acquire((f"payments/{number:08d}/collect",), sessions[number % SESSIONS])
            for number in range(locks)
        ),
    )
    for sequence, operation in enumerate(operations, 1):
        machine.apply(Entry(1, 0, ((Origin("filler", 1, sequence), operation),), 1_700_000_000_000))
    if machine.counts().holds != locks:
        raise RuntimeError("not every lock was granted")
    directories = {node.name: node.data_dir for node in config.nodes}
    seed_data_directories(
        InitialState(config.cluster_id, 1, 1, machine.snapshot()), directories, list(directories)
    )


class Load:
    """Workers that take and release locks of their own, all the time, through a client that is given all nodes."""

    def __init__(self, cluster: LocalCluster, workers: int) -> None:
        self._cluster = cluster
        self.newest = ""
        """The node whose CPU is counted for itself."""
        self._tape = Tape(workers)
        self._asked: dict[int, float] = {}
        """When the acquires began that have not ended."""
        self._began = self._read()
        self._stretches: list[tuple[str, str, Tape, Reading, Reading]] = []

    @contextlib.asynccontextmanager
    async def running(self) -> AsyncIterator[None]:
        endpoints = self._cluster.endpoints
        async with holdfast.connect(endpoints) as client, asyncio.TaskGroup() as group:
            for number in range(self._tape.workers):
                group.create_task(self._work(client, number))
            try:
                yield
            finally:
                self._tape.stopping = True

    async def _work(self, client: holdfast.AsyncClient, number: int) -> None:
        key = f"cycles/{number}"
        while not self._tape.stopping:
            self._asked[number] = asked = time.perf_counter()
            if not await client.acquire_lock(key, 0.0):
                raise RuntimeError("somebody else holds a key that nobody else wants")
            del self._asked[number]
            granted = time.perf_counter()
            if not await client.release_lock(key):
                raise RuntimeError("a release was not acknowledged")
            self._tape.note(number, asked, granted, time.perf_counter())

    def cut(self, what: str | None) -> None:
        """What happened since the last cut was this; None: it does not count. The figures are made when the load is over:
        until then they would hold it up."""
        before, self._began = self._began, self._read()
        now = self._began[0]
        tape = self._tape.cut()
        tape.acquires += [now - asked for asked in self._asked.values()]
        if what is not None:
            self._stretches.append((what, self.newest, tape, before, self._began))

    def rows(self) -> list[Row]:
        """Of all stretches."""
        return [_row(*each) for each in self._stretches]

    def _read(self) -> Reading:
        cluster = self._cluster
        nodes = {name: cpu_seconds(family([cluster.pid(name)])) for name in cluster.running}
        return time.perf_counter(), nodes, cpu_seconds([os.getpid()])


def _row(what: str, new: str, tape: Tape, began: Reading, ended: Reading) -> Row:
    seconds = ended[0] - began[0]
    nodes = {name: used - began[1].get(name, 0.0) for name, used in ended[1].items()}
    cpu_new = nodes.pop(new, 0.0)
    grants = [began[0], *sorted(tape.granted_at), ended[0]]
    figures = tape.figures(seconds)
    return Row(
        what,
        round(seconds, 1),
        figures["per_second"],
        round(max(tape.acquires, default=0) * 1000, 1),
        figures["acquire_p99_ms"],
        round(max(after - before for before, after in itertools.pairwise(grants)) * 1000, 1),
        round(sum(nodes.values()) / seconds, 2),
        round(cpu_new / seconds, 2),
        round((ended[2] - began[2]) / seconds, 2),
    )


class Operator:
    """What `holdfast members` does, without the start of another interpreter in the middle of a measurement."""

    def __init__(self, cluster: LocalCluster, http: aiohttp.ClientSession) -> None:
        self._cluster = cluster
        self._http = http

    async def view(self, name: str = "n2") -> dict[str, Any]:
        async with self._http.get(f"{self._cluster.url(name)}/v1/cluster") as response:
            seen: dict[str, Any] = await response.json(content_type=None)
            return seen

    async def ask(self, change: str, body: dict[str, str]) -> None:
        """Ask until it is done: a change is refused for a moment after an election."""
        async with asyncio.timeout(JOIN_SECONDS_MAX):
            while True:
                url = f"{self._cluster.url('n2')}/v1/cluster/members/{change}"
                async with self._http.post(url, json=body) as response:
                    told = await response.text()
                    if response.status == 200:
                        return
                    if response.status != 409 and response.status != 503:
                        raise RuntimeError(f"members {change}: {told}")
                await asyncio.sleep(0.2)

    async def step_down(self) -> None:
        url = f"{self._cluster.url('n2')}/v1/cluster/step-down"
        async with self._http.post(url) as response:
            response.raise_for_status()

    async def until_it_votes(self, name: str) -> None:
        async with asyncio.timeout(JOIN_SECONDS_MAX):
            while True:
                nodes = (await self.view())["nodes"]
                if any(node["name"] == name and node["votes"] for node in nodes):
                    return
                await asyncio.sleep(0.2)


async def join(cluster: LocalCluster, operator: Operator, name: str, *, gives_way: bool) -> None:
    """Start another node, and wait until it votes."""
    cluster.add_node_to_config(name)
    await cluster.start_without_waiting(name)
    if gives_way:
        os.setpriority(os.PRIO_PROCESS, cluster.pid(name), os.nice(0) + GIVES_WAY)
    config = await asyncio.to_thread(cluster_config.load, cluster.config_path, {})
    where = {"raft": str(config.node(name).raft), "http": cluster.url(name)}
    await operator.ask("add", {"node": name, **where})
    await operator.until_it_votes(name)


async def measure(arguments: argparse.Namespace, directory: Path, locks: int) -> dict[str, Any]:
    seconds = QUICK_BASE_SECONDS if arguments.quick else BASE_SECONDS
    made = LocalCluster(
        directory, settings=SETTINGS, before_start=lambda config_path: seed(config_path, locks)
    )
    async with made as cluster, aiohttp.ClientSession() as http:
        say(f"{locks:,} locks are held")
        load, operator = Load(cluster, arguments.workers), Operator(cluster, http)
        async with load.running():
            await asyncio.sleep(seconds / 2)
            load.cut(None)
            for name, before, joining in (("n4", *APART), ("n5", *TOGETHER)):
                await asyncio.sleep(seconds)
                load.cut(before)
                load.newest = name
                await join(cluster, operator, name, gives_way=joining == APART[1])
                load.cut(joining)
                await asyncio.sleep(seconds / 2)  # it applies what it has got meanwhile
                load.cut(None)
            await asyncio.sleep(AROUND_SECONDS)
            await operator.step_down()
            await asyncio.sleep(AROUND_SECONDS)
            load.cut("another node leads")
            for what in ("a follower is removed", "the leader is removed"):
                view = await operator.view()
                follower = next(name for name in ("n1", "n3") if name != view["leader"])
                name = follower if what.startswith("a follower") else view["leader"]
                await asyncio.sleep(AROUND_SECONDS)
                await operator.ask("remove", {"node": name})
                await asyncio.sleep(AROUND_SECONDS)
                load.cut(what)
    return result_of(load.rows(), locks, arguments)


def result_of(rows: list[Row], locks: int, arguments: argparse.Namespace) -> dict[str, Any]:
    """The answer of the program."""
    found = {row.what: row for row in rows}

    def share(before: str, joining: str) -> float:
        return round(found[joining].per_second / found[before].per_second, 3)

    return {
        "what": "joining",
        "locks": locks,
        "workers": arguments.workers,
        "share": share(*APART),
        "share_together": share(*TOGETHER),
        "acquire_max_ms": max(found[joining].acquire_max_ms for _, joining in (APART, TOGETHER)),
        "rows": [asdict(row) for row in rows],
    }


def line(row: Row) -> str:
    return (
        f"{row.what:<24}{row.seconds:>7.1f} s{row.per_second:>9,.0f} cycles/s   acquire: longest "
        f"{row.acquire_max_ms:>7.1f} ms, p99 {row.acquire_p99_ms:>6.1f} ms   nobody for {row.without_grant_ms:>6.1f} ms   "
        f"cores: {row.cpu_nodes:.2f} old nodes, {row.cpu_new_node:.2f} new one, {row.cpu_workers:.2f} workers"
    )


def table(result: dict[str, Any]) -> str:
    return "\n".join(
        (
            *(line(Row(**row)) for row in result["rows"]),
            f"while a node joins {result['locks']:,} held locks: the longest acquire takes {result['acquire_max_ms']:.0f} ms, "
            f"and there are {result['share']:.0%} of the cycles of before, "
            f"or {result['share_together']:.0%} if it takes its part of the same cores",
        )
    )


def main() -> int:
    """The command. Exit code 0 whatever the figures are: they depend on the machine."""
    options = parser(__doc__)
    options.add_argument("--locks", type=int)
    options.add_argument("--workers", type=int, default=WORKERS)
    arguments = options.parse_args()
    locks = arguments.locks or (QUICK_LOCKS if arguments.quick else LOCKS)
    arguments.directory.mkdir(parents=True, exist_ok=True)
    with tempfile.TemporaryDirectory(prefix="run-", dir=arguments.directory) as directory:
        result = uvloop.run(measure(arguments, Path(directory), locks))
    answer(result, as_json=arguments.json, table=table(result))
    return 0


if __name__ == "__main__":
    sys.exit(main())
