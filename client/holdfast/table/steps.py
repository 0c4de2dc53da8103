"""Helpers that split long lock table work into steps, so that the event loop can run in between.

Invariant: a function is written once, as a generator with a `yield` after each piece of some microseconds. `begin` does the
first pieces at once, which is nearly always everything. The rest goes back to the caller, up to `Machine.applying`, which
finishes it before the next operation. So steps change when something is done, but never the order, and no outcome.
"""

from __future__ import annotations

from collections.abc import Iterator
from itertools import repeat
from typing import TYPE_CHECKING, Final

if TYPE_CHECKING:
    from holdfast.table.state import State

Steps = Iterator[None]

LOOKS_PER_STEP: Final = 8
"""The number of holds or waiters that can be visited in the time of one step."""

AT_ONCE: Final = 32
"""The number of steps that an operation runs before its first pause, about 0.2 ms."""


def begin(steps: Steps) -> Steps | None:
    """Run the first few steps immediately, and return the remaining steps or None if the work is finished."""
    for done, _ in enumerate(steps, 1):
        if done == AT_ONCE:
            return steps
    return None


def finish(steps: Steps | None) -> None:
    """Run all remaining steps without pausing."""
    if steps is not None:
        for _ in steps:
            pass


def already(state: State) -> Steps:
    """Return empty steps in proportion to the work just done without pausing, so that a caller that counts steps can pause."""
    pieces, state.effort = state.effort // LOOKS_PER_STEP, 0
    return repeat(None, pieces)
