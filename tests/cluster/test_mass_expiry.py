"""Tests that a real node finishes the cleanup of a large session by itself."""

from __future__ import annotations

import aiohttp

from holdfast.table.cleanup import KEYS_PER_ENTRY
from kit.waiting import until

KEYS_PER_HOLD = 64
HOLDS = 8 * KEYS_PER_ENTRY // KEYS_PER_HOLD


async def test_closed_session_holds_nothing_at_once_and_is_cleaned_up_without_requests(new_cluster):
    async with new_cluster(nodes=1) as cluster, aiohttp.ClientSession(cluster.url("n1")) as http:

        async def call(path, **body):
            async with http.request("POST" if body else "GET", path, json=body or None) as response:
                return await response.json(content_type=None)

        async def count_holds():
            async with http.get("/metrics") as response:
                lines = (await response.text()).splitlines()
            return next(float(x.split()[1]) for x in lines if x.startswith("holdfast_locks_held "))

        async def is_cleaned_up():
            return await count_holds() == 0

        session = (await call("/v1/sessions", ttl_ms=60_000))["session"]
        for hold in range(HOLDS):
            keys = [f"invoices/{hold}/{each}" for each in range(KEYS_PER_HOLD)]
            await call("/v1/locks/acquire", keys=keys, session=session)
        assert await count_holds() == HOLDS
        assert len((await call("/v1/sessions/close", session=session))["released"]) == HOLDS
        assert (await call(f"/v1/locks?key={keys[0]}"))["holders"] == []
        await until(is_cleaned_up)
