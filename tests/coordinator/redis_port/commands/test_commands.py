"""Tests of locks as Redis clients see them, on the same lock table that all other clients use."""

from __future__ import annotations

import asyncio
import hashlib
from typing import TYPE_CHECKING

import pytest

from holdfast.table.operations import Acquire, ForceRelease, OpenSession, Release
from holdfast.table.outcomes import Granted
from holdfast_coordinator.access import (
    AccessSettings,
    IdentitySettings,
    PermissionSettings,
    parse_access,
)
from holdfast_coordinator.redis.protocol import NULL_ARRAY, StatusReply, encode_reply

from ..conftest import UNIX_MS, said, set_elsewhere
from .test_scripts import RELEASE

if TYPE_CHECKING:
    from collections.abc import Callable
    from typing import Any

    from holdfast_coordinator.redis.protocol import Reply

    from ..conftest import OneNode, Speaker, set_elsewhere

OK = StatusReply("OK")
DAY_MS = 24 * 3600 * 1000


async def test_set_nx_excludes_others_until_del(say: Speaker, node: OneNode) -> None:
    assert await say("SET", "k", "me", "NX", "PX", 10_000) == OK
    assert await say("SET", "k", "you", "NX", "PX", 10_000) is None
    assert await say("SET", "k", "me", "NX", "PX", 10_000) is None
    assert (await say("GET", "k"), await say("EXISTS", "k", "other")) == (b"me", 1)
    node.pass_time(2_000)
    assert (await say("PTTL", "k"), await say("TTL", "k")) == (8_000, 8)
    assert await say("DELEX", "k", "IFEQ", "you") == 0
    assert await say("DELIFEQ", "k", "me") == 1
    assert (await say("GET", "k"), await say("PTTL", "k"), await say("DEL", "k")) == (None, -2, 0)


async def test_lock_expires_after_its_ttl(say: Speaker, node: OneNode) -> None:
    await say("SET", "k", "me", "EX", 5)
    assert await say("PEXPIRE", "k", 8_000) == 1
    node.pass_time(7_500)
    assert await say("GET", "k") == b"me"
    assert await say("EXPIRE", "k", 1) == 1
    node.pass_time(1_000)
    assert await say("GET", "k") is None
    assert await say("PEXPIRE", "k", 8_000) == 0


async def test_lock_without_ttl_never_expires(say: Speaker, node: OneNode) -> None:
    await say("SET", "k", "me", "NX")
    await say("SET", "timed", "me", "PX", DAY_MS)
    node.skip_time(30 * DAY_MS)
    assert (await say("TTL", "k"), await say("GET", "k")) == (-1, b"me")
    assert await say("GET", "timed") is None
    assert await say("EXPIRE", "k", 10) == 1
    assert await say("TTL", "k") == 10
    assert (await say("PERSIST", "k"), await say("TTL", "k")) == (1, -1)
    assert await say("PERSIST", "k") == 0


@pytest.mark.parametrize("ttl_ms", [1, 100, 999, DAY_MS, 30 * DAY_MS, 400 * DAY_MS])
@pytest.mark.parametrize("option", ["PX", "PXAT"])
async def test_a_ttl_is_honoured_to_the_millisecond(
    say: Speaker, node: OneNode, option: str, ttl_ms: int
) -> None:
    assert await say("SET", "k", "me", option, ttl_ms + UNIX_MS * (option == "PXAT")) == OK
    assert await say("PTTL", "k") == ttl_ms
    node.skip_time(ttl_ms - 1)
    assert await say("PTTL", "k") == 1
    node.pass_time(1)
    assert await say("EXISTS", "k") == 0


async def test_redisson_owner_keeps_the_same_fencing_token_across_reentries(say: Speaker) -> None:
    fences = []
    for by in (1, 1, -1):
        await say(
            "EVAL",
            "redis.call('hincrby', 'k', 'c:1', ARGV[1]) redis.call('pexpire', 'k', 9000)",
            0,
            by,
        )
        fences.append(await say("FENCE", "k", "c:1"))
    assert fences == [1, 1, 1]
    assert await say("FENCE", "k", "c:2") is None
    await say("EVAL", "redis.call('del', 'k') redis.call('hincrby', 'k', 'c:1', 1)", 0)
    assert await say("FENCE", "k", "c:1") == 2


async def test_set_xx_takes_over_lock_of_another_client(say: Speaker, node: OneNode) -> None:
    await say("SET", "k", "me", "PX", 5_000)
    assert await say("FENCE", "k", "me") == 1
    assert await say("SET", "k", "you", "XX", "PX", 9_000) == OK
    assert (await say("GET", "k"), await say("PTTL", "k")) == (b"you", 9_000)
    assert (await say("FENCE", "k", "me"), await say("FENCE", "k", "you")) == (None, 2)
    assert await say("SET", "k", "me", "IFEQ", "nobody") is None
    assert await say("SET", "k", "you", "IFEQ", "you", "PX", 7_000) == OK
    assert (await say("FENCE", "k"), await say("PTTL", "k")) == (2, 7_000)
    assert await say("SET", "free", "me", "XX") is None


async def test_holdfast_clients_and_redis_clients_exclude_each_other(
    say: Speaker, node: OneNode
) -> None:
    node.apply(OpenSession("holdfast-client", 60_000))
    granted = node.apply(Acquire(("k",), "holdfast-client"))
    assert isinstance(granted, Granted)
    assert await say("SET", "k", "me", "NX", "PX", 5_000) is None
    assert await say("GET", "k") == b"(held by a Holdfast client)"
    for words in (("SET", "k", "me"), ("DEL", "k"), ("PEXPIRE", "k", 5), ("PERSIST", "k")):
        assert "not taken through the Redis port" in said(await say(*words))
    node.apply(Release("holdfast-client", granted.token))
    assert await say("SET", "k", "me", "NX", "PX", 5_000) == OK
    (holder,) = node.machine.lock("k").holders
    assert (holder.context, holder.owner) == ("me", "Redis client at 127.0.0.1")
    assert not isinstance(node.apply(Acquire(("k",), "holdfast-client")), Granted)


async def test_conditional_write_fails_if_holder_changed_after_read(
    say: Speaker, node: OneNode
) -> None:
    await say("SET", "k", "me", "PX", 5_000)
    another = set_elsewhere("k", "you", 5_000)
    node.before = [ForceRelease("k", None, "test", "test"), another]
    assert await say("DELEX", "k", "IFEQ", "me") == 0
    assert await say("GET", "k") == b"you"
    node.before = [set_elsewhere("k", None)]
    assert await say("SET", "k", "me", "NX", "PX", 5_000) == OK


async def test_only_one_of_two_concurrent_releases_succeeds(say: Speaker, node: OneNode) -> None:
    await say("SET", "k", "me", "PX", 5_000)
    node.before = [set_elsewhere("k", None)]
    assert await say("DELEX", "k", "IFEQ", "me") == 0


@pytest.mark.parametrize(
    "value",
    [
        b"",
        b"\x00\xff" * 10,
        b"base64:AAAA",
        b"base64:",
        "Zoë".encode(),
        b"a b",
        b"a\nb",
        b"v" * 129,  # as of ShedLock on a host with a name of 61 letters
        "ë".encode() * 128,
        b"v" + "ë".encode() * 128,
        bytes(range(256)) * 16,
        pytest.param(bytes(range(256)) * 1_024, id="largest"),
    ],
)
async def test_any_value_of_up_to_256_kib_round_trips(say: Speaker, value: bytes) -> None:
    assert await say("SET", "k", value) == OK
    assert await say("GET", "k") == value
    assert await say("SET", "k", "me", "IFEQ", value) == OK
    assert await say("SET", "k", value, "XX") == OK
    assert await say("EVAL", RELEASE, 1, "k", value) == 1


@pytest.mark.parametrize(
    ("words", "reason"),
    [
        (("SET", "k", "v" * 262_145), "limited to 262144"),
        (("SET", "lock-signal:k", "v"), "reserved for the signals"),
        (("SET", "k", "v", "PX", 0), "invalid expire time"),
        (("SET", "k", "v", "PX", "1e3"), "not an integer"),
        (("SET", "k", "v", "PX", 2**60), "exceeds the maximum"),
        (("SET", "k", "v", "NX", "XX"), "syntax error"),
        (("SET", "k", "v", "IFDEQ", "5"), "IFDEQ is not supported"),
        (("SET", "", "v"), "empty"),
        (("SET", " k", "v"), "space"),
        (("SET", b"\xff", "v"), "UTF-8"),
        (("SET", "k"), "wrong number of arguments"),
        (("LPUSH", "k", "v"), "serves locks"),
        (("PUBLISH", "news", "v"), "not messages"),
        (("CLIENT", "LIST"), "not supported"),
        (("FLUSHDB",), "serves locks"),
        (("CLUSTER", "SLOTS"), "without Redis Cluster or Sentinel mode"),
        (("EVAL", "for i = 1, 60 do redis.call('set', i, ('v'):rep(4096)) end", 0), "split it"),
        (
            ("EVAL", "redis.call('set', 'k', 1) return redis.call('fence', 'k')", 0),
            "send FENCE after",
        ),
        (("EVALSHA", "0" * 40, 0), "NOSCRIPT"),
    ],
)
async def test_rejected_command_returns_an_error_that_states_the_reason(
    say: Speaker, words: tuple[str, ...], reason: str
) -> None:
    assert reason in said(await say(*words))
    assert await say("PING") == StatusReply("PONG")


async def test_transaction_is_atomic(say: Speaker, connect: Callable[..., Speaker]) -> None:
    await say("SET", "k", "me", "PX", 5_000)
    other = connect()

    async def release_if_mine(between: tuple[Any, ...] = ()) -> Reply:
        await say("WATCH", "k")
        assert await say("GET", "k") == b"me"
        if between:
            await other(*between)
        assert await say("MULTI") == OK
        assert await say("DEL", "k") == StatusReply("QUEUED")
        return await say("EXEC")

    assert await release_if_mine(("SET", "k", "you")) == NULL_ARRAY
    assert await say("GET", "k") == b"you"
    await say("SET", "k", "me")
    assert await release_if_mine() == [1]
    await say("MULTI")
    assert "serves locks" in said(await say("HSET", "a", "b", "c"))
    assert "EXECABORT" in said(await say("EXEC"))


async def test_commands_require_authentication_and_rights(connect: Callable[..., Speaker]) -> None:
    may = [PermissionSettings(["acquire"], ["mine/"]), PermissionSettings(["read"], ["seen/"])]

    token = "a token of the test"  # noqa: S105
    digest = hashlib.sha256(token.encode()).hexdigest()
    access = parse_access(
        AccessSettings([IdentitySettings("payments", [digest], [], may)]), by_certificate=False
    )
    say = connect(access)
    assert said(await say("GET", "mine/k")).startswith("NOAUTH")
    assert said(await say("AUTH", "wrong")).startswith("WRONGPASS")
    assert said(await say("AUTH", "other", token)).startswith("WRONGPASS")
    assert await say("AUTH", "payments", token) == OK
    assert await say("SET", "mine/k", "me", "NX") == OK
    assert await say("GET", "mine/k") == b"me"
    assert await say("GET", "seen/k") is None
    for words in (("SET", "seen/k", "me"), ("DEL", "seen/k"), ("GET", "hidden")):
        assert said(await say(*words)).startswith("NOPERM")
    assert isinstance(await connect(access)("HELLO", 3, "AUTH", "default", token), dict)


async def test_connection_handshake_commands_are_supported(say: Speaker) -> None:
    hello = await say("HELLO", 3, "SETNAME", "worker-7")
    assert isinstance(hello, dict)
    assert hello[b"proto"] == 3
    assert await say("CLIENT", "GETNAME") == b"worker-7"
    assert await say("CLIENT", "SETINFO", "LIB-NAME", "redis-py") == OK
    assert await say("SELECT", 3) == OK
    info = await say("INFO")
    assert isinstance(info, bytes)
    assert b"redis_version:8.4.0" in info
    assert (await say("ECHO", "x"), await say("WAIT", 1, 100)) == (b"x", 1)


async def test_blpop_waiter_is_woken_when_lock_is_freed(
    say: Speaker, connect: Callable[..., Speaker], node: OneNode
) -> None:
    """The python-redis-lock library waits for a lock with the Redis command BLPOP, which a node must support.

    A release must wake the first waiting client. If that client does not take the lock, the next one must be woken.
    """
    await say("SET", "lock:k", "me", "NX", "EX", 5)
    first = asyncio.create_task(connect()("BLPOP", "lock-signal:k", 0))
    second = asyncio.create_task(connect()("BLPOP", "lock-signal:k", 60))
    assert await say("BLPOP", "lock-signal:k", "0.01") == NULL_ARRAY
    assert not first.done()
    unlock = """
        redis.call("del", KEYS[2])
        redis.call("lpush", KEYS[2], 1)
        redis.call("pexpire", KEYS[2], 1000)
        return redis.call("del", KEYS[1])
    """
    assert await say("EVAL", unlock, 2, "lock:k", "lock-signal:k") == 1
    assert await first == [b"lock-signal:k", b"1"]
    assert not second.done()
    assert await second == [b"lock-signal:k", b"1"]
    for words in (("BLPOP", "queue", 1), ("LPUSH", "queue", 1)):
        assert "not lists" in said(await say(*words))


@pytest.mark.slow
async def test_blpop_waiter_is_woken_when_its_node_stops_following_the_log(
    say: Speaker, connect: Callable[..., Speaker], node: OneNode
) -> None:
    await say("SET", "lock:k", "me", "NX")
    waiting = asyncio.create_task(connect()("BLPOP", "lock-signal:k", 0))
    assert await say("BLPOP", "lock-signal:k", "0.05") == NULL_ARRAY
    assert not waiting.done()
    node.follows_log = False
    assert await waiting == [b"lock-signal:k", b"1"]


async def test_disconnect_ends_blpop_wait(say: Speaker) -> None:
    await say("SET", "lock:k", "me", "NX")
    waiting = asyncio.create_task(say("BLPOP", "lock-signal:k", 0))
    say.disconnected.set_result(None)
    assert await waiting == NULL_ARRAY


async def test_redisson_reentry_count_is_tracked(say: Speaker) -> None:
    assert await say("HINCRBY", "k", "thread 7", 1) == 1
    assert await say("PEXPIRE", "k", 5_000) == 1
    assert await say("HINCRBY", "k", "thread 7", 1) == 2
    assert (await say("PTTL", "k"), await say("HGET", "k", "thread 7")) == (5_000, b"2")
    assert (await say("HEXISTS", "k", "thread 7"), await say("HEXISTS", "k", "thread 8")) == (1, 0)
    assert "a hash has one field" in said(await say("HINCRBY", "k", "thread 8", 1))
    assert await say("SET", "k", "me", "NX") is None
    assert await say("SET", "text", "me") == OK
    assert said(await say("HEXISTS", "text", "me")).startswith("WRONGTYPE")
    latch = "redisson_unlock_latch:{k}:1"
    assert await say("SET", latch, 1, "PX", 5_000) == OK
    assert (await say("GET", latch), await say("DEL", latch)) == (b"1", 1)


async def test_subscriber_is_notified_when_lock_is_freed(say: Speaker) -> None:
    channel = b"redisson_lock__channel:{k}"
    await say("SET", "k", "me", "NX")
    assert encode_reply(await say("SUBSCRIBE", channel), 3) == (
        b">3\r\n$9\r\nsubscribe\r\n$26\r\n%b\r\n:1\r\n" % channel
    )
    assert await say("PING") == [b"pong", b""]
    assert say.sent.empty()
    await say("DEL", "k")
    assert (
        encode_reply(await say.sent.get(), 2)
        == b"*3\r\n$7\r\nmessage\r\n$26\r\n%b\r\n$1\r\n0\r\n" % channel
    )
    for _ in range(2):
        assert b"unsubscribe" in encode_reply(await say("UNSUBSCRIBE"), 2)
    assert await say("PING") == StatusReply("PONG")
    assert "not messages" in said(await say("SUBSCRIBE", "news"))


@pytest.mark.parametrize(
    ("words", "code"),
    [
        (("SET", "k ", "v"), "REFUSED"),
        (("SET", "k", "v", "PX", 2**60), "REFUSED"),
        (("SADD", "k", "v"), "REFUSED"),
        (("EVAL", "return pcall(redis.call, 'sadd', 'k', 'v')", 0), "REFUSED"),
        (("EVAL", "return bit.bor(1)", 0), "REFUSED"),
        (("BLPOP", "lock-signal:a", "lock-signal:b", 1), "REFUSED"),
        (("CLIENT", "LIST"), "REFUSED"),
        (("CLIENT", "SETNAME", "n" * 200), "REFUSED"),
        (("CONFIG", "SET", "save", ""), "REFUSED"),
        (("SET", "k", "v", "PX", 0), "ERR"),
        (("NOSUCH",), "ERR"),
        (("BLPOP", "lock-signal:a"), "ERR"),
        (("CLIENT", "NOSUCH"), "ERR"),
        (("CLUSTER", "SLOTS"), "ERR"),
    ],
)
async def test_only_errors_that_redis_reports_too_have_the_code_err(say, words, code):
    assert said(await say(*words)).split()[0] == code


async def test_counter_keeps_its_ttl_and_starts_again_after_it(say, node):
    assert await say.pipeline(["INCR", "n"], ["PTTL", "n"], ["PEXPIRE", "n", 1_000]) == [1, -1, 1]
    node.pass_time(400)
    assert await say.pipeline(["INCRBY", "n", -3], ["PTTL", "n"]) == [-2, 600]
    node.pass_time(600)
    assert await say.pipeline(["INCR", "n"], ["PTTL", "n"]) == [1, -1]


async def test_increment_that_loses_many_races_counts_from_the_last_winner(say, node, monkeypatch):
    submit_all, rivals = node.submit_all, [set_elsewhere("n", str(n)) for n in range(100, 0, -1)]

    def submit_after_a_rival(submissions, tenant):
        node.before_write = [rivals.pop()] if rivals else []
        submit_all(submissions, tenant)

    monkeypatch.setattr(node, "submit_all", submit_after_a_rival)
    assert await say("INCR", "n") == 101
