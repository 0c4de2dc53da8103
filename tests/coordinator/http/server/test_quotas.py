"""Tests of tenant quotas, which the lock table enforces exactly, and of rate limits, which each node enforces alone."""

from __future__ import annotations

import asyncio

import pytest

from holdfast.protocol.problems import Problem
from holdfast.table.limits.definitions import Limits, Quota
from holdfast_coordinator.config import TenantRateLimit
from holdfast_coordinator.http import Metrics
from holdfast_coordinator.http.server.rate_limits import RateLimiter

ALICE = "alice-0123456789abcdef"


class Clock:
    """A clock in seconds that advances only when the test changes `now`."""

    def __init__(self) -> None:
        self.now = 1_000.0

    def __call__(self) -> float:
        return self.now


@pytest.fixture
def clock() -> Clock:
    return Clock()


def _refused(rates: RateLimiter, *keys: str, owner: str | None = None) -> Problem | None:
    try:
        rates.consume_token(keys, owner)
    except Problem as problem:
        return problem
    return None


def test_rate_limit_of_a_prefix_applies_in_every_redis_database(clock):
    rates = RateLimiter([TenantRateLimit("pay/", None, 1)], clock)
    assert _refused(rates, "pay/1") is None
    assert _refused(rates, "redis-db/2/other") is None
    assert _refused(rates, "redis-db/2/pay/1") is not None


def test_rate_limiter_allows_one_second_burst_then_steady_rate(clock):
    rates = RateLimiter([TenantRateLimit("pay/", None, 4)], clock)
    assert [_refused(rates, "pay/1") for _ in range(4)] == [None] * 4
    refused = _refused(rates, "pay/2")
    assert refused is not None
    assert (refused.code, refused.limit) == ("limit_reached", "quota.acquires_per_second:pay/")
    assert refused.retry_after_ms == 250
    clock.now += 0.1
    refused = _refused(rates, "pay/2")
    assert refused is not None
    assert refused.retry_after_ms == 150
    clock.now += refused.retry_after_ms / 1000
    assert _refused(rates, "pay/2") is None
    assert _refused(rates, "pay/2") is not None
    clock.now += 3_600
    assert [_refused(rates, "pay/1") is None for _ in range(5)] == [True] * 4 + [False]


def test_rate_limit_applies_only_to_its_tenant(clock):
    rates = RateLimiter(
        [TenantRateLimit(None, "batch", 1), TenantRateLimit("pay/", None, 1)], clock
    )
    assert _refused(rates, "other") is None
    assert _refused(rates, "a", "pay/1", owner="web") is None
    by_prefix = _refused(rates, "a", "pay/1", owner="batch")
    assert by_prefix is not None
    assert by_prefix.limit == "quota.acquires_per_second:pay/"
    assert _refused(rates, "a", owner="batch") is None
    by_owner = _refused(rates, "a", owner="batch")
    assert by_owner is not None
    assert by_owner.limit == "quota.acquires_per_second:owner batch"


def test_rate_limiter_without_rates_is_falsy(clock):
    assert not RateLimiter([], clock)
    assert RateLimiter([TenantRateLimit("p", None, 1)], clock)


async def test_rate_limited_request_is_refused_before_submission(serve, node, clock):
    metrics = Metrics(clock)
    caller = await serve(node, rates=[TenantRateLimit("pay/", None, 2)], metrics=metrics)
    assert [(await caller.acquire(f"pay/{n}")).status for n in range(2)] == [200, 200]
    before, heard = node.machine.state_hash(), len(node.submitted)
    refused = await caller.acquire("pay/2")
    assert (refused.status, refused.code) == (429, "limit_reached")
    assert refused.body["limit"] == "quota.acquires_per_second:pay/"
    assert refused.body["retry_after_ms"] == 500
    assert refused.headers["Retry-After"] == "1"
    assert (node.machine.state_hash(), len(node.submitted)) == (before, heard)
    assert (await caller.acquire("other")).status == 200
    clock.now += 0.5
    assert (await caller.acquire("pay/2")).status == 200


async def test_cancels_take_effect_while_every_quota_is_exhausted(serve, make_node, clock):
    """A refused cancel would leave its acquire to be granted to a caller that has gone."""
    node = make_node(Limits(quotas=(Quota(owner="batch", sessions=1, holds=1, waiters=0),)))
    rates = [TenantRateLimit("pay/", None, 1), TenantRateLimit(None, "batch", 2)]
    caller = await serve(node, rates=rates, metrics=Metrics(clock))
    await caller.post("/v1/sessions", {"session": ALICE, "ttl_ms": 10_000, "owner": "batch"})
    assert (await caller.acquire("pay/1", session=ALICE, request_id=1, owner="batch")).status == 200
    for key, limit in (("pay/2", "quota.acquires_per_second"), ("other", "quota.holds")):
        assert (await caller.acquire(key, session=ALICE)).body["limit"].startswith(limit)

    implicit = {"session": "implicit-0123456789abcdef", "request_id": 1}
    delayed = {"session": ALICE, "request_id": 2}
    granted = {"session": ALICE, "request_id": 1}
    for request in (implicit, delayed, granted):
        assert (await caller.post("/v1/locks/cancel", request)).status != 429
    for request in (implicit | {"ttl_ms": 10_000}, delayed):
        clock.now += 1
        assert "cancelled" in (await caller.acquire("pay/3", **request)).body["detail"]
    assert not node.machine.state.holds


async def test_metrics_name_no_tenant(serve, make_node, clock):
    """Metrics must not reveal the key prefix or lock owner to which a usage quota applies.

    They label each quota with a number, or with a name that the operator chose.
    """
    limits = Limits(quotas=(Quota(prefix="pay/", holds=0), Quota(owner="batch", sessions=0)))
    rates = [TenantRateLimit("slow/", None, 1)]
    for labels, expected in (
        ({}, ("@1", "@2", "1")),
        ({"pay/": "gold", "owner batch": "2", "slow/": "3"}, ("gold", "2", "3")),
    ):
        metrics = Metrics(clock)
        metrics.quota_labels = labels
        node = make_node(limits)
        caller = await serve(node, rates=rates, metrics=metrics)
        before = (await caller.get("/metrics")).raw.decode()
        assert (await caller.acquire("pay/1")).body["limit"] == "quota.holds:pay/"
        await caller.post("/v1/sessions", {"ttl_ms": 10_000, "owner": "batch"})
        assert [(await caller.acquire(f"slow/{n}")).status for n in range(2)] == [200, 429]
        text = (await caller.get("/metrics")).raw.decode()
        limits_of = ("holds", "sessions", "acquires_per_second")
        for kind, label in zip(limits_of, expected, strict=True):
            assert f'holdfast_limit_reached_total{{limit="quota.{kind}:{label}"}} 1.0' in text
            assert f'holdfast_limit_reached_total{{limit="quota.{kind}:{label}"}} 0.0' in before
        assert not any(name in text for name in ("pay/", "batch", "slow/"))


async def test_retry_does_not_count_against_rate_limit(serve, node, clock):
    """A client's retry of an acquire, under the same request id, must not be refused by a rate limit.

    time 0: the response to an acquire is lost, or the acquire is still waiting for the lock.
    time 1: the client retries under the same request id.

    The client would take a refusal for the outcome of its original request, and could lose its place in the lock's queue.
    """
    caller = await serve(node, rates=[TenantRateLimit(None, "batch", 2)], metrics=Metrics(clock))
    await caller.post("/v1/sessions", {"session": ALICE, "ttl_ms": 60_000, "owner": "batch"})
    assert (await caller.acquire("k", session=ALICE, request_id=1)).body["token"] == 1
    waiting = [asyncio.create_task(caller.acquire("k", session=ALICE, request_id=2, wait_ms=9_000))]
    await node.queued.wait()
    assert (await caller.acquire("k", session=ALICE, request_id=3)).status == 429
    assert (await caller.acquire("k", session=ALICE, request_id=1)).body["token"] == 1
    node.queued.clear()
    waiting.append(
        asyncio.create_task(caller.acquire("k", session=ALICE, request_id=2, wait_ms=9_000))
    )
    await node.queued.wait()
    await caller.post("/v1/locks/release", {"session": ALICE, "token": 1})
    taken_over, granted = await asyncio.gather(*waiting)
    assert (taken_over.code, granted.body["token"]) == ("unknown_outcome", 2)


async def test_acquire_beyond_the_held_locks_quota_returns_429_naming_the_quota(serve, make_node):
    limits = Limits(quotas=(Quota(prefix="pay/", holds=1, waiters=1),))
    node = make_node(limits)
    caller = await serve(node)
    grant = (await caller.acquire("pay/1")).body
    before = node.hash_but_for_counters()
    refused = await caller.acquire("pay/2")
    assert (refused.status, refused.code) == (429, "limit_reached")
    assert refused.body["limit"] == "quota.holds:pay/"
    assert "retry_after_ms" not in refused.body
    assert node.hash_but_for_counters() == before
    assert (await caller.acquire("other")).status == 200
    await caller.post("/v1/locks/release", {"token": 1, "session": grant["session"]})
    assert (await caller.acquire("pay/2")).status == 200


async def test_session_quota_limits_only_the_owner_it_names(serve, make_node):
    limits = Limits(quotas=(Quota(owner="batch", sessions=1),))
    caller = await serve(make_node(limits))
    first = await caller.post("/v1/sessions", {"ttl_ms": 10_000, "owner": "batch"})
    assert first.status == 201
    refused = await caller.post("/v1/sessions", {"ttl_ms": 10_000, "owner": "batch"})
    assert (refused.status, refused.body["limit"]) == (429, "quota.sessions:owner batch")
    assert (await caller.post("/v1/sessions", {"ttl_ms": 10_000, "owner": "web"})).status == 201


def test_rate_limit_of_a_short_prefix_spares_other_names_in_redis_databases(clock):
    rates = RateLimiter([TenantRateLimit("re", None, 1)], clock)
    assert _refused(rates, "refund/1") is None
    assert _refused(rates, "redis-db/2/pay/1") is None
    assert _refused(rates, "redis-db/2/refund/2") is not None


async def test_counters_of_alerts_start_at_zero(serve, node):
    text = (await (await serve(node)).get("/metrics")).raw.decode()
    for limit in ("waiters_max", "watchers_max", "connections_max", "body_bytes_max"):
        assert f'holdfast_limit_reached_total{{limit="{limit}"}} 0.0' in text
    assert 'holdfast_raft_frames_rejected_total{reason="wrong secret"} 0.0' in text
