"""The time that `reconcile` needs for a backlog of keys in doubt, and what other calls notice meanwhile.

    .venv/bin/python bench/backlog.py [--keys 10000] [--concurrency 1] [--store ADDRESS]

Without `--store` it starts three nodes. `recover` answers at once, so the figure is Holdfast's own share. Another process makes
ordinary `once` calls throughout.
"""

from __future__ import annotations

import argparse
import asyncio
import contextlib
import os
import statistics
import tempfile
from pathlib import Path
from time import perf_counter
from typing import Any, Final

from drivers.payment_workers import start_workers

import holdfast
from holdfast_coordinator.local_cluster import LocalCluster

FILLING_TASKS: Final = 16
QUIET_WINDOWS: Final = 3


def declare(hf: Any, prefix: str) -> Any:
    """Return a blocking `once` function whose body always times out, and whose lookup always finds the charge."""

    def find_charge(payment: str, customer: str, amount: int) -> dict[str, Any]:
        return {"id": payment, "amount": amount, "status": "succeeded"}

    @hf.once(prefix + "/{payment}", lock=prefix + "-{customer}", recover=find_charge, keep=True)
    def collect(payment: str, customer: str, amount: int) -> dict[str, Any]:
        raise TimeoutError

    return collect


def leave_in_doubt(collect: Any, numbers: range) -> None:
    for number in numbers:
        with contextlib.suppress(TimeoutError):
            collect(f"p-{number}", f"c-{number}", 1999)


async def measure(address: str, keys: int, concurrency: int) -> None:
    prefix = f"backlog-{os.urandom(4).hex()}"
    with holdfast.connect_sync(address, ttl=60) as hf:
        collect = declare(hf, prefix)
        shares = [range(first, keys, FILLING_TASKS) for first in range(FILLING_TASKS)]
        await asyncio.gather(*(asyncio.to_thread(leave_in_doubt, collect, it) for it in shares))

        def run_pass() -> tuple[holdfast.Reconciliation, float]:
            began = perf_counter()
            result = hf.reconcile(collect, older_than=0, concurrency=concurrency)
            return result, perf_counter() - began

        async with start_workers("once", address, 1, 0) as window:
            quiet = [await window() for _ in range(QUIET_WINDOWS)]
            work, busy = asyncio.create_task(asyncio.to_thread(run_pass)), list[float]()
            while not work.done():
                busy.append(await window())
        result, seconds = work.result()
        left = await asyncio.to_thread(hf.closures, prefix, by="in_doubt")
    if len(result.settled) != keys or left.closed:
        raise SystemExit(f"the pass has left keys in doubt: {result}")
    print(f"settled {keys:,} keys in {seconds:.1f} s")
    print(
        f"other calls a second: {statistics.median(quiet):,.0f} before the pass, "
        f"{statistics.median(busy):,.0f} during it, and {min(busy):,.0f} in its worst second"
    )


async def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--keys", type=int, default=10_000)
    parser.add_argument("--concurrency", type=int, default=1)
    parser.add_argument("--store", help="the address of a SQL store or a cluster")
    options = parser.parse_args()
    if options.store:
        return await measure(options.store, options.keys, options.concurrency)
    with tempfile.TemporaryDirectory() as directory:
        async with LocalCluster(Path(directory)) as cluster:
            return await measure(cluster.endpoints, options.keys, options.concurrency)


if __name__ == "__main__":
    asyncio.run(main())
