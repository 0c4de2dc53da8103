"""The retry schedule: exponential backoff with jitter, bounded by a deadline, a try count and a budget for the whole client.

Jitter keeps clients from all retrying at the end of an election. The caller passes in the time and the random number, and
decides whether a request is safe to retry.

Each step of a call, such as the opening of a session, gets at least 0.25 s, even at the deadline. A call whose process was paused
until more than 0.5 s past its deadline gets up to 3 s for each remaining step.
"""

from __future__ import annotations

import math
from enum import Enum
from typing import Final

from msgspec import Struct

TRIES_MAX: Final = 10_000
"""A safety limit on the tries of one request. The deadline normally ends a request much earlier."""
IMMEDIATE_RETRIES_MAX: Final = 4
"""How often a request follows a node's advice to retry at once. A proxy may choose the same node several times."""

LAST_TRY_SECONDS_MIN: Final = 0.01
"""The minimum time that must remain to start another try.

A try without time for a response would only turn `Unreachable` into `UnknownOutcome`.
"""

STEP_SECONDS_MIN: Final = 0.25
"""The least time for a step. It is below `OVERSLEPT_SECONDS`, or a silent store would look like a pause to the next step."""
OVERSLEPT_SECONDS: Final = 0.5
"""How far behind its deadline a call must find itself to conclude that it could not run. A silent store ends it sooner."""
LATE_STEP_SECONDS: Final = 3.0
"""The time for each remaining step of such a call. A healthy store needs far less."""

REPEATS_BURST: Final = 64.0
"""The hedges and retries that a client may send at once without a sign that they help. A small client never needs more."""
REPEATS_PER_SECOND: Final = 20.0
"""The rate at which that budget is refilled."""


class FailureKind(Enum):
    """The ways in which sending a request can fail: never sent, temporarily refused, or outcome unknown."""

    NOT_SENT = "not_sent"  # no connection: took no effect
    REFUSED = "refused"  # no_leader, overloaded: took no effect
    UNKNOWN = "unknown"  # no usable response: may have taken effect


class RetryPolicy(Struct, frozen=True):
    """The first and the maximum backoff in seconds, and the maximum number of times that a request is sent."""

    backoff_first: float = 0.05
    backoff_max: float = 1.0
    tries_max: int = TRIES_MAX


class RepeatBudget(Struct):
    """The budget that the hedges and retries of one client share, so that a slow store gets less traffic rather than more.

    A repeat is free if a request that was sent later has been answered, as after a failover. For a hedge that answer must have been
    prompt, because at a store that is merely slow the first try will be answered too.
    """

    _left: float = REPEATS_BURST
    _counted_at: float = -math.inf
    _answered_send: float = -math.inf
    _promptly_answered_send: float = -math.inf

    def record_answer(self, sent_at: float, *, is_prompt: bool) -> None:
        """Record that the try that was sent at `sent_at` has got a definite response."""
        self._answered_send = max(self._answered_send, sent_at)
        if is_prompt:
            self._promptly_answered_send = max(self._promptly_answered_send, sent_at)

    def try_spend(self, sent_at: float, now: float, *, is_hedge: bool) -> bool:
        """Return whether the request whose last try was sent at `sent_at` may be repeated now; if so, count the repeat."""
        if sent_at < (self._promptly_answered_send if is_hedge else self._answered_send):
            return True
        refill = (now - self._counted_at) * REPEATS_PER_SECOND
        self._left, self._counted_at = min(REPEATS_BURST, self._left + refill), now
        if self._left < 1.0:
            return False
        self._left -= 1.0
        return True


def find_end_of_step(give_up_at: float, now: float, timeout: float) -> float:
    """Return the deadline of a step that begins `now`, in a call whose steps share the deadline `give_up_at`.

    A call that has slept through its deadline, in a paused process or on a blocked event loop, may still ask a healthy store.
    """
    if now > give_up_at + OVERSLEPT_SECONDS:
        return now + min(timeout, LATE_STEP_SECONDS)
    return max(give_up_at, now + min(timeout, STEP_SECONDS_MIN))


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
