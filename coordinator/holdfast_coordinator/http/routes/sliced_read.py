"""Runs a long read of the lock table, written as a generator, in steps of a few milliseconds."""

from __future__ import annotations

from collections.abc import Callable, Generator
from typing import Final

from holdfast.table.state import State

type ReadSteps[T] = Generator[int, None, T]
"""A read that yields the cost of its work, in keys examined. The lock table may change at every `yield`."""

STEP_COST: Final = 2_000
"""The number of keys that a read examines before it lets the event loop run, which takes two to three milliseconds."""


class SlicedRead[T]:
    """A scan for `scan_in_slices` that runs a generator, and restarts it if a snapshot replaces the state."""

    result: T

    def __init__(self, read: Callable[[State], ReadSteps[T]]) -> None:
        self._read = read
        self._state: State | None = None

    def step(self, state: State) -> bool:
        """Advance the read and return whether `result` is set."""
        if state is not self._state:
            self._state, self._steps = state, self._read(state)
        cost = 0
        try:
            while cost < STEP_COST:
                cost += next(self._steps)
        except StopIteration as end:
            self.result = end.value
            return True
        return False
