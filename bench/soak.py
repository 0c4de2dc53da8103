"""Run a mixed load on three nodes with TLS for 45 minutes, and kill the leader every five minutes.

    python bench/soak.py                the soak
    python bench/soak.py --minutes 1    the same schedule, 45 times as fast; too short for steady figures

    minute    0         10        20        30   35        45
    kills       x    x    x    x    x    x    x    x    x
    compared            [--------]               [--------]

The run fails if the books are wrong, a key stays open, a workload makes no call for five minutes, or a node exits by itself or
logs an error. It also fails if the last ten minutes, compared with the second ten, have under 90 % of the rate, over 115 % of
the peak memory, or over 120 % of the descriptors. Leave the machine idle in those two windows.

The exit code is 0 if all checks passed, and otherwise 1. After a failure, the data and logs are kept.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
import math
import os
import re
import shutil
import ssl
import statistics
import sys
import tempfile
from collections.abc import Sequence
from dataclasses import asdict, dataclass, field
from pathlib import Path
from time import perf_counter
from typing import Final

from drivers.mixed_load import MixedLoad
from measuring import (
    answer,
    busy_seconds,
    cpu_seconds,
    parser,
    read_parent,
    read_peak_mib,
    reset_peak,
    resident_mib,
    say,
    stolen_seconds,
    tree_cpu_seconds,
)
from peers import holdfast_cluster

import holdfast

MINUTES: Final = 45
KILL_EVERY_MINUTES: Final = 5
DOWN_MINUTES: Final = 0.1
EARLY, LATE = slice(10, 20), slice(35, 45)
RATIO_BOUNDS: Final = {
    "calls a second": (0.9, math.inf),
    "peak MiB of a node": (0.0, 1.15),
    "descriptors of a node": (0.0, 1.2),
}
"""The lowest and highest allowed ratio of the late window to the early window."""
LEADER_TRIES_MAX: Final = 60
DRAIN_SECONDS_MAX: Final = 180
ERROR_LINE: Final = re.compile(r'"level": "(error|critical)"|^Traceback|^Fatal Python error')


@dataclass(frozen=True)
class Minute:
    """The figures of one minute of the schedule. `other_cores` includes the time that a hypervisor took."""

    rates: dict[str, float]
    peak_mib: dict[str, float]
    descriptors: dict[str, int]
    descriptor_kinds: dict[str, str] = field(default_factory=dict)
    snapshots: int = 0
    retries: int = 0
    server_cores: float = 0.0
    driver_cores: float = 0.0
    other_cores: float = 0.0
    driver_mib: float = 0.0

    @property
    def rate(self) -> float:
        """The calls a second of all workloads. The events of the watch are not calls."""
        return sum(rate for kind, rate in self.rates.items() if kind != "watch")

    def __str__(self) -> str:
        rates = ", ".join(f"{kind} {rate:.0f}" for kind, rate in self.rates.items())
        nodes = ", ".join(
            f"{name} {mib:.0f} MiB {self.descriptors[name]} fds ({self.descriptor_kinds[name]})"
            for name, mib in sorted(self.peak_mib.items())
        )
        scale = 1e6 / (self.rate or math.nan)
        return (
            f"{self.rate:.0f} calls/s ({rates}); servers {self.server_cores * scale:.0f} µs a call; {nodes}; "
            f"{self.snapshots} snapshots; {self.retries} retries; "
            f"driver {self.driver_cores * scale:.0f} µs {self.driver_mib:.0f} MiB; others {self.other_cores:.2f} cores"
        )


def list_descriptors(pid: int) -> list[str]:
    """Return the target of each open descriptor of a process."""
    targets = []
    for link in Path(f"/proc/{pid}/fd").iterdir():
        with contextlib.suppress(FileNotFoundError):  # closed since the listing
            targets.append(str(link.readlink()))
    return targets


def describe_descriptors(targets: Sequence[str]) -> str:
    """Count the two kinds of descriptors that vary: sockets, and the table files of the record store."""
    sockets = sum(each.startswith("socket:") for each in targets)
    return f"{sockets} sockets, {sum('.sst' in each for each in targets)} sst"


def summarize(window: Sequence[Minute]) -> dict[str, float]:
    """Return the figures of a window. Memory and descriptors are of the node that has most, because the roles change."""
    rate = statistics.fmean(each.rate for each in window)
    server_cores = statistics.fmean(each.server_cores for each in window)
    return {
        "calls a second": rate,
        "peak MiB of a node": max(max(each.peak_mib.values()) for each in window),
        "descriptors of a node": statistics.median(
            max(each.descriptors.values()) for each in window
        ),
        "servers' µs a call": server_cores * 1e6 / (rate or math.nan),
        "cores used by others": statistics.fmean(each.other_cores for each in window),
    }


def check_minutes(minutes: Sequence[Minute]) -> list[str]:
    """Return a sentence for each figure that has drifted, and for each workload that has starved."""
    early, late = summarize(minutes[EARLY]), summarize(minutes[LATE])
    failures = [
        f"{name} went from {early[name]:,.0f} to {late[name]:,.0f}; the ratio must be between {low} and {high}"
        for name, (low, high) in RATIO_BOUNDS.items()
        if not low * early[name] <= late[name] <= high * early[name]
    ]
    for kind in minutes[-1].rates:
        for first in range(MINUTES - KILL_EVERY_MINUTES + 1):
            if not any(
                each.rates.get(kind) for each in minutes[first : first + KILL_EVERY_MINUTES]
            ):
                failures.append(f"{kind} starved after minute {first}")
                break
    return failures


def check_log(name: str, log: str) -> list[str]:
    """Return a sentence if the log of a node has errors."""
    errors = list(filter(ERROR_LINE.search, log.splitlines()))
    return [f"{name} logged {len(errors)} errors, first: {errors[0][:500]}"] if errors else []


class Soak:
    """One run on a started cluster, in which a minute of the schedule takes `minute_seconds`."""

    def __init__(self, server: holdfast_cluster.Server, minute_seconds: float) -> None:
        self.minutes: list[Minute] = []
        self._server, self._nodes, self._minute_seconds = server, server.nodes, minute_seconds
        self._tls = ssl.create_default_context(cafile=server.address["ca"])
        self._client = holdfast.connect(self._nodes.endpoints, tls=self._tls)
        self._load = MixedLoad(self._client)
        self._began = perf_counter()
        self._peak_mib: dict[str, float] = {}
        self._descriptors: dict[str, list[str]] = {}

    async def run(self) -> list[str]:
        """Run the schedule, and return a sentence for each failed check."""
        load, failures = self._load, []
        async with self._client, asyncio.TaskGroup() as group:
            working = group.create_task(load.run(self._server.address["endpoints"], self._tls))
            killing = group.create_task(self._kill_leaders())
            await self._record_minutes()
            load.is_stopping = True
            try:
                async with asyncio.timeout(DRAIN_SECONDS_MAX):
                    await asyncio.gather(working, killing)
                    if keys := await load.settle():
                        failures.append(f"keys stay open, such as {keys[:5]}")
            except TimeoutError:
                failures.append(f"the last calls did not end within {DRAIN_SECONDS_MAX} s")
        await self._wait_for_nodes()
        say(f"calls: {dict(load.calls)}\nretries: {dict(load.retries)}")
        say(
            f"{len(load.charges):,} payments, {sum(load.charges):,} charges, {sum(load.bookings):,} booked"
        )
        for name in self._nodes.names:
            failures += check_log(name, self._nodes.log(name))
        return [*failures, *load.check_books(), *check_minutes(self.minutes)]

    async def _sleep_until(self, minute: float) -> None:
        await asyncio.sleep(self._began + minute * self._minute_seconds - perf_counter())

    async def _wait_for_nodes(self) -> None:
        for name in self._nodes.running:
            await self._nodes.wait_ready(name)

    async def _kill_leaders(self) -> None:
        for minute in range(0, MINUTES, KILL_EVERY_MINUTES):
            await self._sleep_until(minute + KILL_EVERY_MINUTES / 2)
            await self._wait_for_nodes()
            leader = await self._find_leader()
            self._sample_nodes()
            await self._nodes.kill(leader)
            say(f"killed the leader {leader}")
            await asyncio.sleep(DOWN_MINUTES * self._minute_seconds)
            await self._nodes.start_without_waiting(leader)

    async def _find_leader(self) -> str:
        for _ in range(LEADER_TRIES_MAX):
            try:
                if leader := (await self._client.status()).leader:
                    return leader
            except holdfast.HoldfastError as error:
                say(f"the leader is not known yet: {error}")
            await asyncio.sleep(1)
        raise RuntimeError(f"no leader after {LEADER_TRIES_MAX} tries; see the nodes' logs")

    def _sample_nodes(self) -> None:
        for name in self._nodes.running:
            pid = self._nodes.pid(name)
            if read_parent(pid) != os.getpid():
                raise RuntimeError(f"{name} exited by itself: {self._nodes.log(name)[-1000:]}")
            self._peak_mib[name] = max(self._peak_mib.get(name, 0.0), read_peak_mib(pid))
            self._descriptors[name] = list_descriptors(pid)
            reset_peak(pid)

    def _read_counters(self) -> dict[str, float]:
        # The tree of this process keeps the CPU time of killed nodes.
        driver, tree = cpu_seconds([os.getpid()]), tree_cpu_seconds([os.getpid()])
        return {
            **self._load.calls,
            "seconds": perf_counter(),
            "snapshots": self._server.count_snapshots(),
            "retries": self._load.retries.total(),
            "server_cores": tree - driver,
            "driver_cores": driver,
            "other_cores": busy_seconds() + stolen_seconds() - tree,
        }

    async def _record_minutes(self) -> None:
        before = self._read_counters()
        for number in range(1, MINUTES + 1):
            await self._sleep_until(number)
            self._sample_nodes()
            after = self._read_counters()
            used = {name: value - before.get(name, 0) for name, value in after.items()}
            minute = Minute(
                {kind: used[kind] / used["seconds"] for kind in self._load.calls},
                self._peak_mib,
                {name: len(each) for name, each in self._descriptors.items()},
                {name: describe_descriptors(each) for name, each in self._descriptors.items()},
                snapshots=int(used["snapshots"]),
                retries=int(used["retries"]),
                driver_mib=resident_mib(os.getpid()),
                **{name: used[name] / used["seconds"] for name in used if name.endswith("_cores")},
            )
            self.minutes.append(minute)
            say(f"minute {number:2}: {minute}")
            before, self._peak_mib, self._descriptors = after, {}, {}


async def run_soak(directory: Path, minutes: float) -> tuple[list[Minute], list[str]]:
    """Start a cluster, and return the figures and the failed checks of a soak on it."""
    server = holdfast_cluster.Server(tls=True, environment={"HOLDFAST_LOG_FORMAT": "json"})
    try:
        await server.start(directory)
        soak = Soak(server, 60 * minutes / MINUTES)
        return soak.minutes, await soak.run()
    finally:
        await server.stop()


def format_table(minutes: Sequence[Minute]) -> str:
    early, late = summarize(minutes[EARLY]), summarize(minutes[LATE])
    rows = [f"| {name} | {early[name]:,.2f} | {late[name]:,.2f} |" for name in early]
    return "\n".join(
        ["| | second ten minutes | last ten minutes |", "| --- | ---: | ---: |", *rows]
    )


def main() -> None:
    options = parser(__doc__)
    options.add_argument("--minutes", type=float, default=MINUTES, help=f"default: {MINUTES}")
    arguments = options.parse_args()
    if not arguments.minutes >= 1:
        options.error(f"--minutes must be at least 1, not {arguments.minutes}")
    arguments.directory.mkdir(parents=True, exist_ok=True)
    directory = Path(tempfile.mkdtemp(prefix="soak-", dir=arguments.directory.resolve()))
    logging.basicConfig(filename=directory / "driver.log", format="%(asctime)s %(message)s")
    say(f"data and logs are in {directory}, which is removed if the soak passes")
    minutes, failures = asyncio.run(
        run_soak(directory, 1 if arguments.quick else arguments.minutes)
    )
    result = {"minutes": list(map(asdict, minutes)), "failures": failures}
    answer(result, as_json=arguments.json, table=format_table(minutes))
    if failures:
        sys.exit("\n".join(["the soak failed:", *failures]))
    shutil.rmtree(directory)
    say("the soak passed")


if __name__ == "__main__":
    main()
