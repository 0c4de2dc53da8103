"""The wall clock of client and server, for timestamps, for dates that users give, and for the validity of certificates.

The wall clock can jump in either direction, so never time a lease or a wait with it. Use `Clock` (`clock.py`) for those.
"""

from __future__ import annotations

import time
from datetime import UTC, datetime


def wall_time_ns() -> int:
    """Return the Unix time in nanoseconds."""
    return time.time_ns()


def wall_time_ms() -> int:
    """Return the Unix time in milliseconds."""
    return wall_time_ns() // 1_000_000


def utc_now() -> datetime:
    """Return the current date and time in UTC."""
    return datetime.now(UTC)
