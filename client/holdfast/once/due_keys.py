"""The keys that wait for one handler's lookups, and the sweeps that read them from the store. This module does no I/O.

Invariant: a running reconciler holds a few pages of keys for each handler, however many are due. The store chooses the order of
a sweep, so a new doubt may lie behind a long backlog. A sweep of its own therefore reads all doubts, and keeps the newest.
"""

from __future__ import annotations

import math
from collections import deque
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Final, NamedTuple, cast

from holdfast.once.backlog import WINDOW_SECONDS
from holdfast.once.reconcile import is_repeated

if TYPE_CHECKING:
    from holdfast.results.closed import Closure, Doubt
    from holdfast.wire import Due

PAGE_KEYS: Final = 500
REFILL_KEYS: Final = 256
"""The length of a queue below which its next page is read. It feeds the highest `concurrency`."""
NEWEST_KEYS_MAX: Final = 100
"""The doubts that a poll puts ahead of a backlog."""
SWEPT_KEYS_PER_SECOND: Final = 2_000
"""The average pace of a repeated sweep, so that keys which stay due cost a few percent of a core at most."""
POLL_DELAY_SECONDS_MAX: Final = 30.0
"""The longest time to which that pace may stretch the poll for new doubts."""
PROBE_SKIP_FRACTION: Final = 0.38
"""The part of a queue that a probe skips, because neighbouring keys often fail for the same reason."""


class QueuedKey(NamedTuple):
    """A key that waits for its lookup, and the time at which its page was requested."""

    closed: Closure
    read_at: float


@dataclass(eq=False, slots=True)
class Sweep:
    """A repeated walk through the store's keys of the kind `due`, and the keys from it that still wait."""

    due: Due
    start_at: float
    queue: deque[QueuedKey] = field(default_factory=deque)
    cursor: str | None = None
    """Where the walk continues, or None between two walks."""
    requested_at: float | None = None
    """When the page in flight was requested."""
    read_count: int = 0
    first_lookup_count: int = 0
    """The keys of this walk that could be looked up, without those whose last lookup decided nothing."""


class DueKeys:
    """The queues of one handler. With `every`, sweeps fill them at that interval; without it, a single pass fills them once."""

    def __init__(self, every: float | None) -> None:
        self._every = every or math.inf
        start_at = math.inf if every is None else -math.inf
        self.newest: Sweep = Sweep("doubts", start_at)
        self.doubts: Sweep = Sweep("doubts", start_at)  # only if `newest` has overflowed
        self.checks: Sweep = Sweep("checks", start_at)
        self.census: Sweep = Sweep("checks", start_at)  # only counts, for the backlog report
        self.sweeps: tuple[Sweep, ...] = (self.newest, self.doubts, self.checks, self.census)
        self.doubt_count: int = 0
        """The doubts that waited for their first lookup at the last poll."""
        self._candidates: list[QueuedKey] = []
        self._has_overflowed = False
        self._doubt_sweeps = [self.newest, self.doubts]

    def start_reads(self, now: float) -> list[Sweep]:
        """Return the sweeps whose next page must be read now, and mark them as reading."""
        started = []
        for sweep in self.sweeps:
            if sweep.requested_at is not None or len(sweep.queue) >= REFILL_KEYS:
                continue
            if sweep.cursor is None:
                is_busy = sweep.queue and sweep is not self.newest
                if is_busy or now < sweep.start_at or self._is_needless(sweep):
                    continue
                sweep.start_at, sweep.read_count, sweep.first_lookup_count = now, 0, 0
            sweep.requested_at = now
            started.append(sweep)
        return started

    def _is_needless(self, sweep: Sweep) -> bool:
        return sweep is self.doubts and not self._has_overflowed

    def add_page(
        self, sweep: Sweep, ready: list[Closure], read_count: int, cursor: str | None
    ) -> None:
        """Add the keys `ready`, which this handler can look up, from a page of `read_count` keys that ends at `cursor`."""
        queued = [QueuedKey(each, cast("float", sweep.requested_at)) for each in ready]
        sweep.cursor, sweep.requested_at = cursor, None
        sweep.read_count += read_count
        sweep.first_lookup_count += sum(not is_repeated(each) for each in ready)
        if sweep is self.newest:
            ranked = sorted(self._candidates + queued, key=_rank_newest_first)
            self._candidates = ranked[: NEWEST_KEYS_MAX + 1]
        elif sweep is not self.census:
            sweep.queue += queued
        if cursor is not None:
            return
        pause = sweep.read_count / SWEPT_KEYS_PER_SECOND
        if sweep is self.newest:
            pause = min(pause, POLL_DELAY_SECONDS_MAX)
            self._finish_poll()
        sweep.start_at += max(pause, WINDOW_SECONDS if sweep is self.census else self._every)

    def _finish_poll(self) -> None:
        self.doubt_count = self.newest.first_lookup_count
        self._has_overflowed = len(self._candidates) > NEWEST_KEYS_MAX
        self.newest.queue, self._candidates = deque(self._candidates[:NEWEST_KEYS_MAX]), []

    def has_keys(self, due: Due) -> bool:
        """Return whether a key of the kind `due` waits."""
        return bool(
            self.checks.queue if due == "checks" else self.newest.queue or self.doubts.queue
        )

    def take_key(self, due: Due, *, is_probe: bool) -> QueuedKey:
        """Remove and return the next key of the kind `due`. The newest doubts and the backlog of doubts take turns."""
        sweep = self.checks
        if due == "doubts":
            first, second = self._doubt_sweeps
            sweep, other = (first, second) if first.queue else (second, first)
            self._doubt_sweeps = [other, sweep]
        if is_probe and sweep is not self.newest:
            sweep.queue.rotate(-int(len(sweep.queue) * PROBE_SKIP_FRACTION))
        return sweep.queue.popleft()


def _rank_newest_first(queued: QueuedKey) -> tuple[float, float]:
    return rank_repeated_last(queued.closed), cast("Doubt", queued.closed.doubt).age


def rank_repeated_last(closed: Closure) -> float:
    """Return a sort key that puts keys without a lookup first, and then those whose last lookup is oldest."""
    return -(cast("Doubt", closed.doubt).later_age or 0.0) if is_repeated(closed) else -math.inf
