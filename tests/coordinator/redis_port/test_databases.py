"""Tests that Redis database numbers are shared or separate cluster-wide, and that switching never creates two holders."""

from __future__ import annotations

import pytest
from structlog.testing import capture_logs

from holdfast.table.formats.levels import LOWEST_SERVED_LEVEL
from holdfast.table.limits.definitions import Limits, Quota
from holdfast.table.operations import Acquire, Barrier, Release, SetRedisDatabases, Terms
from holdfast.table.outcomes import Granted
from holdfast_coordinator.redis import databases
from holdfast_coordinator.redis.protocol import NULL_ARRAY, OK
from kit.waiting import until

from .conftest import OneNode, Port, said

SEPARATE = SetRedisDatabases(True)


async def clients(port, *numbers):
    found = [port.connect() for _ in numbers]
    for say, number in zip(found, numbers, strict=True):
        assert await say("SELECT", number) == OK
    return found


async def test_same_key_can_be_locked_in_each_database_when_keyspaces_are_separate(node):
    zero, one, two = await clients(Port(node, "separate"), 0, 1, 2)
    for say in (zero, one, two):
        assert await say("SET", "k", "me", "NX") == OK
    assert await two("DEL", "k") == 1
    assert [await say("KEYS", "*") for say in (zero, one, two)] == [[b"k"], [b"k"], []]
    assert not isinstance(node.apply(Acquire(("redis-db/1/k",), "native", 5_000)), Granted)
    assert "reserved for other databases" in said(await zero("DEL", "redis-db/1/k"))
    assert await two("DEL", "redis-db/1/k") == 0
    assert "prefix of database 1" in said(await one("SET", "k" * 512, 1))


async def test_no_key_is_granted_below_the_served_level_or_before_the_databases_are_separate():
    node = OneNode(level=LOWEST_SERVED_LEVEL - 1)
    zero, one = await clients(Port(node, "separate"), 0, 1)
    for command in (("SET", "k", "me", "NX"), ("GET", "k"), ("SCRIPT", "LOAD", "return 1")):
        assert said(await one(*command)).startswith("LOADING")
    assert not node.machine.state.occupants
    node.level = LOWEST_SERVED_LEVEL
    node.apply(Barrier())
    assert [await say("SET", "k", "me", "NX") for say in (one, zero)] == [OK, OK]


async def test_databases_sharing_one_keyspace_contend_for_the_same_lock_and_log_a_warning(node):
    port = Port(node)
    one, two, _idle = await clients(port, 1, 2, 3)
    with capture_logs() as logs:
        assert await one("SET", "k", "me", "NX") == OK
        for _ in range(2):
            assert await two("SET", "k", "you", "NX") is None
    assert [(line["event"], line["databases"]) for line in logs] == [
        ("redis_databases_shared", [1, 2])
    ]
    assert port.databases.list_shared_in_use() == (1, 2)
    node.skip_time(databases.IN_USE_MS)
    await one("GET", "k")
    assert port.databases.list_shared_in_use() == (1,)


@pytest.mark.parametrize("mode", ["exclusive", "shared"])
async def test_lock_taken_before_databases_are_separated_blocks_its_key_in_every_database(
    node, mode
):
    zero, one, two = await clients(Port(node), 0, 1, 2)
    await one("SET", "k", "me", "NX", "PX", 5_000)
    native = node.apply(Acquire(("native",), "native", 5_000, terms=Terms(mode)))
    node.apply(SEPARATE)
    assert await one("PEXPIRE", "k", 9_000) == 1
    assert await one("SET", "k", "successor", "XX") == OK
    for say in (zero, one, two):
        assert [await say("SET", key, "you", "NX") for key in ("k", "native")] == [None, None]
        assert await say("KEYS", "*") == [b"k"]
    assert await one("DEL", "k") == 1
    node.apply(Release("native", native.token))
    for say in (zero, one, two):
        assert await say("MSETNX", "k", "you", "native", "you") == 1


async def test_request_is_rerun_if_databases_switch_to_separate_keyspaces_while_it_runs(node):
    one, rival = await clients(Port(node), 1, 1)
    await rival("WATCH", "watched")
    node.before_write = [SEPARATE]
    assert await one("SET", "k", "me", "NX") == OK
    assert list(node.machine.state.occupants) == ["redis-db/1/k"]
    assert (await rival.pipeline(["MULTI"], ["EXEC"]))[-1] is NULL_ARRAY


@pytest.mark.parametrize("is_native", [False, True])
async def test_switch_to_one_shared_keyspace_waits_until_all_databases_but_0_are_empty(
    node, monkeypatch, is_native
):
    monkeypatch.setattr(databases, "RETRY_SECONDS", 0)
    (one,) = await clients(Port(node, "separate"), 1)
    if is_native:
        node.apply(Acquire(("redis-db/1/k",), "native", 1_000))
    else:
        await one("SET", "k", "me", "PX", 1_000)
    with capture_logs() as logs:
        Port(node, "shared")
        assert await one("SET", "k", "you", "NX") is None
        assert node.machine.state.redis.has_separate_databases
        node.pass_time(1_000)
        await until(lambda: not node.machine.state.redis.has_separate_databases)
    assert [line["event"] for line in logs] == ["redis_databases_not_set", "redis_databases_set"]


async def test_key_prefix_quota_counts_locks_across_all_databases():
    one, two = await clients(Port(OneNode(Limits(quotas=(Quota("k", holds=1),))), "separate"), 1, 2)
    assert await one("SET", "k", "me") == OK
    assert "holds of this tenant" in said(await two("SET", "k", "me"))


async def test_a_waiter_is_woken_by_the_lock_of_its_own_database(node):
    zero, one, waiter = await clients(Port(node, "separate"), 0, 1, 1)
    await one("SET", "lock:k", "me")
    assert await waiter("BLPOP", "lock-signal:k", "0.01") is NULL_ARRAY
    await zero("SET", "lock:k", "me")
    await one("DEL", "lock:k")
    assert await waiter("BLPOP", "lock-signal:k", 0) == [b"lock-signal:k", b"1"]
