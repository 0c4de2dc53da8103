"""Helpers that destroy all data of a running cluster, or switch one address between two clusters."""

from __future__ import annotations

import contextlib
import tempfile
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any

import aiohttp
from yarl import URL

import holdfast
from holdfast_coordinator.local_cluster import LocalCluster
from kit.proxy import Proxy
from kit.waiting import until

OVERLAP_MS = 3_000
"""An age of a cluster that exceeds a client's allowance for the transit."""


async def take_data_away(cluster: LocalCluster) -> Path:
    """Kill the nodes, and return the directory to which their data has moved."""
    for name in cluster.running:
        await cluster.kill(name)
    return cluster.data_dir("n1").parent.rename(tempfile.mkdtemp(dir=cluster.directory))


async def found_again(cluster: LocalCluster) -> Path:
    """Replace a running cluster with an empty one, and return the old data's directory."""
    old = await take_data_away(cluster)
    for name in cluster.names:
        await cluster.start_without_waiting(name, "--bootstrap")
    for name in cluster.names:
        await cluster.wait_ready(name)
    return old


def port_of(cluster: LocalCluster) -> int:
    return int(URL(cluster.url("n1")).port or 0)


async def read_metrics(cluster: LocalCluster) -> list[str]:
    async with (
        aiohttp.ClientSession() as http,
        http.get(f"{cluster.url('n1')}/metrics") as response,
    ):
        return (await response.text()).splitlines()


async def pay(client: holdfast.AsyncClient, order: int) -> int:
    async def charge(order: int) -> int:
        return order

    return await client.once("pay/{order}")(charge)(order)


async def serve_for_a_while(cluster: LocalCluster) -> None:
    """Complete one payment, and wait until `OVERLAP_MS` of cluster time has passed."""
    async with aiohttp.ClientSession() as http, holdfast.connect(cluster.endpoints) as client:

        async def read_time() -> int:
            async with http.get(f"{cluster.url('n1')}/v1/cluster") as response:
                return int((await response.json())["cluster_time_ms"])

        await pay(client, 0)
        ready_ms = await read_time() + OVERLAP_MS
        await until(read_time, lambda now_ms: now_ms > ready_ms)


@contextlib.asynccontextmanager
async def two_clusters(new_cluster: Any) -> AsyncIterator[tuple[LocalCluster, LocalCluster, Proxy]]:
    """Yield two empty clusters and a proxy that forwards to the second."""
    async with (
        new_cluster(nodes=1) as first,
        new_cluster(first.directory / "second", nodes=1) as second,
        Proxy(port_of(second)) as address,
    ):
        yield first, second, address
