"""Lock cycles, `once` and `payment` of the TypeScript client beside the Python async client, in alternating rounds on three nodes.

With `--baseline CHECKOUT`, the TypeScript client runs on this tree's nodes and on those of another checkout instead.
Each client is one process. Build the package first: `npm ci && npm run build` in client/typescript.
The published comparison with etcd3 is the part `typescript` of fleet.py.
"""

from __future__ import annotations

import argparse
import asyncio
import contextlib
import tempfile
from pathlib import Path
from typing import Final

from drivers.typescript import start_worker
from measuring import FOLDER
from peers.holdfast_cluster import Server
from rounds import Contender, Load, Shape, compare, compute_ratio, start_workers

BUILD: Final = FOLDER.parent / "client" / "typescript" / "dist" / "index.js"
PYTHON_CLIENTS: Final = {"lock": "holdfast", "once": "holdfast-once", "payment": "holdfast-payment"}


def start_node_worker(
    server: Server, call: str, tasks: int
) -> contextlib.AbstractAsyncContextManager[Load]:
    return start_worker(BUILD, ",".join(server.address["endpoints"]), call, tasks)


async def start_cluster(stack: contextlib.AsyncExitStack, checkout: Path) -> Server:
    """Start three nodes from the source in `checkout`. They stop when `stack` closes."""
    directory = stack.enter_context(tempfile.TemporaryDirectory())
    server = Server(environment={"PYTHONPATH": f"{checkout}/client:{checkout}/coordinator"})
    stack.push_async_callback(server.stop)
    await server.start(Path(directory))
    return server


async def measure_row(call: str, tasks: int, options: argparse.Namespace) -> str:
    """Return the table row for one call and number of tasks. New nodes keep earlier rows' records out of its snapshots."""
    shape = Shape(f"{call}, {tasks} at a time", 1, tasks, is_async=True)
    async with contextlib.AsyncExitStack() as stack:
        server = await start_cluster(stack, FOLDER.parent)
        load = await stack.enter_async_context(start_node_worker(server, call, tasks))
        contenders = {"TypeScript": Contender(server, load)}
        if options.baseline:
            baseline = await start_cluster(stack, options.baseline.resolve())
            worker = start_node_worker(baseline, call, tasks)
            contenders["baseline"] = Contender(baseline, await stack.enter_async_context(worker))
        else:
            worker = start_workers(PYTHON_CLIENTS[call], server.address, shape)
            contenders["Python"] = Contender(server, await stack.enter_async_context(worker))
        summaries = await compare(shape.title, contenders, options.rounds, options.seconds)
    low, median, high = compute_ratio(*summaries.values())
    cells = " | ".join(
        f"{each['per_second']:,.0f} | {each['client_us']:.0f} + {each['server_us']:.0f}"
        for each in summaries.values()
    )
    return f"| {call} | {tasks} | {cells} | {median:.2f} ({low:.2f} to {high:.2f}) |"


async def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--calls", nargs="+", choices=PYTHON_CLIENTS, default=["lock", "payment"])
    parser.add_argument("--baseline", type=Path, help="compare with the nodes of this checkout")
    parser.add_argument("--tasks", type=int, nargs="+", default=[1, 64])
    parser.add_argument("--rounds", type=int, default=7)
    parser.add_argument("--seconds", type=float, default=2.0)
    options = parser.parse_args()
    if options.rounds < 2:
        parser.error("--rounds must be 2 or more, for the quartiles")
    if not BUILD.exists():
        parser.error(f"{BUILD} is missing; run `npm ci && npm run build` in client/typescript")
    if options.baseline and not (options.baseline / "client" / "holdfast").is_dir():
        parser.error(f"{options.baseline} is not a checkout of Holdfast")
    rows = [
        await measure_row(call, tasks, options) for call in options.calls for tasks in options.tasks
    ]
    other = "on the baseline" if options.baseline else "Python async"
    cpu = "CPU µs, client + nodes"
    print(f"| call | tasks | TypeScript, calls/s | {cpu} | {other}, calls/s | {cpu} | ratio |")
    print("| --- " * 7 + "|", *rows, sep="\n")


if __name__ == "__main__":
    asyncio.run(main())
