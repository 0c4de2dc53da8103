"""The client's clock interface and its real implementation.

The client reads time only through `Clock`, which tests replace. The real clock includes system suspend, because leases expire
while a machine sleeps. No decision depends on a wall clock. If a test freezes the event loop's clock, threads time the waits.
"""

from __future__ import annotations

import asyncio
import math
import threading
import time
from contextlib import asynccontextmanager
from functools import partial
from typing import TYPE_CHECKING, Final, Protocol

from holdfast.runtime.boot_clock import boot_seconds
from holdfast.runtime.threads import DaemonThreadPool

if TYPE_CHECKING:
    from collections.abc import AsyncIterator
    from contextlib import AbstractAsyncContextManager

SLEEP_SLICE_SECONDS: Final = 1.0
"""The longest single sleep. The event loop's clock stops in suspend, so this bounds the wake-up delay after a resume."""


class Clock(Protocol):
    """The client's source of time, in seconds on a monotonic scale with an arbitrary epoch."""

    def now(self) -> float:
        """Return the current time in seconds."""
        ...

    async def sleep_until(self, instant: float) -> None:
        """Sleep until the clock reaches `instant`."""
        ...

    def timeout(self, seconds: float) -> AbstractAsyncContextManager[object]:
        """Return a context manager that cancels its block with `TimeoutError` after `seconds`, which may be infinite."""
        ...


class BootClock:
    """The real clock, which includes time spent in system suspend."""

    now: staticmethod[[], float] = staticmethod(boot_seconds)
    """A function that returns the seconds since boot, including suspend where supported."""

    async def sleep_until(self, instant: float) -> None:
        """Sleep until the boot clock reaches `instant`, even across a system suspend."""
        while (left := instant - boot_seconds()) > 0:
            sleep = _sleep_on_thread if _is_loop_frozen() else asyncio.sleep
            await sleep(min(left, SLEEP_SLICE_SECONDS))

    def timeout(self, seconds: float) -> AbstractAsyncContextManager[object]:
        """Return an asyncio timeout of `seconds`. It limits a request, not a lease, so it need not count system suspend."""
        if _is_loop_frozen():
            return self._timeout_at(boot_seconds() + seconds)
        return asyncio.timeout(None if math.isinf(seconds) else max(seconds, 0.0))

    @asynccontextmanager
    async def _timeout_at(self, instant: float) -> AsyncIterator[None]:
        async def expire() -> None:
            await self.sleep_until(instant)
            limit.reschedule(-math.inf)

        async with asyncio.timeout(None) as limit:
            timer = asyncio.create_task(expire(), name="holdfast: timeout")
            try:
                yield
            finally:
                timer.cancel()


def _is_loop_frozen() -> bool:
    """Return whether the running loop may read a replaced `time.monotonic`, as under freezegun. The client's own loops never do."""
    is_replaced = time.monotonic.__module__ != "time"  # noqa: TID251 - it is not read
    return is_replaced and asyncio.get_running_loop().time is not boot_seconds


async def _sleep_on_thread(seconds: float) -> None:
    ended, pool = threading.Event(), DaemonThreadPool("timer", 1)
    try:
        await pool.submit(partial(ended.wait, seconds))
    finally:
        ended.set()
        pool.close()
