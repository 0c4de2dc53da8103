"""The monotonic clock of client and server, which keeps running while the machine is suspended.

Linux uses CLOCK_BOOTTIME, because CLOCK_MONOTONIC stops in suspend. On macOS, CLOCK_MONOTONIC keeps running. Windows uses
`perf_counter`, which is QueryPerformanceCounter and counts standby and hibernation.

The epoch is arbitrary, so use the clock for durations only.
"""

from __future__ import annotations

import time
from functools import partial
from typing import Final

BOOT_CLOCK_ID: Final[int | None] = getattr(
    time, "CLOCK_BOOTTIME", getattr(time, "CLOCK_MONOTONIC", None)
)
"""The `time.clock_gettime` id of the boot clock, or None on Windows. Readings are comparable between processes on one machine."""


# `partial` avoids a Python frame; the clock is read dozens of times per log entry.
boot_seconds: Final[partial[float]] = (
    partial(time.perf_counter)
    if BOOT_CLOCK_ID is None
    else partial(time.clock_gettime, BOOT_CLOCK_ID)
)
"""A function that returns the seconds since boot."""

boot_ns: Final[partial[int]] = (
    partial(time.perf_counter_ns)
    if BOOT_CLOCK_ID is None
    else partial(time.clock_gettime_ns, BOOT_CLOCK_ID)
)
"""A function that returns the nanoseconds since boot."""
