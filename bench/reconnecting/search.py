"""The search for the largest fleet that passes, in as few trials as possible.

From its start, the search moves along a ladder of sizes by 1, 2, 4 and more rungs, up after a pass and down after a failure.
Once it has both, it bisects between them. It tries no size twice, so a result is never the better of two runs. From 250:

    250 passes, 320 passes, 500 fails, 400 fails: the result is 320
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Final

LADDER: Final = (
    *(20, 40, 80, 125, 160, 200),
    *(size * 2**doublings for doublings in range(5) for size in (250, 320, 400)),
    8000,
)
"""From 125 on, three rungs double the size. Twenty clients are the fewest with a waiter and a watcher, and the top leaves a
node's 20,000 connections room for two of each client."""


def choose_size(ladder: Sequence[int], start: int, outcomes: Mapping[int, bool]) -> int | None:
    """Return the size of the next trial, or None if the search is complete.

    Args:
        ladder: The sizes in ascending order.
        start: The expected result, which decides only how many trials the search takes.
        outcomes: Whether each size that was tried so far has passed.
    """
    if not outcomes:
        return min(ladder, key=lambda size: abs(size - start))
    passed = [rung for rung, size in enumerate(ladder) if outcomes.get(size) is True]
    failed = [rung for rung, size in enumerate(ladder) if outcomes.get(size) is False]
    stride = 2 ** (len(outcomes) - 1)
    if not failed:
        rung = min(passed[-1] + stride, len(ladder) - 1)
    elif not passed:
        rung = max(failed[0] - stride, 0)
    else:
        rung = (passed[-1] + failed[0]) // 2
    return None if ladder[rung] in outcomes else ladder[rung]
