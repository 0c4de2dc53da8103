"""Who leads a real cluster. On a busy machine another node may do so at any time, and for a moment nobody."""

from __future__ import annotations

import asyncio
import json
from signal import Signals
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    import aiohttp

    from holdfast_coordinator.local_cluster import LocalCluster

WITHIN_SECONDS = 60
TRIES = 4


async def leader_of(cluster: LocalCluster, http: aiohttp.ClientSession) -> str:
    """The running node that all running nodes name."""
    async with asyncio.timeout(WITHIN_SECONDS):
        while True:
            names = set()
            for node in cluster.running:
                async with http.get(f"{cluster.url(node)}/v1/cluster") as response:
                    names.add((await response.json())["leader"])
            if len(names) == 1 and names <= set(cluster.running):
                return str(names.pop())
            await asyncio.sleep(0.05)


async def stop_the_leader(cluster: LocalCluster, http: aiohttp.ClientSession) -> str:
    """SIGTERM to the leader, which transfers its leadership before it ends; its name. It has one second for that: where this was
    too short, it is started again, and the next leader has to do it."""
    for _ in range(TRIES):
        name = await leader_of(cluster, http)
        await cluster.kill(name, Signals.SIGTERM)
        lines = [line for line in cluster.log(name).splitlines() if '"event": "stopping"' in line]
        if json.loads(lines[-1])["leads_no_more"]:
            return name
        await cluster.start(name)
    raise AssertionError("no leader transferred its leadership")
