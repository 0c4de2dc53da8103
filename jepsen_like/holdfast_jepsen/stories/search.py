"""Lets Hypothesis generate stories from a seed, and shrinks the first one that fails.

Shrinking deletes lines of the program that Hypothesis prints. Its own shrinker needs hundreds of runs, which take minutes here,
and it may stop while idle steps remain.
"""

from __future__ import annotations

import functools
from dataclasses import dataclass
from typing import TYPE_CHECKING, Final

from holdfast_jepsen.history.violations import kind_of
from holdfast_jepsen.kernels.machine import BATCH_EXAMPLES, run_batch
from holdfast_jepsen.sim.shrink import remove_chunks
from holdfast_jepsen.stories.machine import Story

if TYPE_CHECKING:
    from collections.abc import Callable

    from holdfast_jepsen.sim.options import RunOptions

STEPS_MAX: Final = 30


@dataclass(frozen=True, slots=True)
class Failure:
    """A story, as the lines of a Python program, and the exception that the program raises."""

    lines: tuple[str, ...]
    error: Exception


def find_failure(
    examples: int, seed: int, mutant: RunOptions | None, say: Callable[[str], None]
) -> Failure | None:
    """Run `examples` stories, and return the first that fails. `say` receives lines of progress."""
    for done in range(0, examples, BATCH_EXAMPLES):
        count = min(BATCH_EXAMPLES, examples - done)
        try:
            run_batch(lambda: Story(mutant), f"{seed}.{done}", count, STEPS_MAX, shrinks=False)
        except Exception as error:
            notes = getattr(error, "__notes__", ())
            if lines := tuple(each for each in notes if each.startswith("state")):
                return Failure(lines, error)
            raise
        say(f"{done + count} of {examples} stories have passed")
    return None


def shrink(failure: Failure, mutant: RunOptions | None, say: Callable[[str], None]) -> Failure:
    """Delete steps until the story needs each remaining one to fail with the same kind of violation."""
    create, start, *_, teardown = failure.lines
    kind = kind_of(str(failure.error))

    @functools.cache
    def still_fails(steps: tuple[str, ...]) -> bool:
        nonlocal failure
        lines = (create, start, *steps, teardown)
        try:
            exec("\n".join(lines), {"Story": lambda: Story(mutant)})  # noqa: S102 - calls of our own rules
        except Exception as error:  # noqa: BLE001 - any exception from the product is a violation
            if type(error) is type(failure.error) and kind_of(str(error)) == kind:
                failure = Failure(lines, error)
                say(f"the same violation in {len(lines)} lines")
        return failure.lines == lines

    steps = failure.lines[2:-1]
    while (shorter := remove_chunks(steps, still_fails)) != steps:
        steps = shorter
    return failure
