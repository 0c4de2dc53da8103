"""The policy for hedging: when to send an unanswered request to another node while its earlier tries stay open.

A node without power, or without its peers, neither responds nor closes the connection. An overloaded cluster looks the same
at first, and hedging must not multiply its load. Three rules prevent that:

* The hedging delay grows with the observed latency, so a cluster that is steadily slow gets no duplicates.
* A renewal waits longer while its lease has a wide margin. No caller waits for it, and every client of a fleet sends one.
* Only the first hedge of a request is unconditional. While nothing responds, one request of the client at a time tries
  further nodes. The other requests switch nodes when that request succeeds.

This module has no clock and no I/O.
"""

from __future__ import annotations

import math
from typing import Final

from msgspec import Struct

HEDGE_DELAY_SECONDS: Final = 0.35
"""The delay before a hedge while the cluster is fast: far above its latency, and below its shortest election timeout."""
HEDGE_DELAY_SECONDS_MAX: Final = 3.0
"""The longest delay before a hedge, however slow the cluster is."""
LATENCY_FACTOR: Final = 2.0
"""The hedge delay as a multiple of the latency of a slow response."""
LATENCY_MEMORY_SECONDS: Final = 5.0
"""How long a slow response lengthens the delay. It exceeds the default renewal interval, so an idle client remembers too."""
MARGIN_FRACTION: Final = 1 / 3
"""The part of the time until its lease is at risk that a renewal waits before a hedge.

With a TTL of 10 s the hedges follow after 1.1, 1.8 and 2.3 s, and the lease is at risk after 3.2 s. With a TTL of 3 s or less,
the usual delay is longer than this part.
"""
SLOW_RESPONSES_MIN: Final = 2
"""The number of consecutive slow responses after which the hedge delay grows and the client tries another node."""
LEAVE_INTERVAL_SECONDS: Final = 10.0
"""The minimum time between two switches away from a slow node. Switching does not help if the whole cluster is slow."""
REPEAT_SECONDS: Final = 1.0
"""The shortest delay between hedges after a request has tried every endpoint."""
FIRST_ROUND_MIN: Final = 3
"""The minimum number of tries before hedging slows down, even with fewer endpoints, because an endpoint may be a proxy."""
HEDGED_TRY_SECONDS: Final = 6.0
"""How long a try stays open beside its hedges: longer than a node takes to report an unknown outcome."""


class HedgePolicy(Struct):
    """Decides when the requests of one client may be hedged."""

    _slow_delay: float = 0.0
    _slow_until: float = -math.inf
    slow_responses: int = 0
    """The number of slow responses in a row."""
    _slow_at: float = -math.inf
    _left_at: float = -math.inf
    _responded_at: float = -math.inf
    _hedged_at: float = -math.inf

    def record_response(self, now: float) -> None:
        """Record that a node responded."""
        self._responded_at = now

    def record_latency(self, sent_at: float, now: float, *, is_renewal: bool) -> None:
        """Record the latency of a request that did not wait for a lock. Ignore fast renewals, which do not reveal overload."""
        if (delay := (now - sent_at) * LATENCY_FACTOR) <= HEDGE_DELAY_SECONDS:
            if not is_renewal:
                self.forget_slow_responses()
            return
        if sent_at > self._slow_at + LATENCY_MEMORY_SECONDS:
            self.slow_responses = 0
        # Requests that overlap count once, because one election delays them all.
        if sent_at >= self._slow_at or not self.slow_responses:
            self.slow_responses, self._slow_at = self.slow_responses + 1, now
        if self.slow_responses >= SLOW_RESPONSES_MIN:
            self._slow_delay = min(delay, HEDGE_DELAY_SECONDS_MAX)
            self._slow_until = now + LATENCY_MEMORY_SECONDS

    def forget_slow_responses(self) -> None:
        """Reset the hedge delay to its default, and clear the count of slow responses."""
        self._slow_until, self.slow_responses = -math.inf, 0

    def try_leave_slow_node(self, now: float) -> bool:
        """Return whether to try another node because responses stay slow; if so, record the switch."""
        if self.slow_responses < SLOW_RESPONSES_MIN or now < self._left_at + LEAVE_INTERVAL_SECONDS:
            return False
        self._left_at = now
        return True

    def delay(self, now: float) -> float:
        """Return the seconds without a response after which a node counts as silent."""
        return self._slow_delay if now < self._slow_until else HEDGE_DELAY_SECONDS

    def delay_after(self, hedges: int, endpoints: int, now: float, margin: float = 0.0) -> float:
        """Return the delay before the next hedge of a request that was hedged `hedges` times.

        For a renewal, `margin` is the seconds from its last try until its lease is at risk.
        """
        delay = max(self.delay(now), margin * MARGIN_FRACTION)
        is_first_round = hedges + 1 < max(endpoints, FIRST_ROUND_MIN)
        return delay if is_first_round else max(delay, REPEAT_SECONDS)

    def blind_resend_delay(self, tries: int, now: float) -> float:
        """Return the delay before resending a waiting acquire whose node cannot be probed. The delay grows exponentially."""
        return self.delay(now) * 2.0 ** min(max(tries - 2, 0), 8)

    def try_hedge(self, hedges: int, sent_at: float, now: float) -> bool:
        """Return whether an overdue request, last sent at `sent_at`, may be hedged now; if so, record the hedge."""
        is_allowed = (
            hedges == 0
            or self._responded_at > sent_at
            or now >= self._hedged_at + HEDGE_DELAY_SECONDS
        )
        if is_allowed and hedges:
            self._hedged_at = now
        return is_allowed
