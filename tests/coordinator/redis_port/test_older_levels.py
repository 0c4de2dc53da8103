"""Tests of the Redis port below format level 6.

The port serves only the commands of that level, and its locks survive when the level is raised.
"""

from __future__ import annotations

import pytest

from holdfast.table.limits.definitions import Limits, Quota
from holdfast.table.machine import Machine
from holdfast.table.operations import Barrier
from holdfast_coordinator.redis.protocol import OK
from holdfast_coordinator.redis.server import renew_locks_without_ttl

from .commands.test_scripts import EXTEND, RELEASE, TAKE_ALL
from .conftest import OneNode, said

HOUR_MS = 3_600_000


@pytest.fixture(params=[3, 5])
def node(request):
    return OneNode(Limits(quotas=(Quota("a", holds=5),)), level=request.param)


def raise_level(node):
    node.level = 6
    node.apply(Barrier())


async def test_locks_can_be_acquired_extended_and_released_below_cluster_format_version_6(say):
    digest = await say("SCRIPT", "LOAD", RELEASE)
    replies = await say.pipeline(
        ["SET", "k", "me", "NX", "PX", 5_000],
        ["SET", "k", "you", "NX"],
        ["EVAL", EXTEND, 1, "k", "me", 1_000],
        ["SET", "k", "you", "XX", "KEEPTTL"],
        ["PTTL", "k"],
        ["EVALSHA", digest, 1, "k", "you"],
        ["EVAL", TAKE_ALL, 2, "a", "b", "me", 5_000],
        ["DEL", "a", "b"],
    )
    assert replies == [OK, None, 1, OK, 6_000, 1, 2, 2]


@pytest.mark.parametrize(
    "words",
    [
        ["EVAL", "if redis.call('exists', 'other') == 0 then redis.call('set', 'k', 1) end", 0],
        ["MSET", "k", 1, "other", 2],
        ["SET", "k", "v" * 300],
        ["SET", "k", 1, "PX", 48 * HOUR_MS],
        ["KEYS", "*"],
    ],
)
async def test_commands_needing_cluster_format_version_6_are_refused_until_the_upgrade(
    say, node, words
):
    assert "unavailable until every node" in said(await say(*words))
    assert await say("EXISTS", "k") == 0
    raise_level(node)
    assert await say(*words) in (None, OK, [])


async def test_lock_without_ttl_is_kept_alive_by_renewal_below_cluster_format_version_6(say, node):
    await say("SET", "k", "me", "NX")
    await say("SET", "timed", "me", "PX", 24 * HOUR_MS)
    for _ in range(30):
        node.skip_time(HOUR_MS)
        await renew_locks_without_ttl(node)
    assert (await say("TTL", "k"), await say("EXISTS", "timed")) == (-1, 0)


async def test_cluster_format_upgrade_preserves_values_ttls_and_fencing_tokens_of_held_locks(
    say, node
):
    await say("SET", "binary", b"\xff\x00", "PX", 5_000)
    await say("SET", "endless", "v" * 200)
    await say("EVAL", TAKE_ALL, 2, "a", "b", "me", 9_000)
    await say("HINCRBY", "reentrant", "c:1", 1)
    keys = ("binary", "endless", "a", "b", "reentrant")
    reads = [[name, key] for key in keys for name in ("GET", "PTTL", "FENCE")]
    before, revision = await say.pipeline(*reads), node.machine.event_log.last_revision
    raise_level(node)
    assert await say.pipeline(*reads) == before
    assert (node.machine.counts().sessions, node.machine.event_log.last_revision) == (0, revision)
    restored = Machine.restore(node.machine.snapshot(), node.machine.state.limits)
    assert restored.snapshot() == node.machine.snapshot()
    assert await say.pipeline(["HINCRBY", "reentrant", "c:1", 1], ["FENCE", "reentrant"]) == [
        2,
        before[-1],
    ]
    assert (await say("DEL", "a"), await say("GET", "b")) == (1, b"me")
    node.skip_time(100 * HOUR_MS)
    assert sorted(await say("KEYS", "*")) == [b"endless", b"reentrant"]


@pytest.mark.parametrize(
    ("words", "reply", "values"),
    [
        (["SET", "new", "me", "NX"], OK, [b"me", b"me"]),
        (["DEL", "k"], 1, [None, None]),
        (["PEXPIRE", "k", 9_000], 1, [b"me", None]),
        (["GETSET", "k", "you"], b"me", [b"you", None]),
    ],
)
async def test_request_running_during_a_cluster_format_upgrade_takes_effect_once(
    say, node, words, reply, values
):
    await say("SET", "k", "me", "PX", 5_000)
    node.level = 6
    assert await say(*words) == reply
    assert (await say("MGET", "k", "new"), node.machine.counts().sessions) == (values, 0)
