"""Measure three nodes of Holdfast and of etcd under minutes of load, snapshots included.

    python bench/sustained.py                             lock cycles beside etcd; five to seven minutes
    python bench/sustained.py --rate 0                    without the load at a fixed rate
    python bench/sustained.py --work payment --rate 500   `payment` (or `once`); Holdfast only
    python bench/sustained.py --processes 32 --rate 400   blocking clients
    python bench/sustained.py --baseline CHECKOUT         also the nodes of another checkout, with this tree's client

Each system in turn gets a new cluster with default settings, and three loads: a warm-up at saturation, which fills Holdfast's
caches of ended locks; saturation; and arrivals at a fixed rate. Every cycle has a new key. Latency runs from the scheduled
arrival (at saturation: from the call) to the end of the cycle, so it covers all its commits. The CPU time of snapshots is that
of the nodes' subprocesses. Written bytes are those of the whole disk, so use an idle machine.

At a rate that etcd can keep, a snapshot comes about once in one or two minutes. Holdfast's load at the fixed rate is therefore
repeated once if it has seen none. For more snapshots, raise --seconds, or lower --snapshot-entries.
"""

from __future__ import annotations

import argparse
import asyncio
import math
import tempfile
from collections import Counter
from collections.abc import Mapping, Sequence
from pathlib import Path
from time import perf_counter
from typing import Any, Final

from drivers.timed_cycles import Load, Recording, start_clients
from measuring import answer, family, parser, percentile, say
from node_usage import NodeUsage
from peers import etcd, holdfast_cluster
from rounds import START_DELAY_SECONDS

Cluster = holdfast_cluster.Server | etcd.Server
Figures = dict[str, Any]

CLIENT_BY_WORK: Final = {"lock": "holdfast", "payment": "holdfast-payment", "once": "holdfast-once"}
QUICK_SECONDS, QUICK_WARM_UP_SECONDS = 5, 2
SETTLE_SECONDS_MAX: Final = 40
PERCENTILES: Final = {"p50_ms": 0.5, "p99_ms": 0.99, "p999_ms": 0.999, "max_ms": 1.0}
ROWS: Final = (
    ("per_second", "cycles a second", 0),
    ("worst_second", "worst second", 0),
    ("best_second", "best second", 0),
    ("snapshot_percent", "share of snapshots in the servers' CPU time, %", 0),
    ("overlap_seconds", "seconds in which two or three nodes take a snapshot", 1),
    ("snapshot_seconds", "seconds in which any node takes a snapshot", 1),
    ("snapshots", "snapshots of all nodes", 0),
    ("node_mib", "a node's peak memory (RSS), MiB", 0),
    ("with_subprocess_mib", "the same with its subprocess (PSS), MiB", 0),
    ("p50_ms", "p50, ms", 1),
    ("p99_ms", "p99, ms", 1),
    ("p999_ms", "p99.9, ms", 1),
    ("max_ms", "maximum, ms", 1),
    ("snapshot_p99_ms", "p99 during snapshots, ms", 1),
    ("failed", "cycles that failed or were never served", 0),
    ("server_us", "CPU time of all servers, µs a cycle", 0),
    ("client_us", "CPU time of the clients, µs a cycle", 0),
    ("written_bytes", "bytes written to the disk, a cycle", 0),
    ("other_cores", "cores used by other programs", 2),
    ("stolen_cores", "cores taken by the hypervisor", 2),
)
"""The key, label and decimal places of each row of a table."""


def summarize_rates(ends: Sequence[float], seconds: float) -> Figures:
    """Return the rates of cycles that ended at these times after the start. The worst second may begin at any tenth."""
    tenths = Counter(int(end * 10) for end in ends)
    windows = [sum(tenths[at + step] for step in range(10)) for at in range(int(seconds * 10) - 9)]
    return {
        "per_second": sum(end < seconds for end in ends) / seconds,
        "worst_second": min(windows),
        "best_second": max(windows),
        "each_second": windows[::10],
    }


def summarize_latencies(
    cycles: Sequence[tuple[float, float]], start: float, seconds: float
) -> Figures:
    """Return the percentiles of the cycles that were due in each second, with None for a second without cycles."""
    latencies: list[list[float]] = [[] for _ in range(int(seconds))]
    for due, end in cycles:
        if 0 <= due - start < len(latencies):
            latencies[int(due - start)].append(round(1000 * (end - due), 1))
    return {
        f"each_{name}": [
            percentile(sorted(each), PERCENTILES[name]) if each else None for each in latencies
        ]
        for name in ("p50_ms", "p99_ms")
    }


def summarize(load: Load, start: float, recordings: list[Recording], usage: NodeUsage) -> Figures:
    """Return the figures of a load that has just ended. A figure that was not measured is left out."""
    used = usage.read_totals()
    cycles = [
        pair for each in recordings for pair in zip(each.times[::2], each.times[1::2], strict=True)
    ]
    errors = sum((each.errors for each in recordings), Counter[str]())
    if not cycles:
        raise RuntimeError(f"no cycle of {load.client} succeeded: {dict(errors)}")
    latencies = sorted(1000 * (end - due) for due, end in cycles)
    in_snapshots = sorted(1000 * (end - due) for due, end in cycles if usage.has_snapshot_at(due))
    count, server_cpu = len(cycles), used["server_cpu"]
    client_cpu = sum(each.cpu_seconds for each in recordings)
    figures = {
        **{name: percentile(latencies, share) for name, share in PERCENTILES.items()},
        "failed": math.ceil(load.rate * load.seconds - 1e-6) - count
        if load.rate
        else errors.total(),
        "node_mib": usage.node_mib,
        "with_subprocess_mib": usage.with_subprocess_mib,
        "server_us": server_cpu / count * 1e6,
        "client_us": client_cpu / count * 1e6,
        "written_bytes": used["written_bytes"] / count,
        "other_cores": max(0.0, used["machine_cpu"] - server_cpu - client_cpu) / used["seconds"],
        "stolen_cores": used["stolen_cpu"] / used["seconds"],
    }
    if load.client.startswith("holdfast"):
        figures |= {
            "snapshot_percent": 100 * max(0.0, 1 - used["node_cpu"] / server_cpu)
            if server_cpu
            else 0.0,
            "overlap_seconds": usage.count_snapshot_seconds(nodes=2),
            "snapshot_seconds": usage.count_snapshot_seconds(nodes=1),
            "snapshot_p99_ms": percentile(in_snapshots, 0.99),
        }
    return {
        **summarize_rates([end - start for _, end in cycles], load.seconds),
        **summarize_latencies(cycles, start, load.seconds),
        **{name: value for name, value in figures.items() if not math.isnan(value)},
        "snapshot_spans": usage.list_snapshot_spans(start),
        "errors": dict(errors),
        "rate": load.rate,
    }


async def measure_load(cluster: Cluster, directory: Path, load: Load) -> Figures:
    async with start_clients(load) as run, asyncio.TaskGroup() as group:
        usage, snapshots_before = NodeUsage(cluster.pids, directory), cluster.count_snapshots()
        sampling = group.create_task(usage.keep_sampling())
        start = perf_counter() + START_DELAY_SECONDS
        recordings = await run(start)
        sampling.cancel()
    snapshots = cluster.count_snapshots() - snapshots_before
    return summarize(load, start, recordings, usage) | {"snapshots": snapshots}


async def wait_for_snapshots(cluster: Cluster) -> None:
    """Give the snapshots of the previous load time to end."""
    for _ in range(SETTLE_SECONDS_MAX):
        if family(cluster.pids) == set(cluster.pids):
            return
        await asyncio.sleep(1)
    say(f"a snapshot still runs after {SETTLE_SECONDS_MAX} s, and counts towards the next load")


async def measure_cluster(
    name: str, cluster: Cluster, arguments: argparse.Namespace
) -> dict[str, Figures]:
    """Run all loads on a started cluster, and return their figures by title."""
    results: dict[str, Figures] = {}

    async def run(title: str, seconds: float, rate: float | None = None) -> None:
        client, address = CLIENT_BY_WORK[arguments.work], cluster.address
        if name == "etcd":
            from peers.etcd_client import leader_port

            client, address = "etcd", await leader_port(address)
        client += "" if arguments.processes else "-async"
        load = Load(client, address, arguments.processes or 1, arguments.tasks, seconds, rate)
        figures = results[title] = await measure_load(cluster, arguments.directory, load)
        progress = "{per_second:,.0f} a second, {snapshots} snapshots".format(**figures)
        say(f"{name}, {title}: {progress}, errors: {figures['errors'] or 'none'}")

    if arguments.warm_up:
        await run("warm-up", arguments.warm_up)
    await run("saturation", arguments.seconds)
    if arguments.rate:
        await wait_for_snapshots(cluster)
        await run("fixed", arguments.seconds, arguments.rate)
        if name != "etcd" and not results["fixed"]["snapshots"]:
            await run("fixed", arguments.seconds, arguments.rate)
    return results


def create_clusters(arguments: argparse.Namespace) -> dict[str, Cluster]:
    entries = arguments.snapshot_entries
    clusters: dict[str, Cluster] = {"Holdfast": holdfast_cluster.Server(snapshot_entries=entries)}
    if arguments.baseline:
        checkout = arguments.baseline.resolve()
        theirs = {"PYTHONPATH": f"{checkout}/client:{checkout}/coordinator"}
        clusters["baseline"] = holdfast_cluster.Server(environment=theirs, snapshot_entries=entries)
    if arguments.work == "lock" and not arguments.no_etcd:
        clusters["etcd"] = etcd.Server(snapshot_entries=entries)
        if (why := clusters["etcd"].missing()) is not None:
            raise SystemExit(f"pass --no-etcd, or install {why}")
    return clusters


async def measure(arguments: argparse.Namespace) -> dict[str, dict[str, Figures]]:
    results = {}
    for name, cluster in create_clusters(arguments).items():
        with tempfile.TemporaryDirectory(
            prefix="run-", dir=arguments.directory.resolve()
        ) as folder:
            try:
                await cluster.start(Path(folder))
                results[name] = await measure_cluster(name, cluster, arguments)
            finally:
                await cluster.stop()
    return results


def format_table(title: str, columns: Mapping[str, Figures]) -> str:
    """Return a Markdown table with the figures of each system, and their ratios to the last system."""
    *others, base = columns
    header = [title, *columns, *(f"{name} to {base}" for name in others)]
    lines = [header, ["---", *["---:"] * (len(header) - 1)]]
    for key, label, digits in ROWS:
        values = [each.get(key, math.nan) for each in columns.values()]
        divisor = values[-1] if values[-1] and not key.endswith("_cores") else math.nan
        cells = [f"{each:,.{digits}f}" for each in values]
        cells += [f"{each / divisor:.2f}" for each in values[:-1]]
        lines.append([label, *("" if cell == "nan" else cell for cell in cells)])
    return "\n".join(f"| {' | '.join(line)} |" for line in lines)


def format_results(results: dict[str, dict[str, Figures]], arguments: argparse.Namespace) -> str:
    shape = (
        f"{arguments.processes} processes" if arguments.processes else f"{arguments.tasks} tasks"
    )
    parts = []
    for load, pace in (("saturation", "saturation"), ("fixed", f"{arguments.rate:,g} a second")):
        if load in results["Holdfast"]:
            title = f"`{arguments.work}`, {shape}, {arguments.seconds} s at {pace}"
            parts.append(format_table(title, {name: each[load] for name, each in results.items()}))
            if not results["Holdfast"][load]["snapshots"]:
                parts.append("Holdfast finished no snapshot under this load; raise --seconds.")
    for name, each in results.items():
        parts.append(f"{name} at saturation, second by second: {each['saturation']['each_second']}")
    return "\n\n".join(parts)


def parse_arguments() -> argparse.Namespace:
    options = parser(__doc__)
    add = options.add_argument
    add("--work", choices=CLIENT_BY_WORK, default="lock")
    add("--seconds", type=int, default=60, help="length of each load (default: 60)")
    add("--warm-up", type=int, default=30, help="seconds (default: 30)")
    add("--rate", type=float, default=600, help="the fixed rate (default: 600); 0 omits that load")
    add("--tasks", type=int, default=256, help="tasks of the asynchronous client (default: 256)")
    add("--processes", type=int, default=0, help="blocking clients, instead of the tasks")
    add("--baseline", type=Path, help="also measure the nodes of this checkout")
    add("--snapshot-entries", type=int, help="log entries between snapshots, for all systems")
    add("--no-etcd", action="store_true", help="do not measure etcd")
    arguments = options.parse_args()
    if arguments.quick:
        arguments.seconds, arguments.warm_up = QUICK_SECONDS, QUICK_WARM_UP_SECONDS
    if min(arguments.seconds, arguments.tasks) < 1:
        options.error("--seconds and --tasks must be at least 1")
    if min(arguments.warm_up, arguments.rate, arguments.processes) < 0:
        options.error("--warm-up, --rate and --processes must not be negative")
    if arguments.baseline and not (arguments.baseline / "client" / "holdfast").is_dir():
        options.error(f"{arguments.baseline} is not a checkout of Holdfast")
    return arguments


def main() -> None:
    arguments = parse_arguments()
    arguments.directory.mkdir(parents=True, exist_ok=True)
    results = asyncio.run(measure(arguments))
    answer(results, as_json=arguments.json, table=format_results(results, arguments))


if __name__ == "__main__":
    main()
