"""Helpers that split long lock table work into steps, so that the event loop can run in between.

Long work is a generator that yields every few microseconds. Its first steps run immediately, which nearly always completes it.
The rest is returned up to the machine, which finishes it before the next operation. Pausing therefore changes neither the order
of work nor any outcome.
"""

from __future__ import annotations

from collections.abc import Iterator
from itertools import repeat
from typing import TYPE_CHECKING, Final

if TYPE_CHECKING:
    from holdfast.table.state import State

Steps = Iterator[None]

RECORDS_VISITED_PER_STEP: Final = 8
"""The number of holds or waiters that can be visited in the time of one step."""

STEPS_BEFORE_PAUSE: Final = 32
"""The number of steps that an operation runs before its first pause, about 0.2 ms."""


def run_first_steps(steps: Steps) -> Steps | None:
    """Run the first few steps immediately, and return the remaining steps or None if the work is finished."""
    for done, _ in enumerate(steps, 1):
        if done == STEPS_BEFORE_PAUSE:
            return steps
    return None


def run_all_steps(steps: Steps | None) -> None:
    """Run all remaining steps without pausing."""
    if steps is not None:
        for _ in steps:
            pass


def empty_steps_for_work_done(state: State) -> Steps:
    """Return empty steps in proportion to the work just done without pausing, so that a caller that counts steps can pause."""
    pieces, state.effort = state.effort // RECORDS_VISITED_PER_STEP, 0
    return repeat(None, pieces)
