"""Measure what each fast path gains: throughput with it, relative to the same code with only that path switched off.

    python bench/fast_paths.py [NAME ...]

Both sides have their own three nodes and run in alternating one-second windows. A fast path stays only if it gains 15 %.
"""

from __future__ import annotations

import argparse
import asyncio
import contextlib
import os
import statistics
import tempfile
from collections.abc import Awaitable, Callable
from functools import partial
from pathlib import Path
from time import perf_counter
from typing import Final
from unittest.mock import patch

import uvloop
import wrk
from gateway import open_session
from measuring import FOLDER
from peers.holdfast_client import leader_url

import holdfast
import redis_port
from holdfast_coordinator.local_cluster import LocalCluster

Load = Callable[[LocalCluster], Awaitable[float]]


async def client_load(tasks: int, cluster: LocalCluster) -> float:
    """Return lock cycles a second of the Python client."""
    async with holdfast.connect(await leader_url(cluster.endpoints)) as hf:

        async def count_cycles(key: str, until: float) -> int:
            count = 0
            while perf_counter() < until:
                async with hf.lock(key):
                    count += 1
            return count

        await count_cycles("warm-up", perf_counter() + 0.02)
        began = perf_counter()
        counts = await asyncio.gather(
            *(count_cycles(f"bench/{n}", began + 1) for n in range(tasks))
        )
        return sum(counts) / (perf_counter() - began)


async def http_load(cluster: LocalCluster) -> float:
    """Return requests a second of wrk over plain HTTP."""
    url = await leader_url(cluster.endpoints)
    environment = {"SESSION": await open_session(url, 2)}
    result = await wrk.run(
        url, "gateway_holdfast.lua", connections=64, seconds=1, servers=[], environment=environment
    )
    return float(result["per_second"])


async def redis_load(cluster: LocalCluster) -> float:
    """Return lock cycles a second of redis-py."""
    ports = [int(address.rpartition(":")[2]) for address in cluster.redis.values()]
    return float((await redis_port.window(ports, [], 64, 0, 1))["per_second"])


LOADS: Final[dict[str, Load]] = {
    "256 tasks": partial(client_load, 256),
    "wrk, 64 connections": http_load,
    "redis-py, 64 clients": redis_load,
}
PATHS: Final = {
    "client": (
        "holdfast.connection.requester.Requester.send_on_fast_path",
        "lambda *_: None",
        "256 tasks",
    ),
    "http": (
        "holdfast_coordinator.http.server.connections.can_use_fast_path",
        "lambda: False",
        "wrk, 64 connections",
    ),
    "redis-release": (
        "holdfast_coordinator.redis.scripts._RELEASE_TOKENS",
        "[]",
        "redis-py, 64 clients",
    ),
}
"""For each fast path: its entry point, the source of a replacement that switches it off, and the load that favours it most."""


async def measure_gain(name: str, rounds: int, directory: Path) -> list[float]:
    """Return the ratio of each pair of windows."""
    target, replacement, load = PATHS[name]
    switch = patch(target, eval(replacement))  # noqa: S307 - a constant of this file
    (directory / "sitecustomize.py").write_text(
        f"from unittest.mock import patch\npatch({target!r}, {replacement}).start()\n"
    )
    async with contextlib.AsyncExitStack() as stack:
        fast = await stack.enter_async_context(LocalCluster(directory / "on", redis=True))
        with patch.dict(os.environ, PYTHONPATH=str(directory)):
            general = await stack.enter_async_context(LocalCluster(directory / "off", redis=True))
        ratios = []
        for _ in range(rounds + 1):
            rate = await LOADS[load](fast)
            with switch:
                ratios.append(rate / await LOADS[load](general))
        return ratios[1:]


def main() -> None:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("names", nargs="*", default=list(PATHS), help=", ".join(PATHS))
    parser.add_argument("--rounds", type=int, default=11)
    options = parser.parse_args()
    print("| fast path | load | median gain (quartiles) |\n| --- | --- | ---: |")
    for name in options.names:
        with tempfile.TemporaryDirectory(dir=FOLDER) as directory:
            low, median, high = statistics.quantiles(
                uvloop.run(measure_gain(name, options.rounds, Path(directory)))
            )
        print(f"| {name} | {PATHS[name][2]} | {median:.2f} ({low:.2f} to {high:.2f}) |", flush=True)


if __name__ == "__main__":
    main()
