"""Run the contenders of a comparison in interleaved rounds, and summarize their windows.

All servers run throughout, and one contender at a time has load. The order reverses in each round, so that a drift of the machine
affects all alike. A ratio is the median of the ratios within each round. A round is repeated for all contenders if a hypervisor
took CPU time from any of them, because that can multiply a latency by a hundred.
"""

from __future__ import annotations

import asyncio
import contextlib
import json
import os
import signal
import statistics
import sys
import time
from collections.abc import AsyncIterator, Awaitable, Callable, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any, Final, NamedTuple

from measuring import (
    FOLDER,
    busy_seconds,
    family,
    flush_disks,
    percentile,
    say,
    stolen_seconds,
    tree_cpu_seconds,
)
from peers import Server

START_DELAY_SECONDS: Final = 0.03
"""The time for an order to reach all processes, so that they start together."""
LATE_SECONDS_MAX: Final = 120.0
"""How long after the end of its window a load may respond; the first window includes the start of its processes."""
RESPONSE_BYTES_MAX: Final = 2**24
STOLEN_CORES_MAX: Final = 0.15
"""The CPU time, in cores, that a hypervisor may take during a window."""


class Shape(NamedTuple):
    """A number of client processes, and of threads or tasks in each."""

    title: str
    processes: int
    concurrency: int
    is_async: bool = False


@dataclass(slots=True)
class Window:
    """The totals of one contender in one round. CPU times are in seconds."""

    cycles: int
    seconds: float
    client_cpu: float
    client_mib: float = 0.0
    latencies: list[float] = field(default_factory=list)
    server_cpu: float = 0.0
    other_cpu: float = 0.0
    stolen_cpu: float = 0.0

    @property
    def per_second(self) -> float:
        return self.cycles / self.seconds


Load = Callable[[float], Awaitable[Window]]
"""A function that puts load on a server for a number of seconds."""


class Contender(NamedTuple):
    """A server and the load that is measured on it."""

    server: Server
    load: Load


@contextlib.asynccontextmanager
async def start_workers(
    client: str,
    address: Any,
    shape: Shape,
    *,
    rate: float | None = None,
    environment: Mapping[str, str] | None = None,
) -> AsyncIterator[Load]:
    """Start the processes of a client from `clients.CLIENTS`, in a closed loop or with `rate` arrivals a second."""
    name = f"{client}-async" if shape.is_async else client
    process = await asyncio.create_subprocess_exec(
        *(sys.executable, FOLDER / "worker.py", name, json.dumps(address)),
        *(str(shape.processes), str(shape.concurrency)),
        stdin=asyncio.subprocess.PIPE,
        stdout=asyncio.subprocess.PIPE,
        env={**os.environ, **(environment or {})},
        limit=RESPONSE_BYTES_MAX,
        process_group=0,
    )
    orders: Any = process.stdin
    responses: Any = process.stdout

    async def run_window(seconds: float) -> Window:
        start = time.perf_counter() + START_DELAY_SECONDS
        orders.write(
            json.dumps({"start": start, "end": start + seconds, "rate": rate}).encode() + b"\n"
        )
        async with asyncio.timeout(seconds + LATE_SECONDS_MAX):
            line = await responses.readline()
        if not line:
            raise RuntimeError(f"the workers of {name} failed; see their traceback above")
        return Window(**json.loads(line))

    try:
        await run_window(0)  # waits until all have started
        yield run_window
    finally:
        with contextlib.suppress(ProcessLookupError):
            os.killpg(process.pid, signal.SIGKILL)
        await process.wait()


async def measure_window(contender: Contender, seconds: float) -> Window:
    """Run one window, and add the CPU time of the servers, of all other programs and of the hypervisor."""
    pids = contender.server.pids
    _signal_subprocesses(contender.server, signal.SIGCONT)
    server_before, busy_before = tree_cpu_seconds(pids), busy_seconds()
    stolen_before = stolen_seconds()
    window = await contender.load(seconds)
    window.stolen_cpu = stolen_seconds() - stolen_before
    window.server_cpu = tree_cpu_seconds(pids) - server_before
    window.other_cpu = max(
        0.0, busy_seconds() - busy_before - window.server_cpu - window.client_cpu
    )
    _signal_subprocesses(contender.server, signal.SIGSTOP)
    return window


def _signal_subprocesses(server: Server, number: signal.Signals) -> None:
    """Pause or resume the servers' snapshot subprocesses, so that they slow their own contender and no other."""
    pids = [] if getattr(server, "serves_from_subprocesses", False) else server.pids
    for pid in family(pids) - set(pids):
        with contextlib.suppress(ProcessLookupError):
            os.kill(pid, number)


async def measure_rounds(
    contenders: Mapping[str, Contender], rounds: int, seconds: float
) -> list[dict[str, Window]]:
    """Measure until enough rounds are undisturbed, at most twice as many, and return the least disturbed ones in order."""
    measured: list[tuple[float, dict[str, Window]]] = []
    for number in range(2 * rounds):
        names = reversed(list(contenders)) if number % 2 else contenders
        windows = {name: await measure_window(contenders[name], seconds) for name in names}
        measured.append((max(each.stolen_cpu / each.seconds for each in windows.values()), windows))
        if sum(stolen <= STOLEN_CORES_MAX for stolen, _ in measured) == rounds:
            break
    kept = sorted(range(len(measured)), key=lambda number: measured[number][0])[:rounds]
    return [measured[number][1] for number in sorted(kept)]


async def compare(
    title: str, contenders: Mapping[str, Contender], rounds: int, seconds: float
) -> dict[str, Any]:
    """Warm up and measure the contenders, and return a summary of each by name."""
    flush_disks()
    try:
        for contender in contenders.values():
            await measure_window(contender, min(seconds, 1.0))
        measured = await measure_rounds(contenders, rounds, seconds)
    finally:
        for contender in contenders.values():
            _signal_subprocesses(contender.server, signal.SIGCONT)
    summaries = {name: summarize([each[name] for each in measured]) for name in contenders}
    for name, each in summaries.items():
        say(
            f"{title:24} {name:12} {each['per_second']:7,.0f} cycles/s, "
            f"CPU {each['client_us']:5.0f} + {each['server_us']:5.0f} µs, {each['client_mib']:3.0f} MiB, "
            f"{each['stolen_cores']:.2f} cores stolen"
        )
    return summaries


def summarize(windows: Sequence[Window]) -> dict[str, Any]:
    """Return the medians of one contender's windows, its rate in each round, and the percentiles of all its latencies.

    CPU times are means, so that they include rare work such as snapshots.
    """

    def median(figure: Callable[[Window], float]) -> float:
        return round(statistics.median(map(figure, windows)), 2)

    cycles = max(1, sum(each.cycles for each in windows))
    summary = {
        "rates": [round(each.per_second, 2) for each in windows],
        "per_second": median(lambda each: each.per_second),
        "client_us": round(sum(each.client_cpu for each in windows) / cycles * 1e6, 1),
        "server_us": round(sum(each.server_cpu for each in windows) / cycles * 1e6, 1),
        "client_mib": median(lambda each: each.client_mib),
        "other_cores": median(lambda each: each.other_cpu / each.seconds),
        "stolen_cores": round(max(each.stolen_cpu / each.seconds for each in windows), 2),
    }
    if latencies := sorted(latency for each in windows for latency in each.latencies):
        summary["samples"] = len(latencies)
        for name, share in (("p50_ms", 0.5), ("p99_ms", 0.99), ("p999_ms", 0.999)):
            summary[name] = round(percentile(latencies, share) * 1000, 2)
    return summary


def compute_ratio(ours: Mapping[str, Any], theirs: Mapping[str, Any]) -> tuple[float, float, float]:
    """Return the quartiles of the ratio of two summaries' rates, round by round."""
    ratios = [a / max(1, b) for a, b in zip(ours["rates"], theirs["rates"], strict=True)]
    low, median, high = statistics.quantiles(ratios, method="inclusive")
    return low, median, high
