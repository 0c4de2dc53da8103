"""Tests that from format level 8, a quota's prefix matches the same keys of Redis databases as an access right's prefix."""

from __future__ import annotations

import itertools

import pytest

from holdfast.table.invariants import check_invariants
from holdfast.table.limits.definitions import Limits, Quota
from holdfast.table.machine import Machine
from holdfast.table.operations import Acquire, Entry, Origin, RedisTransaction, RedisWrite, Release
from holdfast.table.outcomes import Granted, Queued


class Tenant:
    """A lock table with one quota of one hold and one waiter."""

    def __init__(self, prefix, level):
        self.machine = Machine(Limits(quotas=(Quota(prefix, holds=1, waiters=1),)))
        self.level, self.sequence = level, itertools.count(1)

    def apply(self, operation):
        origin = Origin("n1", 1, next(self.sequence))
        outcomes = dict(self.machine.apply(Entry(1, 0, ((origin, operation),), level=self.level)))
        check_invariants(self.machine)
        return outcomes[origin]

    def acquire(self, key, session, wait_ms=0):
        return self.apply(Acquire((key,), session, ttl_ms=5_000, wait_ms=wait_ms))

    @property
    def holds(self):
        return self.machine.state.tally.quota_holds[0]


def test_holds_and_waiters_in_another_database_count_against_the_quota():
    tenant = Tenant("pay/", level=8)
    assert isinstance(tenant.acquire("redis-db/2/pay/1", "a"), Granted)
    for key in ("pay/2", "redis-db/3/pay/2"):
        assert tenant.acquire(key, "b").limit == "quota.holds:pay/"
    assert isinstance(tenant.acquire("redis-db/2/pay/1", "c", wait_ms=50), Queued)
    assert tenant.acquire("redis-db/2/pay/1", "d", wait_ms=50).limit == "quota.waiters:pay/"


@pytest.mark.parametrize(
    ("prefix", "level", "of_client", "of_port"),
    [
        ("pay/", 7, 0, 1),
        ("pay/", 8, 1, 1),
        ("re", 7, 1, 0),
        ("re", 8, 0, 0),
        ("redis-db/2/", 7, 1, 0),
        ("redis-db/2/", 8, 1, 1),
    ],
)
def test_client_and_redis_port_count_alike_from_level_8_and_as_before_below_it(
    prefix, level, of_client, of_port
):
    client, port = Tenant(prefix, level), Tenant(prefix, level)
    client.acquire("redis-db/2/pay/1", "a")
    port.apply(RedisTransaction((RedisWrite("redis-db/2/pay/1", b"me", 5_000),)))
    assert (client.holds, port.holds) == (of_client, of_port)


def test_rise_to_level_8_recounts_the_locks_that_are_held():
    tenant = Tenant("pay/", level=7)
    granted = tenant.acquire("redis-db/2/pay/1", "a")
    tenant.level = 8
    assert tenant.acquire("pay/2", "b").limit == "quota.holds:pay/"
    tenant.apply(Release("a", granted.token))
    assert tenant.holds == 0
