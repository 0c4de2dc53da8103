"""Helpers for tests of a running cluster, which tolerate the leader changes that a busy machine can cause."""

from __future__ import annotations

import asyncio
import contextlib
import json
from signal import Signals
from typing import TYPE_CHECKING, Any, Final

import aiohttp

from kit.waiting import WITHIN_SECONDS, until

if TYPE_CHECKING:
    from collections.abc import AsyncIterator

    import holdfast
    from holdfast_coordinator.local_cluster import LocalCluster

TRANSFERS_MAX: Final = 4
HOLD_SECONDS: Final = 0.01
"""The work under each lock of `load`. Without it the load would take all CPU time from the tests beside it."""


async def readiness(http: aiohttp.ClientSession, url: str) -> int:
    """Return the HTTP status of `/readyz`. Retry refused connections, because a node contacts its peers before it listens."""

    async def read_status() -> int:
        async with http.get(f"{url}/readyz") as response:
            return response.status

    return int(await until(read_status, ignoring=(aiohttp.ClientConnectorError,)))


async def leader_of(cluster: LocalCluster, http: aiohttp.ClientSession) -> str:
    """Wait until all running nodes name the same running node as leader, and return it."""

    async def read_leaders() -> set[str | None]:
        names = set()
        for node in cluster.running:
            async with http.get(f"{cluster.url(node)}/v1/cluster") as response:
                names.add((await response.json())["leader"])
        return names

    (name,) = await until(
        read_leaders, lambda names: len(names) == 1 and names <= {*cluster.running}
    )
    return str(name)


async def stop_the_leader(cluster: LocalCluster, http: aiohttp.ClientSession) -> str:
    """Stop the leader with SIGTERM, so that it transfers its leadership, and return its name.

    A leader has one second for the transfer. If that was too short, it is restarted and the next leader is stopped.
    """
    for _ in range(TRANSFERS_MAX):
        name = await leader_of(cluster, http)
        await cluster.kill(name, Signals.SIGTERM)
        lines = [line for line in cluster.log(name).splitlines() if '"event": "stopping"' in line]
        if json.loads(lines[-1])["leads_no_more"]:
            return name
        await cluster.start(name)
    raise AssertionError("no leader transferred its leadership")


async def acquire_with_retries(
    http: aiohttp.ClientSession, url: str, body: dict[str, Any]
) -> dict[str, Any]:
    """Repeat an acquire until the node at `url` grants it, and return the grant."""

    async def acquire() -> tuple[int, Any]:
        async with http.post(f"{url}/v1/locks/acquire", json=body) as response:
            return response.status, await response.json(content_type=None)

    _, grant = await until(acquire, lambda response: response[0] == 200)
    return dict(grant)


@contextlib.asynccontextmanager
async def load(client: holdfast.AsyncClient) -> AsyncIterator[list[int]]:
    """Acquire and release locks during the block, and yield the growing list of their tokens."""
    tokens: list[int] = []

    async def work() -> None:
        while True:
            async with client.lock(f"load/{len(tokens) % 7}", wait=WITHIN_SECONDS) as grant:
                tokens.append(grant.token)
                await asyncio.sleep(HOLD_SECONDS)

    task = asyncio.ensure_future(work())
    try:
        yield tokens
        assert not task.done(), "nothing was ever refused"
    finally:
        task.cancel()
        await asyncio.gather(task, return_exceptions=True)
