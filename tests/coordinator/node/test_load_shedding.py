"""Tests of load shedding: the in-flight limit follows throughput, and retry delays grow with refused callers."""

from __future__ import annotations

from collections import Counter

import pytest

from holdfast.table.operations import Acquire, RedisTransaction, RedisWrite, RenewSession
from holdfast_coordinator.node.load_shedding import (
    IN_FLIGHT_INITIAL,
    IN_FLIGHT_MAX,
    IN_FLIGHT_MIN,
    QUEUE_MS_MAX,
    RETRIES_PER_SECOND_MIN,
    RETRY_AFTER_MS_MAX,
    RETRY_AFTER_MS_MIN,
    WAITING_MAX,
    LoadShedder,
)

ACQUIRE = Acquire(("k",), "s" * 32)
LOOK_MS = 250


class Watched:
    """A `LoadShedder` with a virtual clock, to which tests feed load samples."""

    def __init__(self) -> None:
        self.shedder = LoadShedder()
        self.now_ms = 0
        self.settled = 0
        self.record_sample()

    def record_sample(self, *, done: int = 0, oldest_ms: int | None = None) -> None:
        """Advance the clock by `LOOK_MS` and record a load sample.

        `done` is the number of newly applied operations, and `oldest_ms` is the age of the oldest unapplied one.
        """
        self.now_ms += LOOK_MS
        self.settled += done
        since = None if oldest_ms is None else (self.now_ms - oldest_ms) * 1_000_000
        self.shedder.record_sample(self.now_ms * 1_000_000, applied=self.settled, oldest_ns=since)

    def try_admit(self, in_flight: int) -> bool:
        return self.shedder.try_admit(ACQUIRE, in_flight=in_flight, waiting=0)

    def retry_times(self, count: int) -> list[int]:
        """Return the retry delays, in milliseconds, that `count` callers would get if they were refused now."""
        return [self.shedder.retry_after_ms(self.now_ms * 1_000_000) for _ in range(count)]


@pytest.fixture
def watched() -> Watched:
    return Watched()


def test_high_queue_latency_lowers_in_flight_limit(watched: Watched) -> None:
    """A node whose requests queue for too long must admit only as many as it can finish in the allowed queue time.

    At 2,000 operations per second and an allowed half second, that is 1,000 operations at once.
    """
    for _ in range(8):
        watched.record_sample(done=500, oldest_ms=2 * QUEUE_MS_MAX)
    assert watched.shedder.in_flight_max == 2_000 * QUEUE_MS_MAX // 1000
    assert not watched.shedder.try_admit(ACQUIRE, in_flight=1_000, waiting=0)
    assert watched.shedder.try_admit(ACQUIRE, in_flight=999, waiting=0)


def test_low_queue_latency_raises_in_flight_limit_gradually(watched: Watched) -> None:
    watched.record_sample(done=1, oldest_ms=2 * QUEUE_MS_MAX)
    assert watched.shedder.in_flight_max == IN_FLIGHT_MIN
    for _ in range(20):
        assert watched.try_admit(watched.shedder.in_flight_max - 1)
        watched.record_sample(done=100, oldest_ms=QUEUE_MS_MAX)
    assert watched.shedder.in_flight_max == IN_FLIGHT_MAX


def test_raised_in_flight_limit_returns_to_its_initial_value_under_light_load(
    watched: Watched,
) -> None:
    """A node raises its limit on concurrent requests under heavy load, and must lower it again under light load.

    If the limit stayed high, the next burst would be admitted all at once and all its requests would be slow.
    """
    for _ in range(20):
        watched.try_admit(watched.shedder.in_flight_max - 1)
        watched.record_sample(done=100)
    for _ in range(20):
        watched.try_admit(10)
        watched.record_sample(done=100)
    assert watched.shedder.in_flight_max == IN_FLIGHT_INITIAL


def test_election_does_not_lower_in_flight_limit(watched: Watched) -> None:
    """During a leader election every request is late, which a node must not mistake for overload."""
    watched.record_sample(done=500)
    for each in range(1, 12):
        watched.record_sample(oldest_ms=each * LOOK_MS)
    assert watched.shedder.in_flight_max == IN_FLIGHT_INITIAL


def test_renewals_are_admitted_beyond_the_acquire_limit_up_to_a_hard_cap(
    watched: Watched,
) -> None:
    admits = watched.shedder.try_admit
    assert not admits(ACQUIRE, in_flight=IN_FLIGHT_INITIAL, waiting=0)
    assert admits(RenewSession("s" * 32), in_flight=IN_FLIGHT_MAX, waiting=0)
    assert admits(RenewSession("s" * 32), in_flight=0, waiting=WAITING_MAX)
    assert not admits(RenewSession("s" * 32), in_flight=2 * IN_FLIGHT_MAX, waiting=0)
    assert not admits(ACQUIRE, in_flight=0, waiting=WAITING_MAX)


def test_refused_callers_get_staggered_retry_after(watched: Watched) -> None:
    """An overloaded node must give the clients that it refuses staggered retry times, here 2 ms apart.

    The node handles 2,000 operations per second, or 1,000 acquire-release cycles. It leaves half of that to clients that
    it has just served, so it schedules 500 retries per second.
    """
    for _ in range(8):
        watched.record_sample(done=500, oldest_ms=2 * QUEUE_MS_MAX)
    told = watched.retry_times(1_000)
    assert told[0] == RETRY_AFTER_MS_MIN
    assert told == sorted(told)
    assert told[-1] == RETRY_AFTER_MS_MIN + 2 * 999


def test_retry_after_is_capped_at_maximum(watched: Watched) -> None:
    told = watched.retry_times(10 * RETRY_AFTER_MS_MAX * RETRIES_PER_SECOND_MIN // 1000)
    assert max(told) == RETRY_AFTER_MS_MAX


def test_retry_after_is_spread_evenly_for_any_number_of_callers(watched: Watched) -> None:
    told = watched.retry_times(10 * RETRY_AFTER_MS_MAX * RETRIES_PER_SECOND_MIN // 1000)
    assert max(Counter(told).values()) <= 20


def test_retries_are_spaced_further_apart_under_sustained_overload_than_after_a_burst(
    watched: Watched,
) -> None:
    """A node must spread the retries of refused clients further apart under lasting overload than after a short burst.

    Here the node handles 2,000 operations per second, and schedules 500 retries per second after a burst. While it keeps
    refusing clients, it schedules only 100. After a second without refusals, it returns to 500.
    """

    def between_ms() -> int:
        first, second = watched.retry_times(2)
        return second - first

    for _ in range(8):
        watched.record_sample(done=500)
    assert between_ms() == 2
    for _ in range(8):
        watched.record_sample(done=500)
        watched.retry_times(10)
    assert between_ms() == 1000 // RETRIES_PER_SECOND_MIN
    for _ in range(6):
        watched.record_sample(done=500)
    assert between_ms() == 2


def test_has_capacity_is_true_exactly_when_an_acquire_would_be_admitted(watched: Watched) -> None:
    shedder = watched.shedder
    for in_flight in (0, IN_FLIGHT_INITIAL - 1, IN_FLIGHT_INITIAL, 3 * IN_FLIGHT_MAX):
        foretold = shedder.has_capacity(in_flight, 0, "")
        assert foretold == (in_flight < IN_FLIGHT_INITIAL)
        assert shedder.try_admit(ACQUIRE, in_flight=in_flight, waiting=0) == foretold


def test_retry_after_returns_to_its_minimum_once_overload_has_passed(watched: Watched) -> None:
    watched.retry_times(1_000)
    for _ in range(100):
        watched.record_sample()
    assert watched.retry_times(1) == [RETRY_AFTER_MS_MIN]


def test_overload_by_one_tenant_does_not_block_other_tenants(watched: Watched) -> None:
    shedder = watched.shedder
    in_flight = 0
    for _ in range(2_000):
        in_flight += shedder.try_admit(ACQUIRE, in_flight=in_flight, waiting=0, tenant="crowd")
    assert in_flight == IN_FLIGHT_INITIAL
    now_ns = watched.now_ms * 1_000_000
    for _ in range(976):
        shedder.retry_after_ms(now_ns, "crowd")
    for _ in range(100):
        assert shedder.try_admit(ACQUIRE, in_flight=in_flight, waiting=0, tenant="other")
        in_flight += 1
    assert not shedder.try_admit(ACQUIRE, in_flight=in_flight, waiting=0, tenant="crowd")
    assert shedder.retry_after_ms(now_ns, "other") <= 2 * RETRY_AFTER_MS_MIN


def test_retry_after_never_exceeds_callers_wait_timeout(watched: Watched) -> None:
    retries = [watched.shedder.retry_after_ms(0, "crowd", 2_000) for _ in range(1_000)]
    assert max(retries) == 2_000


def test_full_queues_of_one_tenant_leave_room_for_the_others(watched: Watched) -> None:
    admits = watched.shedder.try_admit
    assert all(admits(ACQUIRE, in_flight=0, waiting=n, tenant="crowd") for n in range(200))
    assert not admits(ACQUIRE, in_flight=0, waiting=WAITING_MAX, tenant="crowd")
    assert not admits(ACQUIRE, in_flight=500, waiting=WAITING_MAX - 500, tenant="crowd")
    assert admits(ACQUIRE, in_flight=0, waiting=WAITING_MAX, tenant="other")


def test_stalled_node_remembers_which_tenant_filled_it():
    shedder = LoadShedder()
    for _ in range(IN_FLIGHT_INITIAL):
        assert shedder.try_admit(ACQUIRE, in_flight=0, waiting=0, tenant="crowd")
    for sample in range(100):
        shedder.record_sample(sample * LOOK_MS * 1_000_000, applied=0, oldest_ns=0)
    load = {"in_flight": IN_FLIGHT_MAX, "waiting": 0}
    assert not shedder.try_admit(ACQUIRE, **load, tenant="crowd")
    assert all(shedder.try_admit(ACQUIRE, **load, tenant="other") for _ in range(100))


@pytest.mark.parametrize("applied_per_sample", [0, 1], ids=["idle", "advancing"])
def test_node_with_full_queues_forgets_a_short_burst_within_two_seconds(applied_per_sample):
    shedder = LoadShedder()
    for _ in range(100):
        assert shedder.try_admit(ACQUIRE, in_flight=0, waiting=0, tenant="other")
    for sample in range(2_000 // LOOK_MS):
        now_ns = sample * LOOK_MS * 1_000_000
        oldest_ns = now_ns if applied_per_sample else None
        shedder.record_sample(now_ns, applied=sample * applied_per_sample, oldest_ns=oldest_ns)
    assert shedder.try_admit(ACQUIRE, in_flight=0, waiting=WAITING_MAX - 1, tenant="crowd")
    assert shedder.try_admit(ACQUIRE, in_flight=0, waiting=WAITING_MAX, tenant="other")


def test_tenant_that_has_left_no_longer_reduces_the_share_of_the_others():
    shedder = LoadShedder()
    assert shedder.try_admit(ACQUIRE, in_flight=0, waiting=0, tenant="gone")
    shedder.record_sample(0, applied=1, oldest_ns=None)
    for tenant in ["crowd"] * 80 + ["other"] * 20:
        assert shedder.try_admit(ACQUIRE, in_flight=0, waiting=0, tenant=tenant)
    assert shedder.try_admit(ACQUIRE, in_flight=IN_FLIGHT_MAX, waiting=0, tenant="other")


def test_redis_release_is_admitted_when_acquire_is_refused(watched: Watched) -> None:
    release, acquire = RedisWrite("k", None), RedisWrite("l", b"me")
    admitted = [
        watched.shedder.try_admit(RedisTransaction(writes), in_flight=IN_FLIGHT_MAX, waiting=0)
        for writes in ((release,), (release, acquire))
    ]
    assert admitted == [True, False]
