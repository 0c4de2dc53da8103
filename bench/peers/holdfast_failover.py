"""Holdfast as a `failover.Service`: three nodes and the shipped Python client, all with their defaults."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import AsyncIterator, Sequence
from pathlib import Path
from typing import Final

import aiohttp

import holdfast
from holdfast_coordinator.local_cluster import LocalCluster
from holdfast_jepsen.live.disks.slow_disk import SlowDisk

LEADER_SECONDS_MAX: Final = 30.0


class HoldfastUser:
    """One client. A lock counts as lost if the client or the cluster says so."""

    def __init__(self, client: holdfast.AsyncClient) -> None:
        self._client = client
        self._grants: dict[str, holdfast.Grant | None] = {}

    async def acquire(self, key: str) -> bool:
        with contextlib.suppress(holdfast.HoldfastError):  # shows as time without grants
            if await self._client.acquire_lock(key):
                self._grants[key] = self._client.grant_of(key)
        return key in self._grants

    async def release(self, key: str) -> None:
        await self._client.release_lock(self._grants.pop(key) or key)

    async def still_holds(self, key: str) -> bool:
        # The cluster acknowledges the release only of a lock that is still held.
        grant = self._grants.pop(key)
        return grant is not None and not grant.is_lost and await self._client.release_lock(grant)


class Holdfast(LocalCluster):
    """A local cluster whose disks can be slowed."""

    def __init__(self, directory: Path) -> None:
        super().__init__(directory)
        directory.mkdir()
        self.disks = {name: SlowDisk(directory / f"{name}.disk") for name in self.names}

    def build_command(self, name: str) -> Sequence[str]:
        return (*self.disks[name].launcher, *super().build_command(name))

    @contextlib.asynccontextmanager
    async def connect(self, node: str | None) -> AsyncIterator[HoldfastUser]:
        async with holdfast.connect(self.url(node) if node else self.endpoints) as client:
            yield HoldfastUser(client)

    async def find_leader(self) -> str:
        async with asyncio.timeout(LEADER_SECONDS_MAX), aiohttp.ClientSession() as http:
            while True:
                named = {await self._ask_for_leader(http, name) for name in self.names}
                if len(named) == 1 and (leader := named.pop()) is not None:
                    return leader
                await asyncio.sleep(0.02)

    async def _ask_for_leader(self, http: aiohttp.ClientSession, node: str) -> str | None:
        try:
            async with http.get(f"{self.url(node)}/v1/cluster") as response:
                leader: str | None = (await response.json(content_type=None)).get("leader")
                return leader
        except aiohttp.ClientError:
            return None

    async def restart(self, node: str) -> None:
        await self.wait_for_exit(node)
        await self.start(node)


@contextlib.asynccontextmanager
async def run_holdfast(directory: Path) -> AsyncIterator[Holdfast]:
    """Run the nodes for the duration of the block."""
    async with Holdfast(directory) as cluster:
        yield cluster
