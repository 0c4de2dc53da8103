"""Counts the in-doubt and pending keys for monitoring, and finds the age of the oldest in-doubt key.

The scan starts by copying the references to all records, which takes 20 ms for a million. Records are never changed in place, so
the summary describes the start of the scan, even if log entries are applied between the scan's steps.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Final

from holdfast.table.formats.levels import DOUBT_DETAILS_LEVEL
from holdfast.table.state import State
from holdfast.wire import DoubtSummary

KEYS_PER_STEP: Final = 5_000
"""Closed keys examined per step, which takes about a millisecond."""


class DoubtScan:
    """An incremental count of a lock table's in-doubt and pending keys. Call `step` until it returns the summary."""

    def __init__(self, state: State, includes: Callable[[str], bool] | None = None) -> None:
        self._includes = includes
        self._rest = [*state.closures.values(), *state.recoveries.values()]
        self._now_ms, self._wall_ms = state.cluster_time_ms, state.wall_ms
        self._summary = DoubtSummary(0, 0, 0, 0 if state.level >= DOUBT_DETAILS_LEVEL else None)

    def step(self) -> DoubtSummary | None:
        """Examine the next batch of keys. Return the summary once the scan is complete, and None until then."""
        before, now_ms, wall_ms = self._summary, self._now_ms, self._wall_ms
        in_doubt, overdue, pending = before.in_doubt, before.overdue, before.pending
        ages_ms = [before.oldest_age_ms or 0]
        for closure in self._rest[-KEYS_PER_STEP:]:
            if closure.by != "in_doubt" or (self._includes and not self._includes(closure.key)):
                continue
            details = closure.details
            if details is None:
                in_doubt += 1
            elif details.check_at_ms is None:
                in_doubt += 1
                ages_ms.append(now_ms - details.body_ended_ms)
                # A repeated body restarts the age in cluster time. Only the wall time is that of the first attempt.
                if details.later_attempts and details.ended_wall_ms:
                    ages_ms.append(wall_ms - details.ended_wall_ms)
            elif details.check_at_ms > now_ms:
                pending += 1
            else:
                in_doubt += 1
                overdue += 1
                ages_ms.append(now_ms - details.check_at_ms)
        del self._rest[-KEYS_PER_STEP:]
        oldest_ms = None if before.oldest_age_ms is None else max(ages_ms)
        self._summary = DoubtSummary(in_doubt, overdue, pending, oldest_ms)
        return None if self._rest else self._summary
