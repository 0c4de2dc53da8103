"""Durations in the arguments of the public API, which are seconds or a `timedelta`."""

from __future__ import annotations

from datetime import timedelta
from typing import Final, overload

from holdfast.wire import MS_PER_SECOND

_UNITS: Final = ((86_400, "d"), (3_600, "h"), (60, "min"))

Duration = float | timedelta
"""A number of seconds, or a `timedelta`."""


@overload
def to_seconds(duration: Duration) -> float: ...
@overload
def to_seconds(duration: Duration | None) -> float | None: ...
def to_seconds(duration: Duration | None) -> float | None:
    """Convert a `timedelta` to seconds, and return any other value as it is, for the caller to check."""
    return duration.total_seconds() if isinstance(duration, timedelta) else duration


def format_duration(seconds: float) -> str:
    """Format `seconds` as a whole number of the largest time unit that fits at least twice, rounding down."""
    size, unit = next((each for each in _UNITS if seconds >= 2 * each[0]), (1, "s"))
    return f"{int(seconds // size)} {unit}"


def ms_to_seconds(milliseconds: int | None) -> float | None:
    """Convert `milliseconds` to seconds. None stays None."""
    return None if milliseconds is None else milliseconds / MS_PER_SECOND
