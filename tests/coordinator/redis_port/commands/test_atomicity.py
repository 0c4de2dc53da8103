"""Tests that a request's reads are still valid when its writes are applied, and that WATCH notices every change."""

from __future__ import annotations

import pytest

from holdfast.table.limits.definitions import Limits
from holdfast.table.operations import Acquire, OpenSession, Release
from holdfast_coordinator.redis.protocol import NULL_ARRAY, OK

from ..conftest import OneNode, Port, said, set_elsewhere


def take_if(condition):
    return ("EVAL", f"if {condition} then return redis.call('set', 'mine', 1) end return 0", 0)


@pytest.mark.parametrize(
    ("condition", "change"),
    [
        ("redis.call('exists', 'free') == 0", set_elsewhere("free", "you")),
        ("redis.call('exists', 'free') == 0", Acquire(("free",), "native", 5_000)),
        ("redis.call('get', 'held') == 'me'", set_elsewhere("held", "you")),
        ("redis.call('get', 'held') == 'me'", set_elsewhere("held", None)),
        ("redis.call('pttl', 'held') < 6000", set_elsewhere("held", "me", 9_000)),
        ("redis.call('pttl', 'held') > 0", set_elsewhere("held", "me")),
        ("redis.call('expire', 'free', 5) == 0", set_elsewhere("free", "you")),
        ("redis.call('del', 'free') == 0", set_elsewhere("free", "you")),
        ("#redis.call('keys', 'slot:*') == 0", set_elsewhere("slot:1", "you")),
        ("#redis.call('keys', 'x*') + #redis.call('keys', 'h*') == 1", set_elsewhere("held", None)),
        ("#redis.call('scan', 0, 'match', 'slot:*')[2] == 0", set_elsewhere("slot:1", "you")),
    ],
)
async def test_a_script_does_not_act_on_an_outdated_read(say, node, condition, change):
    await say("SET", "held", "me", "PX", 5_000)
    assert await say(*take_if(condition)) == OK
    await say("DEL", "mine")
    node.before_write = [change]
    assert await say(*take_if(condition)) == 0
    assert await say("EXISTS", "mine") == 0


async def test_script_reads_ttl_at_current_cluster_time_when_node_clock_lags(
    say, node, monkeypatch
):
    """A Redis script must see a lock's current remaining time, even on a node whose view of the time is outdated.

    A node's view of the time advances only when it applies a Raft log entry, so it lags while the node is idle or behind.
    """
    await say("SET", "held", "me", "PX", 900)
    apply = node.apply
    times = iter([500])
    monkeypatch.setattr(node, "apply", lambda operation: apply(operation, next(times, 0)))
    assert await say(*take_if("redis.call('pttl', 'held') > 600")) == 0


async def test_transaction_is_not_retried_when_only_unrelated_keys_change(say, node):
    node.before_write = [set_elsewhere("other", "you"), set_elsewhere("mine", "you")]
    assert (
        await say(*take_if("#redis.call('keys', 'slot:*') + redis.call('exists', 'free') == 0"))
        == OK
    )
    assert len(node.submitted) == 1


async def test_mset_fails_without_effect_if_a_non_redis_client_concurrently_locks_one_key(
    say, node
):
    node.before_write = [Acquire(("b",), "native", 5_000)]
    assert "not taken through the Redis port" in said(await say("MSET", "a", 1, "b", 1))
    assert await say("EXISTS", "a") == 0


CHANGES = [
    ("held", [set_elsewhere("held", "me", 30_000)]),
    ("held", [set_elsewhere("held", "me")]),
    ("held", [set_elsewhere("held", None), set_elsewhere("held", "me")]),
    ("free", [set_elsewhere("free", "you"), set_elsewhere("free", None)]),
    ("free", [OpenSession("s", 5_000), Acquire(("free",), "s"), Release("s", 2)]),
]


@pytest.mark.parametrize("is_seen_by_node", [True, False])
@pytest.mark.parametrize(("key", "changes"), CHANGES)
async def test_exec_aborts_when_watched_key_changed(say, node, key, changes, is_seen_by_node):
    await say("SET", "held", "me")
    await say("WATCH", key)
    for change in changes:
        (node.apply if is_seen_by_node else node.before_write.append)(change)
    *_, reply = await say.pipeline(["MULTI"], ["SET", "mine", 1], ["EXEC"])
    assert (reply, await say("EXISTS", "mine")) == (NULL_ARRAY, 0)


async def test_exec_aborts_when_watched_key_expired(say, node):
    await say("SET", "held", "me", "PX", 100)
    await say("WATCH", "held")
    node.pass_time(100)
    assert (await say.pipeline(["MULTI"], ["EXEC"]))[-1] is NULL_ARRAY


async def test_exec_aborts_when_history_of_watched_key_was_evicted():
    say = Port(OneNode(Limits(previous_max=2))).connect()
    await say("WATCH", "free")
    for key in ("free", "a", "b"):
        await say("SET", key, 1)
        await say("DEL", key)
    assert (await say.pipeline(["MULTI"], ["EXEC"]))[-1] is NULL_ARRAY


@pytest.mark.parametrize(
    "refused",
    [
        ["APPEND", "n", 1],
        ["GET"],
        ["SELECT", 1],
        ["AUTH", "secret"],
        ["HELLO", 3],
        ["SET", "big", "v" * 300_000],
        ["SET", " spaced", 1],
        ["EVAL", "redis.call('sadd', 's', 1)", 0],
    ],
)
async def test_exec_aborts_when_a_queued_command_was_rejected(say, refused):
    *_, reply = await say.pipeline(["MULTI"], ["SETNX", "k", 1], refused, ["EXEC"])
    assert said(reply).startswith("EXECABORT")
    assert await say("EXISTS", "k") == 0


async def test_script_that_conflicts_on_every_retry_fails_with_tryagain_and_writes_nothing(
    say, node, monkeypatch
):
    submit_all = node.submit_all

    def submit_after_a_rival(submissions, tenant):
        node.before_write = [set_elsewhere("held", "me")]
        submit_all(submissions, tenant)

    await say("SET", "held", "me")
    monkeypatch.setattr(node, "submit_all", submit_after_a_rival)
    assert said(await say(*take_if("redis.call('get', 'held')"))).startswith("TRYAGAIN")
    assert await say("EXISTS", "mine") == 0
