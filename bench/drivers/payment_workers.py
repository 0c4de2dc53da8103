"""Client processes that make payments in one-second windows, for `capacity.py`.

A call is `once`, `lock` (plus `complete`) or `cycle` (a plain lock and release), always under a new random key.
"""

from __future__ import annotations

import asyncio
import contextlib
import itertools
import json
import os
import statistics
import sys
from collections.abc import AsyncIterator, Awaitable, Callable
from pathlib import Path
from time import perf_counter
from typing import Any, Final
from unittest.mock import patch

import holdfast

KEY: Final = "payments/{payment}/collect"
RETAIN_SECONDS: Final = 3_600
WINDOW_SECONDS: Final = 1.0

Window = Callable[[], Awaitable[float]]
"""A function that runs one window and returns its calls a second."""

payments = (os.urandom(16).hex() for _ in itertools.count())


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

        def cycle(payment: str, _amount: int) -> None:
            with hf.lock(f"payments/{payment}/collect", wait=30):
                pass

        once = hf.once(KEY, retain=RETAIN_SECONDS)(charge)
        call: Any = {"once": once, "lock": by_hand, "cycle": cycle}[side]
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

        async def cycle(payment: str, _amount: int) -> None:
            async with hf.lock(f"payments/{payment}/collect", wait=30):
                pass

        once = hf.once(KEY, retain=RETAIN_SECONDS)(charge_async)
        call: Any = {"once": once, "lock": by_hand, "cycle": cycle}[side]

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
async def start_workers(
    side: str, endpoints: str, processes: int, tasks: int
) -> AsyncIterator[Window]:
    """Start client processes with `tasks` each (0 selects the blocking client), and warm them up."""
    pipe, workers = asyncio.subprocess.PIPE, list[Any]()

    async def measure() -> float:
        for worker in workers:
            worker.stdin.write(b"\n")
        return sum([float(await worker.stdout.readline()) for worker in workers])

    async with contextlib.AsyncExitStack() as stack:
        command = (sys.executable, __file__, side, endpoints, str(tasks))
        for _ in range(processes):
            workers.append(await asyncio.create_subprocess_exec(*command, stdin=pipe, stdout=pipe))
            stack.push_async_callback(workers[-1].wait)
            stack.callback(workers[-1].stdin.close)
        await measure()
        yield measure


def use_checkout(checkout: Path) -> contextlib.AbstractContextManager[object]:
    """Make the processes that are started meanwhile run the code of a checkout."""
    return patch.dict(os.environ, PYTHONPATH=f"{checkout}/client:{checkout}/coordinator")


async def compare_windows(first: Window, second: Window, rounds: int) -> str:
    """Return table cells with the median rates of alternating windows, and the ratio of the second to the first."""
    rates = {first: list[float](), second: list[float]()}
    for number in range(rounds):
        for side in (first, second) if number % 2 else (second, first):
            rates[side].append(await side())
    low, median, high = statistics.quantiles(b / a for a, b in zip(*rates.values(), strict=True))
    cells = " | ".join(f"{statistics.median(each):,.0f}" for each in rates.values())
    return f"{cells} | {median:.2f} ({low:.2f} to {high:.2f})"


if __name__ == "__main__":
    if int(sys.argv[3]):
        asyncio.run(work_async(sys.argv[1], sys.argv[2], int(sys.argv[3])))
    else:
        work_blocking(sys.argv[1], sys.argv[2])
