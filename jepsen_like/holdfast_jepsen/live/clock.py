"""Skewed clocks for the node and client processes of a live run.

A clock's rate differs from 1 by at most `RATE_ERROR_MAX`, which leases tolerate (guarantee G3). Only the clocks that measure
leases are skewed; the event loop's timers last milliseconds and stay accurate. A process keeps its skew until it exits.
"""

from __future__ import annotations

import asyncio
import sys
import time
from typing import TYPE_CHECKING

from holdfast.runtime.clock import SLEEP_SLICE_SECONDS, BootClock

if TYPE_CHECKING:
    from holdfast_jepsen.rng import Rng

RATE_ERROR_MAX = 0.004
"""The largest relative error of a clock's rate, as in the simulator. The client's safety margin is 1 %."""


def draw_rate(rng: Rng) -> float:
    """Return a random clock rate, in skewed seconds per real second."""
    return rng.uniform(1 - RATE_ERROR_MAX, 1 + RATE_ERROR_MAX)


class SkewedClock(BootClock):
    """A clock for the client library that runs at `rate` times the speed of real time."""

    def __init__(self, rate: float) -> None:
        true, begun = BootClock.now, BootClock.now()
        self.now = lambda: begun + (true() - begun) * rate

    async def sleep_until(self, instant: float) -> None:
        """Sleep until the skewed clock reaches `instant`, in seconds."""
        while (left := instant - self.now()) > 0:  # noqa: ASYNC110 - time is not an event
            await asyncio.sleep(min(left, SLEEP_SLICE_SECONDS))


def skew_process_clocks(rate: float, boot_seconds: float, wall_seconds: float) -> None:
    """Skew the clocks of the current node process by patching the `time` module.

    Args:
        rate: The speed of CLOCK_BOOTTIME relative to real time.
        boot_seconds: The offset added to CLOCK_BOOTTIME, to simulate the jump of a reboot.
        wall_seconds: The offset added to the wall clock.
    """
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
