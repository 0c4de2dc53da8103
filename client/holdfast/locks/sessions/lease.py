"""Lease deadlines and hold time limits.

Pure: no clock, no I/O; every instant is passed in.

The rule (guarantee G3): an acknowledged request was applied after it was SENT, so the cluster cannot end the session before
`sent + remaining`. Counting from the receipt instead would go wrong:

    0.0 s   the renewal is sent and applied at once: the cluster may end the session at 10.0 s
    4.0 s   the response arrives late; counted from here, the client would rely on the session until 14.0 s
    10.0 s  the cluster ends the session, and the next holder starts: two holders for four seconds

The margin covers two clocks that run at slightly different rates.
"""

from __future__ import annotations

import math
from dataclasses import dataclass, field
from enum import Enum
from typing import Final

MARGIN_FRACTION: Final = 0.01
"""The fraction of a lease reserved for clock drift; a hundred times the drift of a healthy clock."""
MARGIN_SECONDS: Final = 0.010
"""The fixed safety margin of a lease, for millisecond rounding and thread scheduling."""
RENEW_FRACTION: Final = 1 / 3
"""The fraction of the TTL after which a lease is renewed, which leaves time for two leader elections."""
PACE_TTL_SECONDS_MAX: Final = 10.0
"""On a store that can lose writes, a longer lease is renewed as often as one of this TTL, and so within `stores/pauses.py`."""
RISK_FRACTION: Final = 1 / 3
"""The remaining fraction of the TTL at which holders are warned that renewal is failing."""


def safe_lease_deadline(sent_at: float, remaining: float) -> float:
    """Return the time until which a lease is certain, given a request's send time and the reported remainder."""
    return sent_at + remaining * (1 - MARGIN_FRACTION) - MARGIN_SECONDS


class LeasePhase(Enum):
    """The health of a lease: good, at risk or ended."""

    GOOD = "good"
    AT_RISK = "at_risk"
    ENDED = "ended"


@dataclass(slots=True)
class Lease:
    """The client's conservative view of a session's lease. Its deadline only moves later."""

    ttl: float
    renewed_at: float
    deadline: float
    renewals_failed: int = 0
    """The number of failed renewal tries since the last successful one."""
    pace_max: float = math.inf
    """The longest TTL by which renewals and their retries are timed."""

    @classmethod
    def for_new_session(cls, ttl: float, sent_at: float, remaining: float) -> Lease:
        """Create the lease of a newly opened session.

        A repeated opening does not restart the lease. So the first renewal counts from the try that has opened the session.
        """
        opened_at = sent_at - max(ttl - remaining, 0.0)
        return cls(ttl, renewed_at=opened_at, deadline=safe_lease_deadline(sent_at, remaining))

    def record_renewal(self, sent_at: float, remaining: float) -> None:
        """Record the success of a renewal that was sent at `sent_at`."""
        self.renewed_at = max(self.renewed_at, sent_at)
        self.renewals_failed = 0
        self.extend_deadline(sent_at, remaining)

    def extend_deadline(self, sent_at: float, remaining: float) -> None:
        """Extend the deadline from any response that reports the session's remaining time."""
        deadline = safe_lease_deadline(sent_at, remaining)
        if deadline > self.deadline:
            self.deadline = deadline

    def remaining(self, now: float) -> float:
        """Return the seconds for which the session is certainly alive, or 0.0."""
        return max(0.0, self.deadline - now)

    @property
    def pace(self) -> float:
        """The TTL by which renewals and their retries are timed."""
        return min(self.ttl, self.pace_max)

    def renewal_due_at(self) -> float:
        """Return the time at which the next renewal is due."""
        return self.renewed_at + self.pace * RENEW_FRACTION

    def warning_due_at(self) -> float:
        """Return the time at which to warn the holders unless a renewal succeeds first."""
        return self.deadline - self.ttl * RISK_FRACTION

    def phase(self, now: float) -> LeasePhase:
        """Return whether the lease is good, at risk or ended at `now`."""
        if now >= self.deadline:
            return LeasePhase.ENDED
        return LeasePhase.AT_RISK if now >= self.warning_due_at() else LeasePhase.GOOD


@dataclass(slots=True)
class HoldTimeLimit:
    """The time limits of one hold, which stop a hung worker from keeping a lock through renewals.

    `max_hold` limits the total seconds, and `progress_within` the seconds between progress reports. Infinity disables a
    limit.
    """

    granted_at: float
    max_hold: float = math.inf
    progress_within: float = math.inf
    progressed_at: float = field(init=False)

    def __post_init__(self) -> None:
        self.progressed_at = self.granted_at

    def record_progress(self, now: float) -> None:
        """Record a progress report. This single assignment is safe from any thread."""
        self.progressed_at = now

    def ends_at(self) -> float:
        """Return the time at which the hold exceeds a limit. It only moves later."""
        return min(self.granted_at + self.max_hold, self.progressed_at + self.progress_within)

    def warning_due_at(self, ttl: float) -> float:
        """Return the time at which to warn the holder: a third of the shortest limit or TTL before the end."""
        return self.ends_at() - min(ttl, self.max_hold, self.progress_within) * RISK_FRACTION

    def has_exceeded_max_hold(self, now: float) -> bool:
        """Return whether the hold has exceeded `max_hold`."""
        return now >= self.granted_at + self.max_hold
