"""Measure what millions of done records cost: memory, disk, throughput, recovery, history, and pauses.

    python bench/capacity.py                       all parts; half an hour and 25 GB of disk
    python bench/capacity.py --only sizes --quick  small sizes
    python bench/capacity.py --only history-cost --baseline CHECKOUT

The records come from `bulk_load.py` and are restored like any backup. The backups stay in the directory for the next run.
Three nodes and their clients share this machine.

One run on two cores, with one history event for each record:

    done records    node, MiB    subprocess, MiB    restart, s
         100,000          210                303          2.00
       1,000,000          215                305          1.89
      10,000,000          243                324          2.51

The memory is the peak during 300,000 further `once` calls, without the page cache. Pages that a node shares with its subprocess
count in both. The restart of a node that was killed right after a snapshot lasts until it is ready (median of five); at other
times, it also replays the journal for some seconds. Restoring three nodes with 10,000,000 records takes 23 s.

docs/operations/sizing.md extrapolates these figures linearly, with one `once` call for each payment. That call adds three events
to the history, which together use 400 bytes of `history.size_mib_max`. A restart then takes 3 s with up to 30 million records,
and 6 s with 300 million. A million payments a day that are retained for one day need 0.2 GB for records, 215 MiB of memory, and
40 s for a join, which also depends on the network. Beyond 300 million records, joins and backups take long, and the record
store's filters and indexes need gigabytes of memory.
"""

from __future__ import annotations

import argparse
import asyncio
import contextlib
import statistics
import subprocess
import sys
import tempfile
from collections.abc import AsyncIterator, Awaitable
from pathlib import Path
from time import perf_counter
from typing import Any, Final

import aiohttp
import bulk_load
from drivers.payment_workers import compare_windows, start_workers, use_checkout
from joining import Load, Operator, join
from measuring import FOLDER, family, parser, say

import holdfast
from holdfast_coordinator.local_cluster import LocalCluster

SIZES, QUICK_SIZES = (100_000, 1_000_000, 10_000_000), (2_000, 20_000)
PAYMENTS, QUICK_PAYMENTS = 300_000, 3_000
"""The `once` calls before memory is read: enough to fill every cache and to take several snapshots."""
SHAPES: Final = {"32 processes": (32, 0), "256 tasks": (1, 256)}
PARTS: Final = ("sizes", "throughput", "pauses", "history-cost")
RESTARTS: Final = 5


async def run_program(*arguments: object) -> float:
    """Run Python with the arguments, and return the seconds that it took."""
    began = perf_counter()
    process = await asyncio.create_subprocess_exec(
        sys.executable, *map(str, arguments), stdout=asyncio.subprocess.DEVNULL
    )
    if await process.wait():
        raise RuntimeError(f"{arguments} ended with {process.returncode}")
    return perf_counter() - began


@contextlib.asynccontextmanager
async def start_cluster(
    directory: Path, records: int, *options: str
) -> AsyncIterator[LocalCluster]:
    """Start three nodes that have `records` done records."""
    backup = directory / f"records-{records}{''.join(options)}.backup"
    if records and not backup.exists():
        await run_program(FOLDER / "bulk_load.py", backup, records, *options)

    def restore(config_path: Path) -> None:
        command = ["-m", "holdfast", "restore", backup, "--config", config_path, "--holds", "drop"]
        began = perf_counter()
        subprocess.run([sys.executable, *command], check=True, capture_output=True)  # noqa: S603 - our own program
        say(f"{records:,} records: three nodes restored in {perf_counter() - began:.1f} s")

    with tempfile.TemporaryDirectory(prefix="run-", dir=directory) as folder:
        restored: dict[str, Any] = {"settings": "incarnation: 1", "before_start": restore}
        async with LocalCluster(Path(folder), **(restored if records else {})) as cluster:
            yield cluster


def read_anonymous_mib(pid: int) -> float:
    """Return the memory of a process without the page cache, or 0 if it has ended."""
    with contextlib.suppress(FileNotFoundError, ProcessLookupError):
        for line in Path(f"/proc/{pid}/status").read_text().splitlines():
            if line.startswith("RssAnon:"):
                return int(line.split()[1]) / 1024
    return 0.0


def measure_store_bytes(cluster: LocalCluster, *databases: str) -> int:
    (store,) = cluster.data_dir("n1").glob("store-*[0-9]")
    return sum(file.stat().st_size for name in databases for file in (store / name).iterdir())


async def wait_for_snapshots(cluster: LocalCluster) -> None:
    """Wait until no node runs its snapshot subprocess."""
    nodes = {cluster.pid(name) for name in cluster.running}
    while True:
        await asyncio.sleep(1.5)  # a node looks once a second whether one is due
        if family(nodes) == nodes:
            return


async def download_backup(cluster: LocalCluster, name: str) -> float:
    target, url = cluster.directory / "copy.backup", cluster.url(name)
    return await run_program("-m", "holdfast", "backup", target, "--endpoints", url)


async def measure_memory(cluster: LocalCluster, payments: int) -> tuple[float, float]:
    """Return the peak memory of a node and of a snapshot subprocess, while payments leave the latter some CPU."""
    nodes, peaks = {cluster.pid(name) for name in cluster.names}, [0.0, 0.0]

    async def sample() -> None:
        while True:
            for pid in family(nodes):
                peaks[pid not in nodes] = max(peaks[pid not in nodes], read_anonymous_mib(pid))
            await asyncio.sleep(0.25)

    sampling, made = asyncio.create_task(sample()), 0.0
    async with start_workers("once", cluster.endpoints, 1, 64) as window:
        while made < payments:
            made += await window()
            if family(nodes) != nodes:
                await asyncio.sleep(1)
    await wait_for_snapshots(cluster)
    sampling.cancel()
    return peaks[0], peaks[1]


async def measure_history_ms(cluster: LocalCluster) -> float:
    async with holdfast.connect(cluster.endpoints) as client:
        took = []
        for _ in range(9):
            began = perf_counter()
            events = [each async for each in client.history(bulk_load.KNOWN_KEY)]
            took.append(perf_counter() - began)
            if len(events) != 2:
                raise RuntimeError(f"the key has {len(events)} events instead of 2")
    return statistics.median(took) * 1000


async def measure_restart_seconds(cluster: LocalCluster) -> float:
    """Return the time from starting a killed node until it is ready, right after its snapshot."""
    await download_backup(cluster, "n3")
    took = []
    for _ in range(RESTARTS):
        await cluster.kill("n3")
        began = perf_counter()
        await cluster.start("n3")
        took.append(perf_counter() - began)
    return statistics.median(took)


async def measure_sizes(arguments: argparse.Namespace, sizes: tuple[int, ...]) -> None:
    print(
        "| done records | node, MiB | subprocess, MiB | bytes per record | bytes per event | restart, s | history, ms |"
    )
    print("| ---: | ---: | ---: | ---: | ---: | ---: | ---: |")
    for size in sizes:
        async with start_cluster(arguments.directory, size) as cluster:
            per_record = measure_store_bytes(cluster, "records", "order") / size
            per_event = measure_store_bytes(cluster, "history") / size
            history_ms = await measure_history_ms(cluster)
            node, child = await measure_memory(
                cluster, QUICK_PAYMENTS if arguments.quick else PAYMENTS
            )
            restart = await measure_restart_seconds(cluster)
        cells = f"{node:.0f} | {child:.0f} | {per_record:.0f} | {per_event:.0f} | {restart:.2f} | {history_ms:.0f}"
        print(f"| {size:,} | {cells} |", flush=True)


async def measure_throughput(arguments: argparse.Namespace, size: int) -> None:
    print(
        f"| calls | empty cluster, a second | {size:,} records, a second | median ratio (quartiles) |"
    )
    print("| --- | ---: | ---: | ---: |")
    async with (
        start_cluster(arguments.directory, 0) as empty,
        start_cluster(arguments.directory, size) as full,
    ):
        for side in ("cycle", "once"):  # cycles first, while the empty cluster has no record
            for shape, workers in SHAPES.items():
                async with (
                    start_workers(side, empty.endpoints, *workers) as first,
                    start_workers(side, full.endpoints, *workers) as second,
                ):
                    cells = await compare_windows(first, second, arguments.rounds)
                print(f"| {side}, {shape} | {cells} |", flush=True)
                await asyncio.gather(*map(wait_for_snapshots, (empty, full)))


async def measure_history_cost(arguments: argparse.Namespace) -> None:
    print(
        "| lock cycles | baseline, a second | this version, a second | median ratio (quartiles) |"
    )
    print("| --- | ---: | ---: | ---: |")
    for shape, workers in SHAPES.items():
        async with contextlib.AsyncExitStack() as stack:
            windows = []
            for checkout in (arguments.baseline.resolve(), FOLDER.parent):
                with use_checkout(checkout):
                    cluster = await stack.enter_async_context(start_cluster(arguments.directory, 0))
                    started = start_workers("cycle", cluster.endpoints, *workers)
                    windows.append(await stack.enter_async_context(started))
            cells = await compare_windows(windows[0], windows[1], arguments.rounds)
        print(f"| {shape} | {cells} |", flush=True)


async def measure_pauses(arguments: argparse.Namespace, size: int, expiring: int) -> None:
    print("| four workers take locks during | seconds | longest acquire, ms | p99, ms |")
    print("| --- | ---: | ---: | ---: |")

    async def observe(cluster: LocalCluster, what: str, event: Awaitable[object]) -> None:
        load = Load(cluster, 4)
        async with load.running():
            await asyncio.sleep(1)
            load.cut(None)
            await event
            load.cut(what)
        (row,) = load.rows()
        print(f"| {what} | {row.seconds:.0f} | {row.acquire_max_ms:.0f} | {row.acquire_p99_ms:.0f} |", flush=True)  # fmt: skip

    async with start_cluster(arguments.directory, size) as cluster, aiohttp.ClientSession() as http:
        operator = Operator(cluster, http)
        leader = (await operator.view())["leader"]
        await observe(cluster, "nothing else", asyncio.sleep(10))
        async with start_workers("once", cluster.endpoints, 1, 64) as window:
            while len(family([cluster.pid(leader)])) == 1 and not arguments.quick:
                await window()
        await observe(cluster, "a snapshot on every node", wait_for_snapshots(cluster))
        await observe(cluster, "a backup from the leader", download_backup(cluster, leader))
        await observe(cluster, "a join", join(cluster, operator, "n4", gives_way=False))
    async with start_cluster(arguments.directory, expiring, "--expiring") as cluster:
        what = f"the expiry of {expiring:,} records at once"
        await observe(cluster, what, wait_until_none_is_done(cluster))


async def wait_until_none_is_done(cluster: LocalCluster) -> None:
    async with aiohttp.ClientSession() as http:
        while True:
            async with http.get(f"{cluster.url('n1')}/v1/cluster/node") as response:
                if not (await response.json())["locks"]["done"]:
                    return
            await asyncio.sleep(1)


async def measure(arguments: argparse.Namespace) -> None:
    sizes = QUICK_SIZES if arguments.quick else SIZES
    if "sizes" in arguments.only:
        await measure_sizes(arguments, sizes)
    if "throughput" in arguments.only:
        await measure_throughput(arguments, sizes[-1])
    if "pauses" in arguments.only:
        await measure_pauses(arguments, sizes[-1], sizes[1])
    if "history-cost" in arguments.only and arguments.baseline is not None:
        await measure_history_cost(arguments)


def main() -> None:
    options = parser(__doc__)
    options.add_argument("--only", nargs="+", choices=PARTS, default=PARTS)
    options.add_argument("--rounds", type=int, default=15, help="pairs of one-second windows")
    options.add_argument("--baseline", type=Path, help="a checkout without history on disk")
    arguments = options.parse_args()
    if arguments.json:
        options.error("this program prints only tables")
    if arguments.baseline and not (arguments.baseline / "client" / "holdfast").is_dir():
        options.error(f"{arguments.baseline} is not a checkout of Holdfast")
    arguments.directory.mkdir(parents=True, exist_ok=True)
    asyncio.run(measure(arguments))


if __name__ == "__main__":
    main()
