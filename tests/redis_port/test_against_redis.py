"""A real Redis answers the same: commands about locks and scripts, drawn at random, given to both."""

from __future__ import annotations

import asyncio
import random
from typing import TYPE_CHECKING, Any

import pytest
import redis

from holdfast_coordinator.redis.protocol import ErrorReply, NullArray, Reply, StatusReply

from .test_scripts import EXTEND, RELEASE, TAKE_ALL

if TYPE_CHECKING:
    from collections.abc import Iterator

    from .conftest import Speaker

SCRIPTS = [
    "return {1, 2.9, 'x', true, false, {3, {4}}}",
    "return {10 % 3, -7 % 3, 7 % -3, 2 ^ 10, 7 / 2 * 2}",
    "return {1 < 2 and 'a' or 'b', nil == false, 'a' < 'b', not 0}",
    "return tostring(0.1) .. tostring(1e15) .. tostring(1e14) .. tostring(-0.5) .. 2^53 .. 1/3",
    "return {tonumber('0x1F'), tonumber(' 12 '), tonumber('z', 36), tonumber('1e2')}",
    "local s = 'holdfast' return {s:sub(3), s:sub(-4, -2), s:sub(0, 2), s:sub(9), s:sub(2, 99), #s}",
    "local t = {5, 6, 7} table.insert(t, 8) table.insert(t, 1, 4) return {#t, t[1], t[5], table.concat(t, ',')}",
    "local a, b, c = (function() return 1, 2, 3 end)() return {a, b, c}",
    "local t = {(function() return 1, 2, 3 end)(), (function() return 1, 2 end)()} return t",
    "local r = {} for i = 1, 3 do local x = i r[i] = function() x = x + 1 return x end end return {r[1](), r[1](), r[2]()}",
    "return 2 .. 3 == '23' and 1 or 0",
    "return -3 ^ 2 .. 'x' .. 2 ^ 3 ^ 0",
    "return math.floor(-2.5) + math.ceil(2.1) * math.abs(-3) - math.min(4, 2)",
    "local ok = redis.call('set', KEYS[1], 'v') return ok",
    "return redis.call('set', KEYS[1], ARGV[1], 'NX') or 'no'",
    "return {redis.call('get', KEYS[1]), redis.call('exists', KEYS[1])}",
    "return redis.call('get', KEYS[1]) == false",
    "return redis.status_reply('GOOD')",
    "return {ok = 'GOOD'}",
    "for i, k in ipairs(KEYS) do if i == 2 then return k end end",
    "local n = 3 while n > 0 do n = n - 1 if n == 1 then break end end return n",
    "if ARGV[1] == 'x' then return 1 elseif ARGV[1] then return 2 else return 3 end",
]


@pytest.fixture
def server(redis_url: str) -> Iterator[redis.Redis]:
    with redis.Redis.from_url(redis_url) as client:
        # Replies as they come, without the conversions of each command.
        client.response_callbacks.clear()
        yield client


def asked(server: redis.Redis, words: tuple[Any, ...]) -> Any:
    try:
        return server.execute_command(*words)
    except redis.ResponseError:
        return "an error"


def as_told(reply: Reply) -> Any:
    """As redis-py gives it."""
    if isinstance(reply, StatusReply):
        return reply.text.encode()
    if isinstance(reply, ErrorReply):
        return "an error"
    if isinstance(reply, NullArray):
        return None
    return [as_told(each) for each in reply] if isinstance(reply, list) else reply


@pytest.mark.parametrize("script", SCRIPTS)
async def test_a_script_answers_the_same(say: Speaker, server: redis.Redis, script: str) -> None:
    words = ("EVAL", script, 2, "a", "b", "x", "y")
    assert as_told(await say(*words)) == asked(server, words)


@pytest.mark.parametrize("seed", range(60))
async def test_any_commands_answer_the_same(say: Speaker, server: redis.Redis, seed: int) -> None:
    """Time does not pass in the lock table, so times may differ by what has passed in Redis."""
    now = asyncio.get_running_loop().time
    began = now()
    chance = random.Random(seed)  # noqa: S311
    for _ in range(40):
        key, value = chance.choice("abc"), chance.choice(("me", "you"))
        time_ms = chance.choice((60_000, 90_000))
        words: tuple[Any, ...] = chance.choice(
            (
                ("SET", key, value, "NX", "PX", time_ms),
                ("SET", key, value, "NX"),
                ("SET", key, value, "XX", "EX", time_ms // 1000),
                ("SET", key, value, "XX", "KEEPTTL"),
                ("SET", key, value, "GET", "PX", time_ms),
                ("SETNX", key, value),
                ("GET", key),
                ("GETRANGE", key, chance.randint(-3, 3), chance.randint(-3, 3)),
                ("EXISTS", key, "a"),
                ("MGET", key, "a"),
                ("PTTL", key),
                ("TTL", key),
                ("PEXPIRE", key, time_ms),
                ("EXPIRE", key, chance.choice((-1, 0, 60))),
                ("PERSIST", key),
                ("DEL", key),
                ("UNLINK", key, key),
                ("EVAL", RELEASE, 1, key, value),
                ("EVAL", EXTEND, 1, key, value, 1_000),
                ("EVAL", TAKE_ALL, 2, key, "d", value, time_ms),
                ("SET", key, value, "NX", "XX"),
                ("PEXPIRE", key, "soon"),
            )
        )
        reply = await say(*words)
        ours, theirs = as_told(reply), asked(server, words)
        if "TTL" in words[0] and theirs > 0:
            unit = 1_000 if words[0] == "PTTL" else 1
            assert 0 <= ours - theirs + unit <= (now() - began + 2) * unit, (words, ours, theirs)
        elif ours == "an error" and theirs != "an error":
            # Two keys that were taken together are changed together, and two locks in two requests.
            assert isinstance(reply, ErrorReply)
            assert "together" in reply.text or "one request changes one lock" in reply.text
            server.delete("a", "b", "c", "d")
            for each in "abc":
                await say("EVAL", "redis.call('del', KEYS[1], KEYS[2])", 2, each, "d")
                await say("DEL", each)
            await say("DEL", "d")
            assert await say("EXISTS", "a", "b", "c", "d") == 0
        else:
            assert ours == theirs, words
