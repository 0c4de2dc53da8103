"""What a trial observes of a fleet, and whether the fleet has passed."""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass
from typing import Final

TTL_SECONDS: Final = 10
"""The default of Holdfast's client. The clients are not given it, except etcd's."""
RENEWAL_SECONDS: Final = TTL_SECONDS / 3
"""The period in which the clients of both services renew."""
STALE_SECONDS: Final = TTL_SECONDS / 2
"""A lease that was not renewed for this long has a late renewal, so its fleet is not at rest."""


@dataclass(frozen=True, slots=True)
class Sample:
    """What the clients of one or more processes report. Counts are totals since the start.

    Attributes:
        holders: The clients that have acquired their lock.
        locks_lost: The locks that their holders have reported as lost.
        waits_ended: The waits and watches that have ended, although nothing was released.
        handshakes_begun: The TLS handshakes that the clients have begun.
        handshakes_finished: Those of them that succeeded.
        stalest_seconds: The longest time since any holder's last renewal.
        least_margin_seconds: The least time that was left of a lease at a renewal, since the previous sample.
        lag_seconds: The longest delay of a timer in a client process, since the previous sample.
        error: Why a client could not be opened, or the empty string.
    """

    holders: int = 0
    locks_lost: int = 0
    waits_ended: int = 0
    handshakes_begun: int = 0
    handshakes_finished: int = 0
    stalest_seconds: float = 0.0
    least_margin_seconds: float = TTL_SECONDS
    lag_seconds: float = 0.0
    error: str = ""

    @property
    def is_at_rest(self) -> bool:
        """Whether every lease was renewed on time."""
        return self.stalest_seconds < STALE_SECONDS


def add_samples(samples: Iterable[Sample]) -> Sample:
    """Return the sample of a fleet from those of its processes."""
    parts = list(samples)
    return Sample(
        holders=sum(each.holders for each in parts),
        locks_lost=sum(each.locks_lost for each in parts),
        waits_ended=sum(each.waits_ended for each in parts),
        handshakes_begun=sum(each.handshakes_begun for each in parts),
        handshakes_finished=sum(each.handshakes_finished for each in parts),
        stalest_seconds=max(each.stalest_seconds for each in parts),
        least_margin_seconds=min(each.least_margin_seconds for each in parts),
        lag_seconds=max(each.lag_seconds for each in parts),
        error=next((each.error for each in parts if each.error), ""),
    )


def find_harm(sample: Sample, elections: int, needed: int) -> str | None:
    """Return what has gone wrong beyond repair, so that the trial can end at once, or None."""
    if sample.error:
        return f"a client failed with {sample.error}"
    if sample.locks_lost:
        return "a lock was lost"
    if elections > needed:
        return "an election was needless"
    return None


def find_failure(sample: Sample, elections: int, needed: int) -> str | None:
    """Return why a fleet fails if its observation ends with this sample, or None if it passes."""
    if harm := find_harm(sample, elections, needed):
        return harm
    if elections < needed:
        return "no new leader was elected"
    if not sample.is_at_rest:
        return "renewals stayed late"
    return None
