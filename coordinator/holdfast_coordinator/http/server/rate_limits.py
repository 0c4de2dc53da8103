"""Per-tenant rate limits on lock acquires, implemented as token buckets on each node.

Rates are checked before an operation is replicated, so a flood does not load the cluster. A rejected request consumes
no tokens. Nodes count independently: a tenant that spreads its requests over three nodes gets three times the rate. The
lock table enforces the exact quotas.
"""

from __future__ import annotations

import math
from typing import TYPE_CHECKING, Final

from holdfast.protocol.problems import Problem
from holdfast.table.limits.prefixes import covers_key
from holdfast.wire import Code

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable, Sequence

    from holdfast.table.machine import Machine
    from holdfast.table.operations import Acquire
    from holdfast_coordinator.config import TenantRateLimit

BURST_SECONDS: Final = 1.0
"""Token bucket capacity in seconds of the configured rate, which lets workers start simultaneously."""

USAGE_WINDOW_SECONDS: Final = 10
"""The period over which a tenant's reported acquire rate is averaged."""


class RateLimiter:
    """The token buckets that limit acquires on one node; falsy if no rate is configured."""

    def __init__(self, rates: Sequence[TenantRateLimit], now: Callable[[], float]) -> None:
        self._now = now
        self._buckets: list[_TokenBucket] = []
        self.has_rates = False
        self.set_rates(rates)

    def __bool__(self) -> bool:
        return self.has_rates

    def set_rates(self, rates: Sequence[TenantRateLimit]) -> None:
        """Replace the rate limits; the buckets of unchanged ones keep their tokens."""
        kept = {bucket.rate: bucket for bucket in self._buckets}
        self._buckets = [kept.get(rate) or _TokenBucket(rate, self._now()) for rate in rates]
        self.has_rates = bool(rates)

    def consume_token(self, keys: tuple[str, ...], owner: str | None) -> None:
        """Take one token from every bucket that matches the acquire's keys or owner.

        Raises:
            Problem: A matching bucket is empty (429).
        """
        now = self._now()
        matching = [bucket for bucket in self._buckets if bucket.applies_to(keys, owner)]
        for bucket in matching:
            missing_seconds = bucket.refill_and_get_wait(now)
            if missing_seconds > 0:
                rate = bucket.rate
                raise Problem(
                    Code.LIMIT_REACHED,
                    f"tenant rate limit of {rate.acquires_per_second} acquires per second exceeded on this node; retry later",
                    limit=f"quota.acquires_per_second:{rate.name}",
                    retry_after_ms=math.ceil(missing_seconds * 1000),
                )
        for bucket in matching:
            bucket.advance_window(now)
            bucket.tokens -= 1
            bucket.taken += 1

    def measure_usage(self) -> dict[str, tuple[int, int]]:
        """Return each tenant's acquires per second in the last complete window, and its limit, by limit name."""
        now, usage = self._now(), {}
        for bucket in self._buckets:
            bucket.advance_window(now)
            rate, used = bucket.rate, bucket.taken_before // USAGE_WINDOW_SECONDS
            usage[f"quota.acquires_per_second:{rate.name}"] = (used, rate.acquires_per_second)
        return usage


def enforce_rate_limits(rates: RateLimiter, machine: Machine, operation: Acquire) -> None:
    """Apply the rate limits to an acquire, exempting retries and continued waits of a known request."""
    if not rates:
        return
    request_id = operation.request_id
    if request_id is not None and machine.has_stored_request_id(operation.session, request_id):
        return
    owner = operation.owner
    if owner is None:
        owner = machine.session_owner(operation.session)
    rates.consume_token(operation.keys, owner)


def tenant_label_map(rates: Iterable[TenantRateLimit]) -> dict[str, str]:
    """Assign each tenant a number as its metric label, to hide key prefixes and owners."""
    return {rate.name: str(number) for number, rate in enumerate(rates, 1)}


class _TokenBucket:
    def __init__(self, rate: TenantRateLimit, now: float) -> None:
        self.rate = rate
        self._capacity = max(1.0, rate.acquires_per_second * BURST_SECONDS)
        self.tokens = self._capacity
        self._filled_at = now
        self._window = now // USAGE_WINDOW_SECONDS
        self.taken = self.taken_before = 0

    def advance_window(self, now: float) -> None:
        """Start counting anew if `now` is in a later usage window."""
        window = now // USAGE_WINDOW_SECONDS
        if window != self._window:
            self.taken_before = self.taken if window == self._window + 1 else 0
            self._window, self.taken = window, 0

    def applies_to(self, keys: tuple[str, ...], owner: str | None) -> bool:
        if self.rate.prefix is None:
            return self.rate.owner == owner
        prefix = self.rate.prefix
        return any(covers_key(prefix, key) for key in keys)

    def refill_and_get_wait(self, now: float) -> float:
        """Refill the token bucket and return the seconds until a token is available, or 0."""
        per_second = self.rate.acquires_per_second
        self.tokens = min(self._capacity, self.tokens + (now - self._filled_at) * per_second)
        self._filled_at = now
        # Tolerate floating-point error accumulated over many small refills.
        return 0.0 if self.tokens >= 1 - 1e-9 else (1 - self.tokens) / per_second
