"""Durations in the arguments of the public API, which are seconds or a `timedelta`."""

from __future__ import annotations

from datetime import timedelta
from typing import Final, TypeAlias, overload

from holdfast.wire import MS_PER_SECOND

_UNITS: Final = ((86_400, "d"), (3_600, "h"), (60, "min"))

Duration: TypeAlias = float | timedelta
"""A number of seconds, or a `timedelta`."""

_HOUR: Final = 3_600
_DAY: Final = 24 * _HOUR
_ROUND_MS: Final = 500
"""People write milliseconds in steps of half a second, and seconds in steps of a minute."""


class Seconds(float):
    """A duration known to be in seconds, which is exempt from the warning about numbers that look like milliseconds."""

    __slots__ = ()


@overload
def to_seconds(duration: Duration) -> float: ...
@overload
def to_seconds(duration: Duration | None) -> float | None: ...
def to_seconds(duration: Duration | None) -> float | None:
    """Convert a `timedelta` to seconds, and return any other value as it is, for the caller to check."""
    return Seconds(duration.total_seconds()) if isinstance(duration, timedelta) else duration


@overload
def confirm_seconds(name: str, duration: Duration) -> float: ...
@overload
def confirm_seconds(name: str, duration: Duration | None) -> float | None: ...
def confirm_seconds(name: str, duration: Duration | None) -> float | None:
    """Convert `duration` to seconds."""
    return to_seconds(duration)


def describe_milliseconds(number: float) -> str:
    """Return the text of the warning that `number` was probably meant as milliseconds. The caller prepends the option's name."""
    return (
        f"{number:.0f} is in seconds, which is {number / _HOUR:,.1f} hours; "
        f"if you mean milliseconds, write {number / MS_PER_SECOND:g}"
    )


def looks_like_milliseconds(number: float) -> bool:
    """Return whether a number of seconds was probably meant as milliseconds.

    That is a multiple of 500 from 1,000 to 86,400,000, except whole hours up to a day, and whole days up to a year.
    """
    if not MS_PER_SECOND <= number <= _DAY * MS_PER_SECOND or type(number) is Seconds:
        return False
    unit = _HOUR if number <= _DAY else _DAY
    is_round_as_seconds = number % unit == 0 and number <= 366 * _DAY
    return number % _ROUND_MS == 0 and not is_round_as_seconds


def format_duration(seconds: float) -> str:
    """Format `seconds` as a whole number of the largest time unit that fits at least twice, rounding down."""
    size, unit = next((each for each in _UNITS if seconds >= 2 * each[0]), (1, "s"))
    return f"{int(seconds // size)} {unit}"
