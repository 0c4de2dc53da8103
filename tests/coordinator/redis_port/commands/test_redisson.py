"""Tests of Redisson's locks: resent unlocks, derived names with and without braces, and signals that reach no waiter."""

from __future__ import annotations

import hashlib

import pytest

from holdfast.table.operations import ChangeMove
from holdfast.table.portable import MoveState
from holdfast_coordinator.access import (
    AccessSettings,
    IdentitySettings,
    PermissionSettings,
    parse_access,
)
from holdfast_coordinator.config.types import TenantRateLimit
from holdfast_coordinator.redis.protocol import OK

from ..conftest import OneNode, Port, said
from ..dialects import REDISSON_RELEASE, REDISSON_TAKE

REDISSON_NAMES = ["pay/1", "{pay/1}", "{pay}/1", "pay/{1}", "pay}1", "{pay", "{pay}{1}"]
REDISSON_NAMES.append(pytest.param("pay/" + "é" * 254, id="longest"))


def derive_name(prefix, name):
    return f"{prefix}:{name}" if "{" in name else f"{prefix}:{{{name}}}"


def build_lock(name, owner="me"):
    return ["EVAL", REDISSON_TAKE, 1, name, 60_000, owner]


def build_unlock(name, request):
    latch = f"{derive_name('redisson_unlock_latch', name)}:{request}"
    keys = [name, derive_name("redisson_lock__channel", name), latch]
    return ["EVAL", REDISSON_RELEASE, 3, *keys, 0, 60_000, "me", "PUBLISH", 60_000]


async def log_in(connect, prefix):
    """Return a connection that may acquire only keys that start with `prefix`."""
    digest, may = hashlib.sha256(b"shop").hexdigest(), [PermissionSettings(["acquire"], [prefix])]
    settings = AccessSettings([IdentitySettings("shop", [digest], [], may)])
    say = connect(parse_access(settings, by_certificate=False))
    assert await say("AUTH", "shop") == OK
    return say


@pytest.mark.parametrize("name", REDISSON_NAMES)
async def test_resent_unlock_keeps_outer_hold_with_only_the_right_for_the_lock(connect, name):
    say = await log_in(connect, name[:4])
    assert await say.pipeline(build_lock(name), build_lock(name)) == [b"taken"] * 2
    assert [await say(*build_unlock(name, "inner")) for _ in range(2)] == [0, 0]
    assert await say(*build_lock(name, "you")) == 0
    assert [await say(*build_unlock(name, "outer")) for _ in range(2)] == [1, 1]
    assert await say(*build_lock(name, "you")) == b"taken"
    assert said(await say("DEL", "redisson_unlock_latch:{other}:1")).startswith("NOPERM")


@pytest.mark.parametrize("name", REDISSON_NAMES)
async def test_subscriber_is_woken_by_the_release_of_its_lock(connect, name):
    say, channel = await log_in(connect, name[:4]), derive_name("redisson_lock__channel", name)
    await say(*build_lock(name))
    assert len((await say("SUBSCRIBE", channel, channel)).replies) == 2
    await wait_for_check(connect())
    assert say.sent.empty()
    await say(*build_unlock(name, "1"))
    assert (await say.sent.get()).items == [b"message", channel.encode(), b"0"]
    await say("UNSUBSCRIBE")


@pytest.mark.parametrize("name", REDISSON_NAMES)
async def test_fenced_lock_gets_rising_tokens_with_only_the_right_for_the_lock(connect, name):
    say, counter = await log_in(connect, name[:4]), derive_name("redisson_lock_token", name)
    script = "redis.call('hincrby', KEYS[1], 'me', 1) return redis.call('incr', KEYS[2])"
    for token in (1, 2):
        assert await say("EVAL", script, 2, name, counter) == token
        assert await say(*build_unlock(name, token)) == 1
    assert await say("GET", counter) == b"2"
    assert said(await say("INCR", "redisson_lock_token:{other}")).startswith("NOPERM")


async def wait_for_check(say):
    """Wait until the port has checked the locks of all its waiters."""
    assert await say("BLPOP", "lock-signal:free", 0) == [b"lock-signal:free", b"1"]


@pytest.mark.parametrize("released", ["k", "{k}"])
async def test_channel_of_two_held_locks_announces_the_release_of_either(say, released):
    await say.pipeline(build_lock("k"), build_lock("{k}"))
    await say("SUBSCRIBE", "redisson_lock__channel:{k}")
    await wait_for_check(say)
    assert say.sent.empty()
    assert await say(*build_unlock(released, "1")) == 1
    assert (await say.sent.get()).items[0] == b"message"
    await say("UNSUBSCRIBE")


@pytest.mark.parametrize(
    ("name", "signal"),
    [
        ("k", ["PUBLISH", "redisson_lock__channel:{k}", 0]),
        ("{k}", ["PUBLISH", "redisson_lock__channel:{k}", 0]),
        ("lock:k", ["LPUSH", "lock-signal:k", 1]),
    ],
)
async def test_signal_is_refused_while_its_lock_stays_held(say, name, signal):
    await say("SET", name, "me")
    refused, _, accepted = await say.pipeline(signal, ["DEL", name], signal)
    assert "only when their lock is free" in said(refused)
    assert accepted == (signal[0] == "LPUSH")


async def test_signal_with_a_value_that_blpop_would_not_return_is_refused(say):
    assert "not lists" in said(await say("LPUSH", "lock-signal:k", "job"))


async def test_unlock_is_not_charged_to_the_rate_limit():
    port = Port(OneNode(), rates=[TenantRateLimit(None, "shop", 1)])
    say = port.connect()
    await say("CLIENT", "SETNAME", "shop")
    assert await say(*build_lock("k")) == b"taken"
    assert await say(*build_unlock("k", "1")) == 1
    assert "per second" in said(await say(*build_lock("k")))
    port.stop()


async def test_sealed_cluster_serves_the_unlocks_of_a_pipeline_and_refuses_its_locks(connect, node):
    say = connect()
    assert await say.pipeline(build_lock("a"), build_lock("b")) == [b"taken"] * 2
    node.apply(ChangeMove(None, MoveState("m1", "left", "there", "olga")))

    unlock, lock, extend = await say.pipeline(
        build_unlock("a", "1"), build_lock("a"), ["PEXPIRE", "b", 90_000]
    )

    assert (unlock, extend, await say("EXISTS", "a")) == (1, 1, 0)
    assert said(lock).startswith("REFUSED this store is sealed")
