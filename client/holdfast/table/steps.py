"""Long work in steps, so that the caller can do something else between two of them.

Rule: a function is written once, as a generator with a `yield` after each piece of some microseconds. `begin` does the first
pieces at once, which is nearly always everything. The rest goes back to the caller, up to `Machine.applying`, which finishes it
before the next operation. So steps change when something is done, but never the order, and no outcome.
"""

from __future__ import annotations

from collections.abc import Iterator
from itertools import repeat
from typing import TYPE_CHECKING, Final

if TYPE_CHECKING:
    from holdfast.table.state import State

Steps = Iterator[None]

LOOKS_PER_STEP: Final = 8
"""Of `State.effort`: holds or waiters that are looked at in the time of a step."""

AT_ONCE: Final = 32
"""Pieces that one operation does without a pause: a fifth of a millisecond."""


def begin(steps: Steps) -> Steps | None:
    """Do the first pieces. What is left; None: nothing."""
    for done, _ in enumerate(steps, 1):
        if done == AT_ONCE:
            return steps
    return None


def finish(steps: Steps | None) -> None:
    """Do all of it now."""
    if steps is not None:
        for _ in steps:
            pass


def already(state: State) -> Steps:
    """After work that was done at once and took as long as many steps: a caller that pauses after so many steps pauses now."""
    pieces, state.effort = state.effort // LOOKS_PER_STEP, 0
    return repeat(None, pieces)
