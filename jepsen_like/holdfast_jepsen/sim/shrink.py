"""Shrinks the fault schedule of an invalid seed to the faults that its violation needs.

Each fault has its own random seed (`nemesis.schedule`), so removing one does not change the choices of the others. Chunks of the
schedule are removed, largest first, as long as the run's earliest violation stays of the same kind (after Zeller's ddmin). The
number of runs is bounded, so the result is short but not always minimal.
"""

from __future__ import annotations

from dataclasses import replace
from typing import TYPE_CHECKING, Final

from holdfast_jepsen.history.violations import (
    kind_of,
    sort_by_time,
    time_of,
)
from holdfast_jepsen.sim.run import FAULT_SECONDS, run

if TYPE_CHECKING:
    from collections.abc import Callable

    from holdfast_jepsen.sim.options import RunOptions
    from holdfast_jepsen.sim.run import RunResult


RUNS_MAX: Final = 80
"""The default limit on the runs of one shrink. A run takes a second or two, so shrinking takes a few minutes at most."""


def shrink(
    failure: RunResult,
    run_options: RunOptions,
    *,
    fault_seconds: float = FAULT_SECONDS,
    runs_max: int = RUNS_MAX,
    say: Callable[[str], None] = lambda line: None,
) -> tuple[int, ...]:
    """Reduce the fault schedule of the invalid run `failure`, and return the indexes of the faults still needed.

    `run_options` and `fault_seconds` must be those of that run. `say` receives a progress line after each simulation.
    """
    violation = sort_by_time(failure.reasons)[0]
    faults = dict(zip(run_options.only or range(len(failure.plan)), failure.plan, strict=False))
    kept = tuple(faults)
    tried: set[tuple[int, ...]] = set()

    def try_only(numbers: tuple[int, ...]) -> bool:
        nonlocal kept
        if numbers == kept or numbers in tried or len(tried) == runs_max:
            return False
        tried.add(numbers)
        only = replace(run_options, only=numbers)
        result = run(failure.seed, run_options=only, fault_seconds=fault_seconds)
        found = "no violation"
        if result.verdict == "invalid":
            found = "another violation"
            if kind_of(sort_by_time(result.reasons)[0]) == kind_of(violation):
                kept, found = numbers, "the same violation"
        say(
            f"run {len(tried)} of at most {runs_max}: {found} with {len(numbers)} of {len(faults)} faults"
        )
        return kept == numbers

    if not try_only(()) and (at := time_of(violation)) is not None:
        try_only(tuple(number for number in kept if faults[number].at <= at))
    return remove_chunks(kept, try_only)


def remove_chunks[T](
    items: tuple[T, ...], still_fails: Callable[[tuple[T, ...]], bool]
) -> tuple[T, ...]:
    """Remove ever smaller chunks of `items` as long as the rest `still_fails`, and return that rest."""
    size = max(len(items), 2)
    while size := size // 2:
        start = 0
        while start < len(items):
            if still_fails(rest := items[:start] + items[start + size :]):
                items = rest
            else:
                start += size
    return items
