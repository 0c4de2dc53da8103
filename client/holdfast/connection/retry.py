"""The retry schedule: exponential backoff with jitter, bounded by a deadline and a try count.

Jitter keeps clients from all retrying at the end of an election. The caller passes in the time and the random number, and
decides whether a request is safe to retry.
"""

from __future__ import annotations

from dataclasses import dataclass
from enum import Enum
from typing import Final

TRIES_MAX: Final = 10_000
"""A safety limit on the tries of one request. The deadline normally ends a request much earlier."""
IMMEDIATE_RETRIES_MAX: Final = 4
"""How often a request follows a node's advice to retry at once. A proxy may choose the same node several times."""

LAST_TRY_SECONDS_MIN: Final = 0.01
"""The minimum time that must remain to start another try.

A try without time for a response would only turn `Unreachable` into `UnknownOutcome`.
"""


class FailureKind(Enum):
    """The ways in which sending a request can fail: never sent, temporarily refused, or outcome unknown."""

    NOT_SENT = "not_sent"  # no connection: took no effect
    REFUSED = "refused"  # no_leader, overloaded: took no effect
    UNKNOWN = "unknown"  # no usable response: may have taken effect


@dataclass(frozen=True, slots=True)
class RetryPolicy:
    """The first and the maximum backoff in seconds, and the maximum number of times that a request is sent."""

    backoff_first: float = 0.05
    backoff_max: float = 1.0
    tries_max: int = TRIES_MAX


def next_retry_delay(
    policy: RetryPolicy,
    *,
    failure: FailureKind,
    tries: int,
    endpoints: int,
    now: float,
    give_up_at: float,
    draw: float,
    retry_after: float | None = None,
) -> float | None:
    """Return the seconds to wait before the next try, or None to give up.

    `tries` is the number of sends so far, `draw` is a random number in [0, 1), and `retry_after` is the delay that the node
    requested, if any. There is no backoff when failing over from a dead endpoint to an untried one, or when a stalled node
    sends a `retry_after` of zero to redirect the client to another node.
    """
    if tries >= policy.tries_max or now >= give_up_at:
        return None
    if failure is not FailureKind.REFUSED and tries < endpoints:
        return 0.0
    doublings = min(max(tries - 1, 0), 16)
    ceiling = min(policy.backoff_max, policy.backoff_first * 2.0**doublings)
    delay = max(retry_after or 0.0, ceiling * (0.5 + draw / 2))
    if retry_after == 0.0 and tries <= IMMEDIATE_RETRIES_MAX:
        delay = 0.0
    return None if now + delay + LAST_TRY_SECONDS_MIN >= give_up_at else delay
