"""Measure the sustained rate of `once` calls, and the memory of three nodes under that load.

    python bench/sustained.py                  3 million calls
    python bench/sustained.py --calls 300000

Every call has a new key. The nodes, their snapshot subprocesses and the client share this machine's cores; on a large machine,
restrict them with `taskset -c 0,1`. Memory is the kernel's peak resident size. The run fails if a call fails, a record is missing,
or a node exceeds 400 MiB.
"""

from __future__ import annotations

import argparse
import asyncio
import itertools
import os
import re
import sys
import tempfile
from dataclasses import asdict, dataclass
from pathlib import Path
from time import perf_counter
from typing import Any, Final

import aiohttp
import uvloop
from drivers.payment_workers import KEY, RETAIN_SECONDS, charge_async, payments
from measuring import (
    answer,
    busy_seconds,
    cpu_seconds,
    parser,
    read_peak_mib,
    say,
    tree_cpu_seconds,
)

import holdfast
from holdfast_coordinator.local_cluster import LocalCluster

CALLS, QUICK_CALLS = 3_000_000, 20_000
TASKS: Final = 256
NODE_MIB_MAX: Final = 400
PROGRESS_SECONDS: Final = 10.0


@dataclass(slots=True)
class NodeUsage:
    """The peak memory and the CPU time of one node, and of its snapshot subprocesses."""

    node_mib: float = 0.0
    subprocess_mib: float = 0.0
    node_cpu_seconds: float = 0.0
    subprocess_cpu_seconds: float = 0.0
    snapshots: int = 0


def parse_subprocess_peaks(log: str) -> list[int]:
    """Return the peak memory in MiB that each snapshot in a node's log has needed."""
    return [int(each) for each in re.findall(r"subprocess_peak_mib\W+(\d+)", log)]


class SustainedRun:
    """The calls of one run, and the samples taken meanwhile."""

    def __init__(self, cluster: LocalCluster, calls: int) -> None:
        self.usages = {name: NodeUsage() for name in cluster.names}
        self.completed = 0
        self.is_stopped = False
        self._cluster = cluster
        self._calls = calls

    async def pay(self, tasks: int) -> None:
        """Make all calls."""
        wanted = itertools.islice(payments, self._calls)
        keys = itertools.takewhile(lambda _: not self.is_stopped, wanted)
        async with holdfast.connect(self._cluster.endpoints, ttl=60) as client:
            once = client.once(KEY, retain=24 * RETAIN_SECONDS)(charge_async)

            async def work() -> None:
                for key in keys:
                    await once(key, 1999)
                    self.completed += 1

            async with asyncio.TaskGroup() as group:
                for _ in range(tasks):
                    group.create_task(work())

    def sample(self) -> None:
        """Read what the nodes have used so far. The kernel and the logs keep the peaks, so none is missed."""
        for name, usage in self.usages.items():
            pid, peaks = self._cluster.pid(name), parse_subprocess_peaks(self._cluster.log(name))
            usage.node_mib = read_peak_mib(pid)
            usage.subprocess_mib, usage.snapshots = max(peaks, default=0), len(peaks)
            usage.node_cpu_seconds = cpu_seconds([pid])
            usage.subprocess_cpu_seconds = tree_cpu_seconds([pid]) - usage.node_cpu_seconds

    async def show_progress(self) -> None:
        """Print the progress until cancelled."""
        while True:
            began, before = perf_counter(), self.completed
            await asyncio.sleep(PROGRESS_SECONDS)
            rate = (self.completed - before) / (perf_counter() - began)
            self.sample()
            peaks = ", ".join(
                f"{name} {usage.node_mib:.0f} + {usage.subprocess_mib:.0f}"
                for name, usage in self.usages.items()
            )
            done = f"{self.completed:,} of {self._calls:,} calls, {rate:,.0f} a second"
            say(f"{done}; peak MiB of node + subprocess: {peaks}")


async def count_done_records(cluster: LocalCluster) -> int:
    """Return the number of done records on the node that has applied most."""
    counts = []
    async with aiohttp.ClientSession() as http:
        for name in cluster.names:
            async with http.get(f"{cluster.url(name)}/v1/cluster/node") as response:
                counts.append(int((await response.json())["locks"]["done"]))
    return max(counts)


async def measure(directory: Path, calls: int, tasks: int) -> dict[str, Any]:
    async with LocalCluster(directory) as cluster:
        run = SustainedRun(cluster, calls)
        began, busy_before = perf_counter(), busy_seconds()
        watching = asyncio.create_task(run.show_progress())
        try:  # the faster event loop cannot start the nodes, so it gets a thread
            await asyncio.to_thread(uvloop.run, run.pay(tasks))
        finally:
            run.is_stopped = True
            watching.cancel()
        seconds = perf_counter() - began
        run.sample()
        return {
            "calls": calls,
            "done_records": await count_done_records(cluster),
            "seconds": round(seconds, 1),
            "per_second": round(calls / seconds),
            "busy_cores": round((busy_seconds() - busy_before) / seconds, 2),
            "client_cpu_seconds": cpu_seconds([os.getpid()]),
            "nodes": {name: asdict(usage) for name, usage in run.usages.items()},
        }


def format_result(result: dict[str, Any]) -> str:
    summary = (
        "{calls:,} calls in {seconds:,.0f} s: {per_second:,} a second, with {busy_cores} cores busy; "
        "the client used {client_cpu_seconds:.0f} s of CPU"
    )
    row = "| {name} | {node_mib:.0f} | {subprocess_mib:.0f} | {snapshots} | {node_cpu_seconds:.0f} | {subprocess_cpu_seconds:.0f} |"
    lines = [
        summary.format(**result),
        "",
        "| node | peak, MiB | subprocess peak, MiB | snapshots | CPU, s | subprocess CPU, s |",
        "|---|---:|---:|---:|---:|---:|",
        *(row.format(name=name, **usage) for name, usage in result["nodes"].items()),
    ]
    return "\n".join(lines)


def find_failures(result: dict[str, Any]) -> list[str]:
    """Return a sentence for each promise that a run has broken."""
    failures = [
        f"{name} reached {usage['node_mib']:.0f} MiB; the bound is {NODE_MIB_MAX} MiB"
        for name, usage in result["nodes"].items()
        if usage["node_mib"] > NODE_MIB_MAX
    ]
    if result["done_records"] != result["calls"]:
        failures.append(f"{result['calls']:,} calls left {result['done_records']:,} done records")
    return failures


def parse_arguments() -> argparse.Namespace:
    options = parser(__doc__)
    options.add_argument("--calls", type=int, help=f"default: {CALLS:,}")
    options.add_argument("--tasks", type=int, default=TASKS, help="concurrent callers")
    arguments = options.parse_args()
    if arguments.calls is None:
        arguments.calls = QUICK_CALLS if arguments.quick else CALLS
    if min(arguments.calls, arguments.tasks) < 1:
        options.error("--calls and --tasks must be at least 1")
    return arguments


def main() -> None:
    arguments = parse_arguments()
    arguments.directory.mkdir(parents=True, exist_ok=True)
    with tempfile.TemporaryDirectory(prefix="run-", dir=arguments.directory) as folder:
        result = asyncio.run(measure(Path(folder), arguments.calls, arguments.tasks))
    answer(result, as_json=arguments.json, table=format_result(result))
    if failures := find_failures(result):
        sys.exit("\n".join(failures))


if __name__ == "__main__":
    main()
