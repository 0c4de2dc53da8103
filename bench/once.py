"""Compare the throughput of `once` with that of `lock` plus `complete`, in alternating windows.

    python bench/once.py [--baseline CHECKOUT] [--rounds 9]

Each side has its own three nodes and its own client processes, and stores the same result under a new key for each call. With
`--baseline`, the client and the nodes of `lock` plus `complete` run the code of another checkout.
"""

from __future__ import annotations

import argparse
import asyncio
import contextlib
import itertools
import json
import os
import statistics
import sys
import tempfile
from collections.abc import AsyncIterator, Awaitable, Callable
from pathlib import Path
from time import perf_counter
from typing import Any, Final
from unittest.mock import patch

import holdfast
from holdfast_coordinator.local_cluster import LocalCluster

ROOT: Final = Path(__file__).parents[1]
SHAPES: Final = {
    "1 task": (1, 1),
    "64 tasks": (1, 64),
    "256 tasks": (1, 256),
    "8 blocking processes": (8, 0),
}
"""Client processes, and the tasks in each; 0 tasks selects the blocking client."""
KEY: Final = "payments/{payment}/collect"
RETAIN_SECONDS: Final = 3_600
WINDOW_SECONDS: Final = 1.0

payments = (f"{os.getpid()}-{number}" for number in itertools.count())


def charge(payment: str, amount: int) -> dict[str, Any]:
    return {"id": payment, "amount": amount, "status": "succeeded"}


async def charge_async(payment: str, amount: int) -> dict[str, Any]:
    return charge(payment, amount)


def work_blocking(side: str, endpoints: str) -> None:
    """Run one window for each line of standard input, and print its rate."""
    with holdfast.connect_sync(endpoints, ttl=60) as hf:

        def by_hand(payment: str, amount: int) -> None:
            with hf.lock(f"payments/{payment}/collect", wait=30) as grant:
                grant.complete(json.dumps(charge(payment, amount)), retain=RETAIN_SECONDS)

        call = hf.once(KEY, retain=RETAIN_SECONDS)(charge) if side == "once" else by_hand
        for _ in sys.stdin:
            began, count = perf_counter(), 0
            while perf_counter() < began + WINDOW_SECONDS:
                call(next(payments), 1999)
                count += 1
            print(count / (perf_counter() - began), flush=True)


async def work_async(side: str, endpoints: str, tasks: int) -> None:
    """Do the same as `work_blocking` with concurrent tasks."""
    async with holdfast.connect(endpoints, ttl=60) as hf:

        async def by_hand(payment: str, amount: int) -> None:
            async with hf.lock(f"payments/{payment}/collect", wait=30) as grant:
                await grant.complete(json.dumps(charge(payment, amount)), retain=RETAIN_SECONDS)

        call = hf.once(KEY, retain=RETAIN_SECONDS)(charge_async) if side == "once" else by_hand

        async def count_calls(until: float) -> int:
            count = 0
            while perf_counter() < until:
                await call(next(payments), 1999)
                count += 1
            return count

        while await asyncio.to_thread(sys.stdin.readline):
            began = perf_counter()
            counts = await asyncio.gather(
                *(count_calls(began + WINDOW_SECONDS) for _ in range(tasks))
            )
            print(sum(counts) / (perf_counter() - began), flush=True)


@contextlib.asynccontextmanager
async def start_side(
    side: str, checkout: Path, shape: str
) -> AsyncIterator[Callable[[], Awaitable[float]]]:
    """Start nodes and clients, and yield a function that measures one window."""
    processes, tasks = SHAPES[shape]
    pipe, workers = asyncio.subprocess.PIPE, list[Any]()

    async def measure() -> float:
        for worker in workers:
            worker.stdin.write(b"\n")
        return sum([float(await worker.stdout.readline()) for worker in workers])

    async with contextlib.AsyncExitStack() as stack:
        directory = Path(stack.enter_context(tempfile.TemporaryDirectory(dir=ROOT / "bench")))
        with patch.dict(os.environ, PYTHONPATH=f"{checkout}/client:{checkout}/coordinator"):
            cluster = LocalCluster(directory, settings="limits: {done_max: 900000}")
            await stack.enter_async_context(cluster)
            command = (sys.executable, __file__, "--worker", side, cluster.endpoints, str(tasks))
            for _ in range(processes):
                workers.append(
                    await asyncio.create_subprocess_exec(*command, stdin=pipe, stdout=pipe)
                )
                stack.push_async_callback(workers[-1].wait)
                stack.callback(workers[-1].stdin.close)
        await measure()  # warm-up
        yield measure


async def compare(baseline: Path, rounds: int) -> None:
    print("| workers | `lock` + `complete`, calls/s | `once`, calls/s | median ratio (quartiles) |")
    print("| --- | ---: | ---: | ---: |")
    for shape in SHAPES:
        async with (
            start_side("lock", baseline, shape) as lock,
            start_side("once", ROOT, shape) as once,
        ):
            rates = {lock: list[float](), once: list[float]()}
            for number in range(rounds):
                for side in (lock, once) if number % 2 else (once, lock):
                    rates[side].append(await side())
        low, median, high = statistics.quantiles(
            b / a for a, b in zip(*rates.values(), strict=True)
        )
        cells = " | ".join(f"{statistics.median(each):,.0f}" for each in rates.values())
        print(f"| {shape} | {cells} | {median:.2f} ({low:.2f} to {high:.2f}) |", flush=True)


def main() -> None:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument(
        "--baseline", type=Path, default=ROOT, help="checkout that runs lock plus complete"
    )
    parser.add_argument("--rounds", type=int, default=9, help="pairs of one-second windows")
    parser.add_argument("--worker", nargs=3, help=argparse.SUPPRESS)
    options = parser.parse_args()
    if options.worker is None:
        if not (options.baseline / "client" / "holdfast").is_dir():
            parser.error(f"{options.baseline} is not a checkout of Holdfast")
        asyncio.run(compare(options.baseline.resolve(), options.rounds))
        return
    side, endpoints, tasks = options.worker
    if int(tasks):
        asyncio.run(work_async(side, endpoints, int(tasks)))
    else:
        work_blocking(side, endpoints)


if __name__ == "__main__":
    main()
