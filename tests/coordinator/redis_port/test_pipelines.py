"""Tests that pipelined Redis commands share commits, and that each still succeeds or fails independently."""

from __future__ import annotations

import asyncio

from holdfast.table.limits.definitions import Limits
from holdfast.table.outcomes import Refused
from holdfast_coordinator.config import TenantRateLimit
from holdfast_coordinator.node.types import Unknown
from holdfast_coordinator.redis.protocol import OK

from .conftest import OneNode, Port, encode_words, said, set_elsewhere


def take(count, value="me"):
    return [["SET", f"k{number}", value, "NX"] for number in range(count)]


async def test_pipelined_sets_are_submitted_as_one_operation_and_create_independent_locks(
    say, node
):
    assert await say.pipeline(*take(100)) == [OK] * 100
    assert len(node.submitted) == 1
    replies = await say.pipeline(
        ["DEL", "k0"], ["PEXPIRE", "k1", 50], ["FENCE", "k2"], ["FENCE", "k3"]
    )
    assert replies == [1, 1, 3, 4]
    node.pass_time(50)
    assert await say("EXISTS", "k0", "k1", "k2") == 1


async def test_pipelined_transactions_are_submitted_as_one_operation(say, node):
    replies = await say.pipeline(*[each for one in take(3) for each in (["MULTI"], one, ["EXEC"])])
    assert (replies[2::3], len(node.submitted)) == ([[OK]] * 3, 1)


async def test_pipeline_too_large_for_one_raft_entry_is_split_into_several(say, node):
    assert await say.pipeline(*take(128, b"v" * 4_096)) == [OK] * 128
    assert 2 < len(node.submitted) < 8


async def test_rejected_command_does_not_fail_the_other_commands_of_its_pipeline(say):
    refused = ["MSET", "x", 1, "y", "v" * 300_000]
    one, error, other = await say.pipeline(["SET", "a", 1], refused, ["SET", "b", 1])
    assert (one, other, await say("MGET", "a", "b", "x")) == (OK, OK, [b"1", b"1", None])
    assert "limited to 262144" in said(error)


async def test_fence_command_returns_the_token_of_a_lock_set_earlier_in_the_same_pipeline(say):
    assert await say.pipeline(["SET", "k", "me"], ["FENCE", "k", "me"], ["DEL", "k"]) == [OK, 1, 1]


async def test_lock_released_and_reacquired_in_one_pipeline_gets_a_new_fencing_token(say):
    await say("SET", "k", "me")
    await say.pipeline(["DEL", "k"], ["SET", "k", "me"])
    assert await say("FENCE", "k") == 2
    await say.pipeline(["SET", "k", "you"], ["SET", "k", "me"])
    assert await say("FENCE", "k") == 3


async def test_write_conflict_on_one_pipelined_command_does_not_affect_the_others(say, node):
    node.before_write = [set_elsewhere("k2", "you")]
    assert await say.pipeline(*take(4)) == [OK, OK, None, OK]


async def test_only_pipelined_commands_that_exceed_the_key_limit_are_refused():
    say = Port(OneNode(Limits(redis_keys_max=3))).connect()
    replies = await say.pipeline(*take(6), ["DEL", "k0"])
    assert replies[:3] + replies[6:] == [OK, OK, OK, 1]
    assert all("limit of 3 Redis keys" in said(each) for each in replies[3:6])


async def test_each_acquire_counts_once_against_a_rate_limit(node):
    say = Port(node, rates=[TenantRateLimit("k", None, 3)]).connect()
    node.before_write = [set_elsewhere("k0", "you")]
    *granted, refused = await say.pipeline(*take(4))
    assert granted == [None, OK, OK]
    assert "rate limit" in said(refused)


async def test_pipelined_writes_that_time_out_return_an_outcome_unknown_error(say, node):
    node.failure = Unknown("timed out")
    first, second, not_run = await say.pipeline(*take(2), ["FENCE", "k0"])
    assert said(first) == said(second)
    assert said(first).startswith("UNKNOWN the outcome is unknown")
    assert said(not_run).startswith("LOADING")


async def test_pipelined_commands_get_a_loading_error_when_there_is_no_leader(say, node):
    node.failure = Refused("no_leader", "no leader")
    assert all(said(each).startswith("LOADING") for each in await say.pipeline(*take(3)))


async def test_pipeline_execution_pauses_until_the_client_reads_its_replies(say, node):
    requests = [["SET", "a", 1], ["FENCE", "a"], ["SET", "b", 1]]
    client = say._client
    client._respond = lambda replies: (say.respond(replies), client.writable.clear())
    client.handle_requests([encode_words(each) for each in requests])
    for _ in range(5):
        await asyncio.sleep(0)
    assert len(node.submitted) == 1
    client.writable.set()
    assert [await say._answers.get() for _ in requests] == [OK, 1, OK]


async def test_pipeline_yields_to_the_event_loop_before_running_a_slow_script(say, node):
    """When a Redis client sends several commands at once, a node must let other work run before a slow Lua script.

    Otherwise a batch of slow scripts could block the node for several times the time limit of a single script.
    """
    requests = [["SET", "a", 1], ["EVAL", "while true do end", 0]]
    say._client.handle_requests([encode_words(each) for each in requests])
    assert node.submitted == []
    assert await say._answers.get() == OK
    assert "run longer than" in said(await say._answers.get())
