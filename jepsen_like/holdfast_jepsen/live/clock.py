"""Clocks that are not that of the machine, for the processes of a live run.

Rule: a rate differs from 1 by at most `SKEW`, which leases allow for (DESIGN G3). Only what the product counts leases by runs
wrong: the event loop's own timers stay true, since they are some milliseconds long. A clock cannot be changed while a process runs.
"""

from __future__ import annotations

import asyncio
import sys
import time
from typing import TYPE_CHECKING

from holdfast.runtime.clock import SLEEP_SLICE_SECONDS, BootClock

if TYPE_CHECKING:
    from holdfast_jepsen.rng import Rng

SKEW = 0.004
"""Clocks run up to so much wrong, as in the simulator; the client's margin is 1 %."""


def draw_rate(rng: Rng) -> float:
    """How many of its seconds such a clock shows in a true one."""
    return rng.uniform(1 - SKEW, 1 + SKEW)


class ClientClock(BootClock):
    """The clock that a client gives to its library."""

    def __init__(self, rate: float) -> None:
        true, begun = BootClock.now, BootClock.now()
        self.now = lambda: begun + (true() - begun) * rate

    async def sleep_until(self, instant: float) -> None:
        """As the real one."""
        while (left := instant - self.now()) > 0:  # noqa: ASYNC110 - time is not an event
            await asyncio.sleep(min(left, SLEEP_SLICE_SECONDS))


def disturb(rate: float, boot_seconds: float, wall_seconds: float) -> None:
    """From now on, in this process, a node: what it reads as CLOCK_BOOTTIME runs `rate` times as fast and stands `boot_seconds`
    further on (as after a reboot, which begins anew), and its wall clock is `wall_seconds` wrong."""
    now, now_ns, wall_ns = time.clock_gettime, time.clock_gettime_ns, time.time_ns
    begun = now_ns(time.CLOCK_BOOTTIME)

    def clock_gettime_ns(clock: int) -> int:
        true = now_ns(clock)
        if clock != time.CLOCK_BOOTTIME:
            return true
        return begun + int((true - begun) * rate) + int(boot_seconds * 1_000_000_000)

    def clock_gettime(clock: int) -> float:
        return clock_gettime_ns(clock) / 1e9 if clock == time.CLOCK_BOOTTIME else now(clock)

    time.clock_gettime_ns = clock_gettime_ns
    time.clock_gettime = clock_gettime
    time.time_ns = lambda: wall_ns() + int(wall_seconds * 1_000_000_000)
    print(f"this node's clock runs {rate} times as fast", file=sys.stderr, flush=True)
