"""Shrinks the fault schedule of an invalid seed to the faults that its violation needs.

Each fault has its own random seed (`nemesis.schedule`), so removing one does not change the choices of the others. Chunks of the
schedule are removed, largest first, as long as the run stays invalid (after Zeller's ddmin). The number of runs is bounded, so
the result is short but not always minimal.
"""

from __future__ import annotations

from dataclasses import replace
from typing import TYPE_CHECKING, Final

from holdfast_jepsen.sim.options import RunOptions
from holdfast_jepsen.sim.run import FAULT_SECONDS, run

if TYPE_CHECKING:
    from collections.abc import Callable

RUNS_MAX: Final = 80
"""The default limit on the runs of one shrink. A run takes a second or two, so shrinking takes a few minutes at most."""


def shrink(
    seed: int,
    run_options: RunOptions | None = None,
    *,
    fault_seconds: float = FAULT_SECONDS,
    runs_max: int = RUNS_MAX,
    say: Callable[[str], None] = lambda line: None,
) -> tuple[int, ...]:
    """Reduce a failing seed's fault schedule, and return the ascending indexes of the faults still needed (`RunOptions.only`).

    The seed must fail (have the verdict invalid) with its full schedule. `say` receives a progress line before each simulation.
    """
    run_options = run_options or RunOptions()
    kept = tuple(range(len(run(seed, run_options=run_options, fault_seconds=fault_seconds).plan)))
    runs, part = 0, max(len(kept), 1)
    while part and runs < runs_max:
        start = 0
        while start < len(kept) and runs < runs_max:
            tried = kept[:start] + kept[start + part :]
            runs += 1
            say(f"{len(kept)} faults left, run {runs} of at most {runs_max}")
            only = replace(run_options, only=tried)
            if run(seed, run_options=only, fault_seconds=fault_seconds).verdict == "invalid":
                kept = tried
            else:
                start += part
        part //= 2
    return kept
