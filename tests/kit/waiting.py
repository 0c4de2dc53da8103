"""Waiting for something that another process or a socket decides, and that offers no event."""

from __future__ import annotations

import asyncio
import inspect
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from collections.abc import Callable

POLL_SECONDS = 0.02


async def until(condition: Callable[[], object], seconds_max: float = 60) -> None:
    """Call `condition`, which may be asynchronous, until its result is true, or raise `TimeoutError`."""
    async with asyncio.timeout(seconds_max):
        while True:
            result = condition()
            if await result if inspect.isawaitable(result) else result:
                return
            await asyncio.sleep(POLL_SECONDS)
