"""Time slicing of CPU-heavy requests, so that they cannot block the event loop and delay Raft heartbeats.

Slices, such as part of a listing or a large frame, run in FIFO order within a time budget per loop iteration. A request
that needs another slice rejoins the end of the queue. Callers choose the size of a slice and report its duration.
"""

from __future__ import annotations

import asyncio
from collections import deque
from typing import Final

ITERATION_BUDGET_SECONDS: Final = 0.004
"""Time budget for heavy work per event loop iteration; an overrun is not charged to later iterations."""


class TimeSliceScheduler:
    """A FIFO scheduler that limits CPU-heavy work per event loop iteration.

    Await `wait_for_slice`, do the work without awaiting, then call `charge_time`.
    """

    def __init__(self) -> None:
        self._budget_seconds = ITERATION_BUDGET_SECONDS
        self._waiting: deque[asyncio.Future[None]] = deque()
        self._is_reset_scheduled = False

    async def wait_for_slice(self) -> None:
        """Wait until the caller may run its next slice of heavy work."""
        if self._budget_seconds > 0 and not self._waiting:
            return
        woken = asyncio.get_running_loop().create_future()
        self._waiting.append(woken)
        self._schedule_budget_reset()
        try:
            await woken
        except asyncio.CancelledError:
            if woken.done() and not woken.cancelled():
                self._wake_next_waiter()  # pass on the slice of the cancelled request
            raise

    def charge_time(self, seconds: float) -> None:
        """Deduct `seconds` from the time budget of the current event loop iteration."""
        self._budget_seconds -= seconds
        self._schedule_budget_reset()

    def _schedule_budget_reset(self) -> None:
        if not self._is_reset_scheduled:
            self._is_reset_scheduled = True
            asyncio.get_running_loop().call_soon(self._reset_budget)

    def _reset_budget(self) -> None:
        """Restore the time budget for a new event loop iteration and wake the next waiter."""
        self._is_reset_scheduled = False
        self._budget_seconds = ITERATION_BUDGET_SECONDS
        self._wake_next_waiter()

    def _wake_next_waiter(self) -> None:
        while self._waiting:
            woken = self._waiting.popleft()
            if not woken.done():
                woken.set_result(None)
                break
        if self._waiting:
            self._schedule_budget_reset()
