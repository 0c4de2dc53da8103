"""Lock cycles of the TypeScript client beside the Python async client, in alternating rounds on one cluster of three nodes.

Each client is one process. Build the package first: `npm ci && npm run build` in client/typescript.
"""

from __future__ import annotations

import argparse
import asyncio
import contextlib
import json
import tempfile
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any, Final

from drivers.clients import TTL_SECONDS
from measuring import FOLDER
from peers.holdfast_cluster import Server
from rounds import (
    LATE_SECONDS_MAX,
    Contender,
    Load,
    Shape,
    Window,
    compare,
    compute_ratio,
    start_workers,
)

BUILD: Final = FOLDER.parent / "client" / "typescript" / "dist" / "index.js"


@contextlib.asynccontextmanager
async def start_node_worker(endpoints: list[str], tasks: int) -> AsyncIterator[Load]:
    """Start a Node.js process that runs lock cycles in `tasks` closed loops."""
    arguments = (BUILD, ",".join(endpoints), str(TTL_SECONDS * 1000), str(tasks))
    pipe = asyncio.subprocess.PIPE
    process: Any = await asyncio.create_subprocess_exec(
        "node", FOLDER / "drivers/typescript_worker.mjs", *arguments, stdin=pipe, stdout=pipe
    )

    async def run_window(seconds: float) -> Window:
        process.stdin.write(f"{seconds}\n".encode())
        async with asyncio.timeout(seconds + LATE_SECONDS_MAX):
            line = await process.stdout.readline()
        if not line:
            raise RuntimeError("the Node.js worker failed; see its error above")
        return Window(**json.loads(line))

    try:
        await run_window(0)  # waits until it has started
        yield run_window
    finally:
        with contextlib.suppress(ProcessLookupError):
            process.kill()
        await process.wait()


async def measure_row(server: Server, tasks: int, rounds: int, seconds: float) -> str:
    """Return the table row for one number of concurrent tasks."""
    shape = Shape(f"{tasks} at a time", 1, tasks, is_async=True)
    async with (
        start_workers("holdfast", server.address, shape) as python,
        start_node_worker(server.address["endpoints"], tasks) as node,
    ):
        contenders = {"TypeScript": Contender(server, node), "Python": Contender(server, python)}
        summaries = await compare(shape.title, contenders, rounds, seconds)
    low, median, high = compute_ratio(summaries["TypeScript"], summaries["Python"])
    cells = " | ".join(
        f"{each['per_second']:,.0f} | {each['client_us']:.0f} + {each['server_us']:.0f}"
        for each in summaries.values()
    )
    return f"| {tasks} | {cells} | {median:.2f} ({low:.2f} to {high:.2f}) |"


async def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--tasks", type=int, nargs="+", default=[1, 64])
    parser.add_argument("--rounds", type=int, default=7)
    parser.add_argument("--seconds", type=float, default=2.0)
    options = parser.parse_args()
    if options.rounds < 2:
        parser.error("--rounds must be 2 or more, for the quartiles")
    if not BUILD.exists():
        parser.error(f"{BUILD} is missing; run `npm ci && npm run build` in client/typescript")
    server = Server()
    with tempfile.TemporaryDirectory() as directory:
        try:
            await server.start(Path(directory))
            rows = [
                await measure_row(server, tasks, options.rounds, options.seconds)
                for tasks in options.tasks
            ]
        finally:
            await server.stop()
    cpu = "CPU µs, client + nodes"
    print(f"| tasks | TypeScript, cycles/s | {cpu} | Python async, cycles/s | {cpu} | ratio |")
    print("| --- " * 6 + "|", *rows, sep="\n")


if __name__ == "__main__":
    asyncio.run(main())
