"""The client's clock interface and its real implementation.

The client reads time only through `Clock`, which tests replace. The real clock includes system suspend, because leases expire
while a machine sleeps. No decision depends on a wall clock.
"""

from __future__ import annotations

import asyncio
import math
from typing import TYPE_CHECKING, Final, Protocol

from holdfast.runtime.boot_clock import boot_seconds

if TYPE_CHECKING:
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
        while (left := instant - boot_seconds()) > 0:  # noqa: ASYNC110 - time is not an event
            await asyncio.sleep(min(left, SLEEP_SLICE_SECONDS))

    def timeout(self, seconds: float) -> AbstractAsyncContextManager[object]:
        """Return an asyncio timeout of `seconds`. It limits a request, not a lease, so it need not count system suspend."""
        return asyncio.timeout(None if math.isinf(seconds) else max(seconds, 0.0))
