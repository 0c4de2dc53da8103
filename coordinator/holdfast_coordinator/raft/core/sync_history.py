"""The record of a node's recent slow journal syncs, from which it judges its own disk.

A sync's duration is also a time for which the node's votes and acknowledgements wait. On a healthy disk the record is empty.
"""

from __future__ import annotations

import logging
import statistics
from collections import deque
from typing import TYPE_CHECKING, NamedTuple

if TYPE_CHECKING:
    from collections.abc import Callable

log = logging.getLogger("holdfast_coordinator.raft.engine")

SLOW_SYNC_SECONDS = 0.025
"""Duration from which a sync counts as slow; a healthy SSD needs a few milliseconds at most."""

SUSTAINED_SECONDS = 1.0
"""Time for which slow syncs must go on before the disk counts as slow."""

SUSTAINED_SYNCS = 3
"""Number of slow syncs from which the disk counts as slow."""

BLOCKED_FRACTION = 0.25
"""Fraction of the time spent in slow syncs from which the disk counts as slow, even if most syncs are fast."""

WINDOW_SECONDS = 3.0
"""Period over which the disk is judged; it is extended to include `SUSTAINED_SYNCS` slow syncs."""

RECENT_SYNCS = 12
"""Number of later syncs after which a slow one no longer affects timeouts; three seconds under light load."""

IDLE_EXPIRY_SECONDS = 5.0
"""Time without a sync, in addition to eight times the last one's duration, after which the disk's speed is unknown."""

SLOW_SYNCS_KEPT = 64


class _SlowSync(NamedTuple):
    number: int
    ended_at: float
    seconds: float


class SyncHistory:
    """The recent slow syncs of one node's journal."""

    def __init__(self, clock: Callable[[], float]) -> None:
        self._clock = clock
        self._slow: deque[_SlowSync] = deque(maxlen=SLOW_SYNCS_KEPT)
        self._count = 0
        self._expires_at = 0.0
        self._latest = self._recurring = self._typical = 0.0
        self.has_slow_syncs = False
        """Whether any slow sync is on record; fast syncs need to be recorded only then."""

    @property
    def latest_seconds(self) -> float:
        """The duration of the last sync if it was slow, or 0."""
        return self._unless_expired(self._latest)

    @property
    def recurring_seconds(self) -> float:
        """The duration that two of the last `RECENT_SYNCS` syncs have reached if they were slow, or 0."""
        return self._unless_expired(self._recurring)

    @property
    def slow_disk_seconds(self) -> float:
        """The median duration of the slow syncs if the disk counts as slow, or 0."""
        return self._unless_expired(self._typical)

    def record(self, seconds: float) -> None:
        """Record a sync that has just ended, and log when the disk becomes slow or recovers."""
        now, slow = self._clock(), self._slow
        self._count += 1
        self._expires_at = now + IDLE_EXPIRY_SECONDS + 8 * seconds
        self._latest = seconds if seconds >= SLOW_SYNC_SECONDS else 0.0
        if self._latest:
            slow.append(_SlowSync(self._count, now, seconds))
            while len(slow) > SUSTAINED_SYNCS and slow[0].ended_at < now - WINDOW_SECONDS:
                slow.popleft()
            self.has_slow_syncs = True
            self._judge_disk(now)
        elif not slow:
            return
        elif self._count - slow[-1].number > RECENT_SYNCS:
            if now - slow[-1].ended_at > WINDOW_SECONDS:
                self._forget_slow_syncs()
            return
        first_recent = self._count - RECENT_SYNCS
        recent = sorted([each.seconds for each in slow if each.number > first_recent])
        self._recurring = recent[-2] if len(recent) > 1 else 0.0

    def _judge_disk(self, now: float) -> None:
        slow = self._slow
        first, durations = slow[0], [each.seconds for each in slow]
        # The first duration is left out, so that one long sync among short ones proves nothing.
        span, blocked = now - first.ended_at, sum(durations) - first.seconds
        is_sustained = len(slow) >= SUSTAINED_SYNCS and span >= SUSTAINED_SECONDS
        is_frequent = 2 * len(slow) > self._count - first.number + 1
        if self._typical or (is_sustained and (is_frequent or blocked >= BLOCKED_FRACTION * span)):
            was_slow, self._typical = self._typical > 0, statistics.median(durations)
            if not was_slow:
                advice = "move data_dir to a faster, dedicated disk"
                sync_ms = round(self._typical * 1000)
                log.warning("disk_slow", extra={"sync_ms": sync_ms, "advice": advice})

    def _forget_slow_syncs(self) -> None:
        if self._typical:
            log.info("disk_recovered")
        self._slow.clear()
        self._typical, self.has_slow_syncs = 0.0, False

    def _unless_expired(self, seconds: float) -> float:
        return seconds if seconds and self._clock() < self._expires_at else 0.0
