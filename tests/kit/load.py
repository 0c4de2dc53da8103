"""A client that takes and gives back locks all the time, while an operator works on the cluster."""

from __future__ import annotations

import asyncio
import contextlib
from typing import TYPE_CHECKING

import holdfast

if TYPE_CHECKING:
    from collections.abc import AsyncIterator

WITHIN_SECONDS = 60
"""For what another process has to do on a busy machine."""
HOLD_SECONDS = 0.01
"""The work under each lock. Without it the load would take all CPU time from the tests beside it."""


@contextlib.asynccontextmanager
async def load(client: holdfast.AsyncClient) -> AsyncIterator[list[int]]:
    """Somebody who takes and gives back locks all the time; the tokens, in the order of the grants."""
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


async def more_than(tokens: list[int], count: int) -> None:
    async with asyncio.timeout(WITHIN_SECONDS):
        while len(tokens) <= count:  # noqa: ASYNC110 - nodes decide when
            await asyncio.sleep(0.02)
