"""Measures whether a reconciler keeps up with its handlers, and which options would let it. This module does no I/O.

The evidence is the number of keys that wait for a lookup, counted once in each window, and the lookups in between. Keys whose last
lookup decided nothing are not counted, because they wait for the provider or a person rather than for the reconciler.
"""

from __future__ import annotations

import math
from collections import deque
from typing import TYPE_CHECKING, Final

from holdfast.protocol.cluster.node_report import Backlog
from holdfast.wire import MS_PER_SECOND

if TYPE_CHECKING:
    from collections.abc import Sequence

    from holdfast.once.reconcile import ReconcileOptions

WINDOW_SECONDS: Final = 60.0
"""The least time between two measurements. A backlog that takes less time to look up is never reported."""
ARRIVAL_WINDOWS: Final = 5
"""The arrival rate is the lowest of this many windows, so that a burst does not count as a lasting load."""
DOUBTS_DRAIN_SECONDS: Final = 600.0
CHECKS_DRAIN_SECONDS: Final = 3600.0
"""The times in which a reconciler that keeps up clears a backlog. Checks get the default interval between two checks of a key."""
HEADROOM: Final = 1.25
"""The factor by which the advised options exceed the measured need."""


class LoadMeter:
    """The load of one handler."""

    def __init__(self) -> None:
        self.measured_at: float | None = None
        self.backlog: Backlog | None = None
        """The report for `doctor`, or None while the reconciler keeps up."""
        self._turns = self._waiting = 0
        self._busy_seconds = self._turn_seconds = self._needed_rate = 0.0
        self._arrival_rates = deque([0.0] * ARRIVAL_WINDOWS, ARRIVAL_WINDOWS)

    def count_turn(self, seconds: float) -> None:
        """Count a key whose turn took `seconds`."""
        self._turns += 1
        self._busy_seconds += seconds

    def measure(
        self,
        now: float,
        doubts: int,
        checks: int,
        meters: Sequence[LoadMeter],
        options: ReconcileOptions,
        *,
        is_failing: bool,
    ) -> None:
        """End the window in which `doubts` and `checks` are left, and update `backlog`. The `meters` share the workers."""
        waiting, turns = doubts + checks, self._turns
        self.backlog, self._needed_rate = None, 0.0
        if is_failing:
            self.backlog = Backlog("failing", waiting)
        elif self.measured_at is not None and now > self.measured_at:
            rate = turns / (now - self.measured_at)
            self._arrival_rates.append(rate + (waiting - self._waiting) / (now - self.measured_at))
            drain_rate = doubts / DOUBTS_DRAIN_SECONDS + checks / CHECKS_DRAIN_SECONDS
            self._needed_rate = max(rate, min(self._arrival_rates) + drain_rate)
            self._turn_seconds = self._busy_seconds / turns if turns else 0.0
            # Only a backlog that has lasted for the whole window shows the handler's full pace.
            is_saturated = 0 < turns < self._waiting
            if is_saturated and self._needed_rate > rate and waiting / rate > WINDOW_SECONDS:
                self.backlog = self._advise(waiting, waiting / rate, meters, options)
        self.measured_at, self._waiting, self._turns, self._busy_seconds = now, waiting, 0, 0.0

    def _advise(
        self, keys: int, wait: float, meters: Sequence[LoadMeter], options: ReconcileOptions
    ) -> Backlog:
        loads = [(it._needed_rate, it._turn_seconds) for it in meters]  # noqa: SLF001 - the same class
        rate = math.ceil(HEADROOM * sum(rate for rate, _ in loads))
        concurrency = math.ceil(HEADROOM * sum(rate * seconds for rate, seconds in loads))
        return Backlog(
            "slow",
            keys,
            round(wait),
            round(self._turn_seconds * MS_PER_SECOND),
            concurrency if concurrency > options.concurrency else 0,
            rate if rate > options.rate else 0,
        )
