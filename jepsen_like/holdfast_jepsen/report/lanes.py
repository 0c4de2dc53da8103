"""The layout of a timeline row, which stacks overlapping bars into lanes.

Each bar goes into the first free lane. Once `LANES_MAX` lanes are occupied, further bars are drawn over others.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from collections.abc import Iterable

LANES_MAX = 12
"""The most lanes in one timeline row. More would be unreadable."""


@dataclass(frozen=True, slots=True)
class Bar:
    """A time interval drawn on the timeline, in nanoseconds, with its CSS classes, tooltip and label."""

    begin: int
    end: int
    classes: str
    tooltip: str
    label: str = ""
    point: int | None = None
    """The operation's linearization point in nanoseconds, if it has one."""


def pack_lanes(bars: Iterable[Bar], gap: int) -> tuple[list[tuple[Bar, int]], int]:
    """Assign bars to lanes, at least `gap` nanoseconds apart, and return the (bar, lane) pairs and the number of lanes."""
    free: list[int] = []
    placed: list[tuple[Bar, int]] = []
    for bar in sorted(bars, key=lambda each: (each.begin, each.end)):
        lane = next((n for n, until in enumerate(free) if until + gap <= bar.begin), len(free))
        if lane == LANES_MAX:
            lane = min(range(LANES_MAX), key=free.__getitem__)
        if lane == len(free):
            free.append(0)
        free[lane] = max(free[lane], bar.end)
        placed.append((bar, lane))
    return placed, len(free)
