"""Compare the throughput of `once` with that of `lock` plus `complete`, in alternating windows.

    python bench/once.py [--baseline CHECKOUT] [--rounds 9]

Each side has its own three nodes and its own client processes, and stores the same result under a new key for each call. With
`--baseline`, the client and the nodes of `lock` plus `complete` run the code of another checkout.
"""

from __future__ import annotations

import argparse
import asyncio
import contextlib
import tempfile
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Final

from payment_workers import Window, compare_windows, start_workers, use_checkout

from holdfast_coordinator.local_cluster import LocalCluster

ROOT: Final = Path(__file__).parents[1]
SHAPES: Final = {
    "1 task": (1, 1),
    "64 tasks": (1, 64),
    "256 tasks": (1, 256),
    "8 blocking processes": (8, 0),
}
"""Client processes, and the tasks in each; 0 tasks selects the blocking client."""


@contextlib.asynccontextmanager
async def start_side(side: str, checkout: Path, shape: str) -> AsyncIterator[Window]:
    """Start nodes and clients, and yield a function that measures one window."""
    async with contextlib.AsyncExitStack() as stack:
        directory = Path(stack.enter_context(tempfile.TemporaryDirectory(dir=ROOT / "bench")))
        with use_checkout(checkout):
            cluster = LocalCluster(directory, settings="limits: {done_max: 900000}")
            await stack.enter_async_context(cluster)
            workers = start_workers(side, cluster.endpoints, *SHAPES[shape])
            window = await stack.enter_async_context(workers)
        yield window


async def compare(baseline: Path, rounds: int) -> None:
    print("| workers | `lock` + `complete`, calls/s | `once`, calls/s | median ratio (quartiles) |")
    print("| --- | ---: | ---: | ---: |")
    for shape in SHAPES:
        async with (
            start_side("lock", baseline, shape) as lock,
            start_side("once", ROOT, shape) as once,
        ):
            print(f"| {shape} | {await compare_windows(lock, once, rounds)} |", flush=True)


def main() -> None:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument(
        "--baseline", type=Path, default=ROOT, help="checkout that runs lock plus complete"
    )
    parser.add_argument("--rounds", type=int, default=9, help="pairs of one-second windows")
    options = parser.parse_args()
    if not (options.baseline / "client" / "holdfast").is_dir():
        parser.error(f"{options.baseline} is not a checkout of Holdfast")
    asyncio.run(compare(options.baseline.resolve(), options.rounds))


if __name__ == "__main__":
    main()
