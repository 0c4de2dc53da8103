"""The messages with which checkers report violations: their times, their kinds, and their presentation to a reader."""

from __future__ import annotations

import math
import re
from typing import TYPE_CHECKING, Final, Self

from holdfast_jepsen.units import SECOND

if TYPE_CHECKING:
    from collections.abc import Iterable

_VALUES: Final = re.compile(r"\[[^][]*]|\{[^{}]*}|(?<!\w)\([^()]*\)|\(\w+=[^()]*\)")
"""A list, dictionary, tuple or the fields of a record, with none of its own sort inside. An exception's text does not match."""
_NAMES: Final = re.compile(r"(\w+\.py:\d+)|[\w-]*[\d/][\w./-]*")
"""Matches the numbers and names in a violation's message. Group 1 is a source location, which `kind_of` keeps."""


class Violation(str):
    """A violation's message, with the time `at` of the event that shows it, in nanoseconds since the run began.

    The time is None if the violation shows only in an audit at the end of the run. A plain string means the same.
    """

    at: int | None

    def __new__(cls, message: str, at: int | None = None) -> Self:
        """Attach the time `at` to `message`, unless that already has a time."""
        violation = super().__new__(cls, message)
        violation.at = at if time_of(message) is None else time_of(message)
        return violation


def time_of(message: str) -> int | None:
    """Return the time of a violation in nanoseconds, if it has one."""
    return message.at if isinstance(message, Violation) else None


def sort_by_time(messages: Iterable[str]) -> list[str]:
    """Return the violations from the earliest to the latest, and then those without a time."""
    return sorted(messages, key=lambda each: math.inf if (at := time_of(each)) is None else at)


def kind_of(message: str) -> str:
    """Return a violation's message without its names, numbers and values, which leaves the rule that was broken."""
    replaced = 1
    while replaced:
        message, replaced = _VALUES.subn("#", message)
    return re.sub(r"#(,? ?#)+", "#", _NAMES.sub(lambda name: name[1] or "#", message))


def format_time(at: int) -> str:
    """Format nanoseconds since the run began as seconds, in the form that violations and `trace.txt` share."""
    return f"{at / SECOND:.6f} s"


def format_violation(message: str) -> str:
    """Return a violation's message, preceded by its time."""
    at = time_of(message)
    return f"at {'the end' if at is None else format_time(at)}: {message}"
