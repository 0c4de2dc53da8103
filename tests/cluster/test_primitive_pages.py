"""Tests that the code of docs/guide/lock-types.md runs, in order, against three real nodes."""

from __future__ import annotations

import ast
import asyncio
import inspect
import json
import re
import sys
from contextlib import asynccontextmanager
from pathlib import Path
from typing import TYPE_CHECKING, Any

import pytest

import holdfast
from holdfast_coordinator.local_cluster import LocalCluster

if TYPE_CHECKING:
    from collections.abc import AsyncIterator, Callable
    from contextlib import AbstractAsyncContextManager

pytestmark = pytest.mark.timeout(240)

PAGE = Path(__file__).parents[2] / "docs" / "guide" / "lock-types.md"
CLUSTER = "http://127.0.0.1:7601,http://127.0.0.1:7602,http://127.0.0.1:7603"
DIED = 17
DYING = f"""
import asyncio, json, os, sys
import holdfast

async def main(endpoints, key, checkpoint, terms):
    grant = await holdfast.connect(endpoints, ttl=2.0).lock(key, **json.loads(terms)).acquire()
    if checkpoint:
        await grant.checkpoint(checkpoint)
    os._exit({DIED})

asyncio.run(main(*sys.argv[1:]))
"""


def read_blocks(until: str | None = None) -> list[str]:
    """Return the Python code blocks of the page, padded so that tracebacks show the page's line numbers."""
    text = PAGE.read_text()
    if until:
        text = text[: text.index(until)]
    found = re.finditer(r"```python\n(.*?)```", text, re.DOTALL)
    return ["\n" * text.count("\n", 0, each.start(1)) + each.group(1) for each in found]


@asynccontextmanager
async def dead_process(
    endpoints: str, key: str, checkpoint: str, **terms: Any
) -> AsyncIterator[None]:
    """Let a subprocess acquire `key` and die, so that nothing renews or closes its session."""
    told = (endpoints, key, checkpoint, json.dumps(terms))
    process = await asyncio.create_subprocess_exec(sys.executable, "-c", DYING, *told)
    assert await process.wait() == DIED
    yield


async def run_page(
    endpoints: str,
    dead: Callable[..., AbstractAsyncContextManager[None]] = dead_process,
    until: str | None = None,
) -> None:
    """Run the code blocks of the page; `dead` is a context manager that simulates a crashed holder."""

    async def crash(key: str, checkpoint: str = "", **terms: Any) -> None:
        async with (
            holdfast.connect(endpoints) as observer,
            observer.watch(key) as watch,
            dead(endpoints, key, checkpoint, **terms),
        ):
            async for event in watch:
                if isinstance(event, holdfast.Record) and event.ended == "expired":
                    break

    names: dict[str, Any] = {"endpoints": endpoints, "crash": crash}
    try:
        for piece in read_blocks(until):
            code = compile(
                piece.replace(CLUSTER, endpoints),
                PAGE.name,
                "exec",
                ast.PyCF_ALLOW_TOP_LEVEL_AWAIT,
            )
            outcome = eval(code, names)  # noqa: S307 - the page's own code
            if inspect.isawaitable(outcome):
                await outcome
    finally:
        for each in names.values():
            if isinstance(each, holdfast.AsyncClient):
                await each.aclose()


def test_examples_of_lock_types_run_on_a_real_cluster(
    runner: asyncio.Runner, cluster: LocalCluster
) -> None:
    assert len(read_blocks()) >= 2
    runner.run(run_page(cluster.endpoints))


async def test_examples_of_lock_types_run_on_sqlite(tmp_path):
    await run_page(f"sqlite:///{tmp_path / 'locks.db'}", until="\n## After a crash")
    async with holdfast.connect(f"sqlite:///{tmp_path / 'locks.db'}") as client:
        assert (await client.read_lock("exports/2")).previous.ended == "released"
