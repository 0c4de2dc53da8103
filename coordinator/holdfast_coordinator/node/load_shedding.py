"""Load shedding: limits the operations in flight and schedules the retries of rejected callers.

The node is overloaded when its oldest operation has been in flight for over `QUEUE_MS_MAX` although the log advances.
It then admits only what it can complete in that time, and raises the limit again while the queue is short.

Rejected callers get staggered retry-after times, since simultaneous retries would leave the node doing nothing but
rejecting. The retry rate is high after a short burst. It is low under sustained overload, when callers that were just
served already fill the capacity.

Releases and renewals have an extra allowance: a rejected release prolongs other callers' waits, and a rejected renewal
loses a healthy session.

A full node still admits a tenant (an authenticated identity) that is below its share of the recently admitted operations, and each
tenant has its own retry schedule. Waiters admitted long ago count towards no share; only a quota limits them per tenant.

The node supplies the time and a load sample four times a second.
"""

from __future__ import annotations

from collections import Counter, deque
from typing import Final

from holdfast.table.operations import (
    Cancel,
    CloseSession,
    Complete,
    MarkAttempt,
    Operation,
    RedisTransaction,
    Release,
    RenewSession,
    Withdraw,
)

IN_FLIGHT_MAX: Final = 4_096
"""The upper bound of the adaptive limit on operations admitted but not yet applied.

Excess operations are refused as `overloaded` before they get a sequence number.
"""

IN_FLIGHT_INITIAL: Final = 1_024
"""The in-flight limit of an idle node: about one second of work for a slow machine.

The limit rises while callers use it and operations complete in time.
"""

IN_FLIGHT_MIN: Final = 256
"""The lower bound of the in-flight limit, so that one slow sync cannot cause all callers to be rejected."""

PRIORITY_IN_FLIGHT_MAX: Final = 4_096
"""The extra in-flight allowance for releases and renewals."""

WAITING_MAX: Final = 50_000
"""The maximum number of acquires from this node's callers that may be queued for locks."""

QUEUE_MS_MAX: Final = 500
"""The latency from submission to apply above which the node counts as overloaded.

It is well below a client's timeout per try (3 s), so that clients do not retry completed requests.
"""

LIMIT_GROWTH_FACTOR: Final = 1.25
"""The factor by which the in-flight limit grows per load sample, reaching the maximum in under two seconds."""

THROUGHPUT_WINDOW_SAMPLES: Final = 4
"""The number of load samples over which throughput is averaged: one second, to smooth out batches."""

RETRIES_PER_SECOND_MIN: Final = 100
"""The lowest rate at which retries are scheduled; rejecting this many costs almost nothing."""

RETRY_RATE_FRACTION: Final = 0.25
"""The retry rate after a short burst, as a fraction of throughput.

Every acquire is followed by a release, and callers that were just served take half of the capacity.
"""

RETRY_RATE_FRACTION_MIN: Final = 0.03
"""The retry rate under sustained overload, as a fraction of throughput.

The fraction is halved at each sample with rejections, down to this value. More retries only add cost: at 0.25, one
request was rejected for every two served.
"""

OVERLOAD_COOLDOWN_SAMPLES: Final = 4
"""The number of consecutive load samples without a rejection after which an overload counts as over."""

RETRY_AFTER_MS_MIN: Final = 100
"""The shortest retry-after delay: the duration of a few batches, in which the queue can drain."""

RETRY_AFTER_MS_MAX: Final = 7_500
"""The longest retry-after delay: half of a client's 15 s retry period, to allow several tries.

A shorter delay adds rejections without serving any caller sooner.
"""

PRIORITY_OPERATIONS: Final = (
    RenewSession,
    CloseSession,
    Release,
    Complete,
    MarkAttempt,
    Cancel,
    Withdraw,
)


def _has_priority(operation: Operation) -> bool:
    if type(operation) is RedisTransaction:
        return all(write.value is None for write in operation.writes)
    return isinstance(operation, PRIORITY_OPERATIONS)


class LoadShedder:
    """The adaptive limiter that decides which operations a node accepts under load."""

    def __init__(self) -> None:
        self.in_flight_max = IN_FLIGHT_INITIAL
        self._in_flight_peak = 0
        self._retry_spacing_ns = 1_000_000_000 // RETRIES_PER_SECOND_MIN
        self._retry_rate_fraction = RETRY_RATE_FRACTION
        self._samples_since_rejection = OVERLOAD_COOLDOWN_SAMPLES
        self._last_retry_ns: dict[str, int] = {}
        """The latest future retry time assigned to each tenant, in nanoseconds."""
        self._recently_admitted: Counter[str] = Counter()
        """The number of recently admitted operations per tenant, halved at each load sample unless the log has stalled."""
        self._throughput_samples: deque[tuple[int, int]] = deque(
            maxlen=THROUGHPUT_WINDOW_SAMPLES + 1
        )
        """Recent throughput samples as `(time_ns, total operations applied)`, oldest first."""

    def try_admit(
        self, operation: Operation, *, in_flight: int, waiting: int, tenant: str = ""
    ) -> bool:
        """Decide whether to admit an operation, and count it against its tenant if so."""
        if in_flight > self._in_flight_peak:
            self._in_flight_peak = in_flight
        is_admitted = self.has_capacity(in_flight, waiting, tenant) or (
            _has_priority(operation) and in_flight < IN_FLIGHT_MAX + PRIORITY_IN_FLIGHT_MAX
        )
        if is_admitted:
            self._recently_admitted[tenant] += 1
        return is_admitted

    def has_capacity(self, in_flight: int, waiting: int, tenant: str | None = None) -> bool:
        """Return whether an acquire from `tenant` would be admitted; with None, ignore tenant shares."""
        # In-flight operations count as waiters. Otherwise simultaneous arrivals would exceed the limit.
        if in_flight < self.in_flight_max and waiting + in_flight < WAITING_MAX:
            return True
        if tenant is None or in_flight >= IN_FLIGHT_MAX + PRIORITY_IN_FLIGHT_MAX:
            return False
        return self._is_below_half_fair_share(tenant)

    def _is_below_half_fair_share(self, tenant: str) -> bool:
        """Return whether a tenant had less than half of an equal share of the recently admitted operations.

        This lets a tenant acquire a free key while another floods the node.
        """
        recent = self._recently_admitted
        tenants = len(recent) + (tenant not in recent)
        return recent[tenant] * 2 * tenants < recent.total()

    def retry_after_ms(self, now_ns: int, tenant: str = "", wait_ms: int = 0) -> int:
        """Assign a rejected caller a retry delay in milliseconds, capped at `wait_ms` if that is positive."""
        self._samples_since_rejection = 0
        earliest_ns = now_ns + RETRY_AFTER_MS_MIN * 1_000_000
        retry_ns = max(earliest_ns, self._last_retry_ns.get(tenant, 0) + self._retry_spacing_ns)
        if retry_ns > now_ns + RETRY_AFTER_MS_MAX * 1_000_000:
            # Wrap around among the earlier retry times, so that retries do not pile up at the maximum delay.
            retry_ns = now_ns + RETRY_AFTER_MS_MAX // 2 * 1_000_000
        self._last_retry_ns[tenant] = retry_ns
        after_ms = (retry_ns - now_ns) // 1_000_000
        return min(after_ms, wait_ms) if wait_ms > 0 else after_ms

    def record_sample(self, now_ns: int, *, applied: int, oldest_ns: int | None) -> None:
        """Adjust the in-flight limit and the retry rate from a load sample.

        `applied` is the total number of applied operations, and `oldest_ns` the submission time of the oldest unapplied
        one.
        """
        self._last_retry_ns = {
            tenant: at_ns for tenant, at_ns in self._last_retry_ns.items() if at_ns > now_ns
        }
        # A stalled node admits almost nothing, so decay would make it forget which tenant filled it.
        if not self._is_stalled(applied, oldest_ns):
            self._recently_admitted = Counter(
                {name: count // 2 for name, count in self._recently_admitted.items() if count > 1}
            )
        if self._samples_since_rejection == 0:
            self._retry_rate_fraction = max(RETRY_RATE_FRACTION_MIN, self._retry_rate_fraction / 2)
        elif self._samples_since_rejection >= OVERLOAD_COOLDOWN_SAMPLES:
            self._retry_rate_fraction = RETRY_RATE_FRACTION
        self._samples_since_rejection += 1
        samples = self._throughput_samples
        samples.append((now_ns, applied))
        seconds = (now_ns - samples[0][0]) / 1e9
        if seconds <= 0:
            return
        is_moving = applied > samples[-2][1]
        per_second = (applied - samples[0][1]) / seconds
        is_late = oldest_ns is not None and now_ns - oldest_ns > QUEUE_MS_MAX * 1_000_000
        if is_late and is_moving:
            in_time = int(per_second * QUEUE_MS_MAX / 1000)
            self.in_flight_max = max(IN_FLIGHT_MIN, min(in_time, IN_FLIGHT_MAX))
        elif not is_late:
            self._adjust_limit_to_demand()
        # A late queue without any progress indicates an election, not overload.
        retries = max(RETRIES_PER_SECOND_MIN, per_second * self._retry_rate_fraction)
        self._retry_spacing_ns = int(1e9 / retries)
        self._in_flight_peak = 0

    def _is_stalled(self, applied: int, oldest_ns: int | None) -> bool:
        """Return whether operations are in flight, and none was applied since the previous load sample."""
        if oldest_ns is None or not self._throughput_samples:
            return False
        _, applied_before = self._throughput_samples[-1]
        return applied == applied_before

    def _adjust_limit_to_demand(self) -> None:
        """Raise the in-flight limit if it is being used, or else lower it so that the next burst is throttled."""
        limit = self.in_flight_max
        if limit < IN_FLIGHT_INITIAL or 2 * self._in_flight_peak > limit:
            self.in_flight_max = min(IN_FLIGHT_MAX, int(limit * LIMIT_GROWTH_FACTOR))
        else:
            self.in_flight_max = max(IN_FLIGHT_INITIAL, int(limit / LIMIT_GROWTH_FACTOR))
