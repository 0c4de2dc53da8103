"""A client that writes done records while the nodes' record stores are damaged, and a check that no node loses a record."""

from __future__ import annotations

import asyncio
import contextlib
import itertools
from typing import TYPE_CHECKING, Final

import holdfast

if TYPE_CHECKING:
    from collections.abc import AsyncIterator, Sequence

    from holdfast_jepsen.live.cluster import LiveCluster

PREFIX: Final = "done-records/"
RETAIN_SECONDS: Final = 86_400.0
FIRST_RECORDS: Final = 500
"""The number of done records written before the first fault. No client reads them, so no request reveals damage to them."""
FIRST_WRITERS: Final = 20
PAUSE_SECONDS: Final = 0.05
WRITE_SECONDS_MAX: Final = 30.0
PAGE_RECORDS: Final = 200
PAGE_ATTEMPTS: Final = 5


class DoneRecords:
    """The done records that the cluster has acknowledged; `results` has the result of each key."""

    def __init__(self) -> None:
        self.results: dict[str, str] = {}
        self._numbers = itertools.count()

    @contextlib.asynccontextmanager
    async def keep_writing(self, urls: Sequence[str]) -> AsyncIterator[None]:
        """Write done records continuously during the block. Before the block, make sure that `FIRST_RECORDS` records exist."""
        async with holdfast.connect(urls) as client:
            for _ in range(len(self.results), FIRST_RECORDS, FIRST_WRITERS):
                await asyncio.gather(*(self._write(client) for _ in range(FIRST_WRITERS)))
            ended = asyncio.Event()
            writing = asyncio.ensure_future(self._write_until(ended, client))
            try:
                yield
            finally:
                ended.set()
                await writing

    async def _write_until(self, ended: asyncio.Event, client: holdfast.AsyncClient) -> None:
        while not ended.is_set():
            await self._write(client)
            await asyncio.sleep(PAUSE_SECONDS)

    async def _write(self, client: holdfast.AsyncClient) -> None:
        key = f"{PREFIX}{next(self._numbers)}"
        with contextlib.suppress(holdfast.HoldfastError, TimeoutError):  # nothing was promised
            async with asyncio.timeout(WRITE_SECONDS_MAX), client.lock(key) as grant:
                result = f"done by {grant.token}"
                await grant.complete(result, retain=RETAIN_SECONDS)
                self.results[key] = result

    async def find_losses(self, cluster: LiveCluster) -> list[str]:
        """Return a message for each node whose own copy lacks an acknowledged record, or has another result for it."""
        found = []
        for name in cluster.names:
            stored = await _read_results(cluster, name)
            if stored is None:
                found.append(f"{name} does not list its done records")
            elif lost := [key for key, result in self.results.items() if stored.get(key) != result]:
                found.append(f"{name} has lost {len(lost)} done records, such as {lost[0]}")
        return found


async def _read_results(cluster: LiveCluster, name: str) -> dict[str, str] | None:
    results: dict[str, str] = {}
    query, failures = {"prefix": PREFIX, "by": "done", "limit": str(PAGE_RECORDS)}, 0
    while failures < PAGE_ATTEMPTS:
        if (page := await cluster.get(name, "/v1/closed", **query)) is None:
            failures += 1
            continue
        results.update((each["key"], each["result"]) for each in page["closed"])
        if page["next"] is None:
            return results
        query["after"] = page["next"]
    return None
