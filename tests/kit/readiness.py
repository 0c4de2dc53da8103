"""What `/readyz` of a node says that has begun a moment ago."""

from __future__ import annotations

import asyncio
import contextlib

import aiohttp

WITHIN_SECONDS = 40
"""On a busy machine."""


async def readiness(http: aiohttp.ClientSession, url: str) -> int:
    """The status. A node meets its peers before it listens to callers, so the first attempts may be refused."""
    async with asyncio.timeout(WITHIN_SECONDS):
        while True:
            with contextlib.suppress(aiohttp.ClientConnectorError):
                async with http.get(f"{url}/readyz") as response:
                    return response.status
            await asyncio.sleep(0.05)
