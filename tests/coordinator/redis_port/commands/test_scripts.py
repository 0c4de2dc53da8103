"""Tests that Lua scripts run with bounded resources and take effect atomically."""

from __future__ import annotations

import time

import pytest
from structlog.testing import capture_logs

from holdfast.table.operations import Acquire, LoadRedisScript
from holdfast.table.redis import redis_keys
from holdfast.table.redis.redis_rules import hash_script
from holdfast_coordinator.redis.protocol import OK, ErrorReply, Reply, StatusReply
from holdfast_coordinator.redis.view import FOREIGN_LOCK_VALUE

from ..conftest import OneNode, Port, Speaker, said, set_elsewhere

RELEASE = """
if redis.call("get", KEYS[1]) == ARGV[1] then
    return redis.call("del", KEYS[1])
else
    return 0
end
"""
EXTEND = """
local token = redis.call('get', KEYS[1])
if not token or token ~= ARGV[1] then return 0 end
local expiration = redis.call('pttl', KEYS[1])
if expiration < 0 then return 0 end
redis.call('pexpire', KEYS[1], expiration + ARGV[2])
return 1
"""
TAKE_ALL = """
for i, key in ipairs(KEYS) do
  if redis.call("exists", key) == 1 then return 0 end
end
for i, key in ipairs(KEYS) do
  redis.call("set", key, ARGV[1], "PX", ARGV[2])
end
return #KEYS
"""


@pytest.mark.parametrize(
    ("script", "answer"),
    [
        ("return 1 + 2 * 3 ^ 2 % 5", 4),
        ("return -2 ^ 2", -4),
        ("return 7 / 2", 3),
        ("return 'a' .. 1 .. 2.5", b"a12.5"),
        ("return not nil and 'x' or 'y'", b"x"),
        ("return 1 < 2 == true", 1),
        ("return {1, 'a', {2}, false, 5}", [1, b"a", [2], None, 5]),
        ("return {1, nil, 3}", [1]),
        ("return {ok = 'FINE'}", StatusReply("FINE")),
        ("return redis.error_reply('MINE is this')", ErrorReply("MINE is this")),
        ("return redis.status_reply([[YES]])", StatusReply("YES")),
        ("local t = {} t.a = 1; t['b'] = t.a + 1 return t.b", 2),
        ("local n = 0 for i = 10, 1, -3 do n = n + i end return n", 22),
        ("local n = 0 while true do n = n + 1 if n > 4 then break end end return n", 5),
        ("local n = 0 repeat local m = n n = n + 1 until m == 3 return n", 4),
        ("local function f(a, b) return b, a end local x, y = f(1, 2) return {x, y}", [2, 1]),
        (
            "local function f(n) if n == 0 then return 1 end return n * f(n - 1) end return f(5)",
            120,
        ),
        ("return {unpack({1, 2, 3})}", [1, 2, 3]),
        ("return string.sub('holdfast', 2, -3) .. ('X'):lower()", b"oldfax"),
        ("return tonumber('0x10') + tonumber('  5 ')", 21),
        ("return tostring(tonumber('1_0'))", b"nil"),
        ("return {pcall(function() error('no') end)}", [None, b"user_script:1: no"]),
        ("return type(redis.pcall('nonsense')['err'])", b"string"),
        ("return math.floor(-1.5) + math.max(1, 7, 3)", 5),
        ("local t = {3} table.insert(t, 1, 2) return table.concat(t, '-')", b"2-3"),
        ('-- a comment\n--[[ a long\none ]] return "a\\n\\065"', b"a\nA"),
        ("local k, n = nil, 0 for a, b in pairs({x = 1, y = 2}) do n = n + b end return n", 3),
        ("return {table.unpack({1, 2})}", [1, 2]),
        ("for i = 1, 300 do redis.call('exists', 'k') end return 1", 1),
        ("local s = 'x' for i = 1, 16 do s = s .. s end return #s:upper()", 65_536),
        ("return 1 == '1'", None),
        ("", None),
    ],
)
async def test_script_return_values_convert_to_redis_replies(
    say: Speaker, script: str, answer: Reply
) -> None:
    assert await say("EVAL", script, 0) == answer


LONG = "run longer than 30 ms"
LIMITS = [
    ("while true do end", LONG),
    ("while true do pcall(function() while true do end end) end", LONG),
    ("xpcall(function() while true do end end, function() while true do end end)", LONG),
    ("error(setmetatable({}, {__index = function() while true do end end}))", "unknown error"),
    ("local function f() return f() end return f()", LONG),
    ("local s = ('\\0'):rep(5e5) while s <= s do end", LONG),
    ("local s = ('x'):rep(3e5) while true do s:upper() end", LONG),
    ("local t = {} for i = 1, 1e4 do t[i] = -i end while true do table.sort(t) end", LONG),
    ("while true do string.find(('a'):rep(800), '.-b') end", LONG),
    ("while true do redis.call('get', 'k') end", "REFUSED the "),
    ("local s = 'x' while true do s = s .. s end", "too much memory"),
    (
        "pcall(function() local s = 'x' while true do s = s .. s .. s .. s end end)",
        "too much memory",
    ),
    ("return string.rep('x', 1e8)", "a string of more than"),
    ("return string.rep('', 2e9)", "a string of more than"),
    ("return ('a'):rep(800):find('.-.-.-b')", "could take too long"),
    ("return ('a'):rep(30):match(('a?'):rep(30) .. ('a'):rep(30))", "could take too long"),
    ("return ('a'):rep(800):gsub('[a]*a*%w*b', '')", "could take too long"),
    ("for _ in ('('):rep(1e5):gmatch('%b()') do end", "could take too long"),
    ("return ('a'):rep(4e5):find(('a'):rep(2e5) .. 'b', 1, true)", "could take too long"),
    ("table.insert({}, -2e9, 1)", "a range of more than"),
    ("return unpack({}, -2^31, 2^31 - 1)", "a range of more than"),
    ("local t = {} t[1] = t return t", "nested too deeply"),
    ("local t = {1} for i = 1, 30 do t = {t, t} end return t", "REFUSED the script"),
    ("return 1e300", "outside the 64-bit integer range"),
    ("return " + "(" * 500 + "1" + ")" * 500, "too many syntax levels"),
    ("-" * 20_000, "at most 16384 bytes"),
]
ISOLATION = [
    ("return os.time()", "does not support `os`"),
    ("return io", "nonexistent global variable 'io'"),
    ("return python", "nonexistent global variable 'python'"),
    ("return debug", "nonexistent global variable 'debug'"),
    ("return require", "nonexistent global variable 'require'"),
    ("return getfenv", "nonexistent global variable 'getfenv'"),
    ("return pcall(function() return loadstring end)", "does not support `loadstring`"),
    ("return ('').dump", "does not support `string.dump`"),
    ("\x1bLuaQ", "bytecode is not accepted"),
    ("x = 1", "readonly table"),
    ("redis = 1", "readonly table"),
    ("redis.call = nil", "readonly table"),
    ("rawset(string, 'len', 1)", "on a library"),
    ("getmetatable('').__index = {}", "on a library"),
    ("setmetatable(_G, nil)", "protected metatable"),
    ("return pairs(string)", "on a library"),
    ("math.randomseed(1)", "does not support"),
]
MISTAKES = [
    ("return 1 +", "user_script:1"),
    ("\n\nif x", "user_script:3"),
    ("return nil .. 'a'", "concatenate a nil value"),
    ("return {} < 1", "compare table with number"),
    ("return redis.call('hset', KEYS[1], 'a', 'b')", "serves locks"),
    ("return redis.call()", "at least one argument"),
    ("return redis.call(KEYS)", "strings or integers"),
    ("return {double = 1.5}", "does not support `double`"),
]


@pytest.mark.parametrize(
    ("script", "reason"), LIMITS + ISOLATION + MISTAKES, ids=lambda text: text[:50]
)
async def test_forbidden_or_runaway_script_is_refused_with_reason(
    say: Speaker, script: str, reason: str
) -> None:
    """A node must refuse a forbidden or endless Lua script without spending much CPU time on it.

    The limit of one second is generous so that the test passes on busy machines. `bench/redis_keys.py` measures the time.
    """
    began = time.thread_time()
    assert reason in said(await say("EVAL", script, 1, "k"))
    assert time.thread_time() - began < 1
    assert await say("EVAL", "return #('a'):rep(4e5)", 0) == 400_000


async def test_script_leaves_no_global_state(say: Speaker) -> None:
    await say("EVAL", "table.insert(math, 'left') table.insert(_G, 'left') KEYS.left = 1", 0)
    assert await say("EVAL", "return {math[1] or 0, table.maxn(_G), KEYS.left or 0}", 0) == [0] * 3


async def test_the_scripts_of_a_transaction_share_one_time_limit(say: Speaker) -> None:
    script = ("EVAL", "for i = 1, 20000 do end", 0)
    assert await say(*script) is None
    *_, reply = await say.pipeline(["MULTI"], *[script] * 1_000, ["EXEC"])
    assert LONG in said(reply)


@pytest.mark.parametrize(
    "rest",
    [
        "redis.pcall('append', 'n', 1)",
        "pcall(redis.call, 'set', 'n', ('v'):rep(300000))",
        "pcall(function() return bit end)",
        "while true do end",
    ],
)
async def test_script_aborted_by_the_server_returns_an_error_and_its_writes_are_discarded(
    say: Speaker, rest: str
) -> None:
    assert said(await say("EVAL", f"redis.call('set', 'k', 'me') {rest} return 1", 0))
    assert await say("EXISTS", "k") == 0


async def test_an_internal_error_never_reaches_the_script(say: Speaker, monkeypatch) -> None:
    monkeypatch.setattr("holdfast_coordinator.redis.scripts.execute_command", lambda *_: 1 / 0)
    with capture_logs() as logs:
        assert "internal error" in said(await say("EVAL", "return {pcall(redis.call, 'ping')}", 0))
    assert [line["error"] for line in logs] == ["ZeroDivisionError"]


async def test_script_rerun_after_a_write_conflict_logs_its_message_only_once(
    say: Speaker, node: OneNode
) -> None:
    node.before = [set_elsewhere("k", "you")]
    script = "redis.log(redis.LOG_WARNING, 'taking', 1) return redis.call('setnx', 'k', 'me')"
    with capture_logs() as logs:
        assert await say("EVAL", script, 0) == 0
    assert logs == [{"event": "redis_script_log", "text": "taking 1", "log_level": "warning"}]


async def test_the_release_script_deletes_no_lock_of_another_holder(
    say: Speaker, node: OneNode
) -> None:
    await say("SET", "mine", "me")
    node.apply(Acquire(("native",), "native", 5_000))
    for key in ("mine", "native", "free"):
        assert await say("EVAL", RELEASE, 1, key, "you") == 0
    refusal = await say("EVAL", RELEASE, 1, "native", FOREIGN_LOCK_VALUE)
    assert isinstance(refusal, ErrorReply)
    assert await say("EXISTS", "mine", "native") == 2


async def test_script_that_writes_is_submitted_as_a_single_operation(
    say: Speaker, node: OneNode
) -> None:
    await say("SET", "k", "me", "PX", 5_000)
    assert await say("EVAL", EXTEND, 1, "k", "me", 4_000) == 1
    assert await say("PTTL", "k") == 9_000
    assert await say("EVAL", RELEASE, 1, "k", "you") == 0
    assert await say("EVAL", RELEASE, 1, "k", "me") == 1
    assert len(node.submitted) == 3


async def test_two_concurrent_ttl_extensions_are_both_applied(say: Speaker, node: OneNode) -> None:
    await say("SET", "k", "me", "PX", 5_000)
    node.before_write = [set_elsewhere("k", "me", 9_000)]
    assert await say("EVAL", EXTEND, 1, "k", "me", 4_000) == 1
    assert await say("PTTL", "k") == 13_000


async def test_multi_key_lock_script_acquires_all_keys_or_none(say: Speaker, node: OneNode) -> None:
    await say("SET", "b", "you", "PX", 5_000)
    assert await say("EVAL", TAKE_ALL, 2, "a", "b", "me", 5_000) == 0
    assert await say("EXISTS", "a") == 0
    node.before = [set_elsewhere("c", "you")]
    assert await say("EVAL", TAKE_ALL, 2, "a", "c", "me", 5_000) == 0
    assert await say("EXISTS", "a") == 0
    assert await say("EVAL", TAKE_ALL, 2, "a", "d", "me", 5_000) == 2
    assert (await say("DEL", "a"), await say("GET", "d")) == (1, b"me")


async def test_script_loaded_on_one_node_runs_by_evalsha_on_another_until_script_flush(
    say: Speaker, node: OneNode
) -> None:
    other = Port(node).connect()
    digest = await say("SCRIPT", "LOAD", "return 7")
    for number in range(300):
        await other("EVAL", f"return -{number}", 0)
    assert await other("EVALSHA", digest, 0) == 7
    assert await say("SCRIPT", "FLUSH") == OK
    assert said(await other("EVALSHA", digest, 0)).startswith("NOSCRIPT")


async def test_lagging_node_catches_up_and_finds_the_script_for_evalsha(
    say: Speaker, node: OneNode
) -> None:
    node.before = [LoadRedisScript(b"return 7")]
    replies = await say.pipeline(["SET", "k", "me"], ["EVALSHA", hash_script(b"return 7"), 0])
    assert replies == [OK, 7]


async def test_oldest_loaded_script_is_evicted_at_capacity(
    say: Speaker, node: OneNode, monkeypatch
) -> None:
    monkeypatch.setattr(redis_keys, "SCRIPTS_MAX", 2)
    digests = [await say("SCRIPT", "LOAD", f"return {number}") for number in range(3)]
    assert await Port(node).connect()("SCRIPT", "EXISTS", *digests) == [0, 1, 1]


async def test_loaded_script_is_found_by_its_sha1_until_script_flush(say: Speaker) -> None:
    digest = await say("SCRIPT", "LOAD", RELEASE)
    assert isinstance(digest, bytes)
    assert await say("SCRIPT", "EXISTS", digest.upper(), "0" * 40) == [1, 0]
    assert await say("EVALSHA", digest, 1, "k", "me") == 0
    assert await say("SCRIPT", "FLUSH") == StatusReply("OK")
    reply = await say("EVALSHA", digest, 1, "k", "me")
    assert isinstance(reply, ErrorReply)
    assert reply.text.startswith("NOSCRIPT")
