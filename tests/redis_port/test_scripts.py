"""Scripts are evaluated, with a bound on what they take, and take effect in one moment."""

from __future__ import annotations

from typing import TYPE_CHECKING

import pytest

from holdfast.table import Acquire, CloseSession, OpenSession, SetLease
from holdfast_coordinator.access import UNRESTRICTED_IDENTITY
from holdfast_coordinator.redis.protocol import ErrorReply, StatusReply
from holdfast_coordinator.redis.scripts import (
    RELEASE_SCRIPTS,
    ScriptCache,
    interpret_script,
    run_script,
)
from holdfast_coordinator.redis.view import FOREIGN_LOCK_VALUE, Caller, CommandError, KeyspaceView

if TYPE_CHECKING:
    from collections.abc import Callable

    from holdfast_coordinator.redis.protocol import Reply

    from .conftest import OneNode, Speaker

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
        ("return {pcall(function() error('no') end)}", [None, b"no"]),
        ("return type(redis.pcall('nonsense')['err'])", b"string"),
        ("return math.floor(-1.5) + math.max(1, 7, 3)", 5),
        ("local t = {3} table.insert(t, 1, 2) return table.concat(t, '-')", b"2-3"),
        ('-- a comment\n--[[ a long\none ]] return "a\\n\\065"', b"a\nA"),
        ("local k, n = nil, 0 for a, b in pairs({x = 1, y = 2}) do n = n + b end return n", 3),
        ("return 1 == '1'", None),
        ("", None),
    ],
)
async def test_what_a_script_answers(say: Speaker, script: str, answer: Reply) -> None:
    assert await say("EVAL", script, 0) == answer


@pytest.mark.parametrize(
    ("script", "reason"),
    [
        ("while true do end", "more than 20000 steps"),
        ("while true do pcall(function() while true do end end) end", "more than 20000 steps"),
        ("local s = 'x' while true do s = s .. s end", "a string of more than 65536 bytes"),
        ("local function f() return f() end return f()", "too deeply"),
        ("return " + "(" * 500 + "1" + ")" * 500, "nested too deeply"),
        ("return {{{{{{{{{{{1}}}}}}}}}}}", "too deeply"),
        ("return os.time()", "'os' is not defined"),
        ("return string.rep('x', 9)", "attempt to call a nil value"),
        ("x = 1", "global variable 'x'"),
        ("redis = 1", "global variable 'redis'"),
        ("return 1 +", "line 1"),
        ("\n\nif x", "line 3"),
        ("return nil .. 'a'", "concatenate a nil value"),
        ("return {} < 1", "compare table with number"),
        ("return 1e300", "outside the 64-bit integer range"),
        ("return redis.call('hset', KEYS[1], 'a', 'b')", "serves locks"),
        ("return redis.call()", "at least one argument"),
        ("return redis.call(KEYS)", "strings or integers"),
        ("-" * 20_000, "at most 16384 bytes"),
    ],
)
async def test_what_a_script_may_not(say: Speaker, script: str, reason: str) -> None:
    reply = await say("EVAL", script, 1, "k")
    assert isinstance(reply, ErrorReply)
    assert reason in reply.text
    assert await say("PING") == StatusReply("PONG")


@pytest.mark.parametrize("script", [*RELEASE_SCRIPTS, RELEASE.encode()])
async def test_the_usual_release_does_what_its_script_says(
    say: Speaker, node: OneNode, script: bytes
) -> None:
    """Whoever has the lock, and whatever is asked, it makes the same answer and the same operation."""
    await say("SET", "mine", "me", "PX", 5_000)
    await say("SET", "yours", "you", "PX", 5_000)
    await say("SET", "lock-signal:k", "me", "PX", 5_000)
    node.apply(OpenSession("holdfast-client", 60_000))
    node.apply(Acquire(("theirs",), "holdfast-client"))
    scripts = ScriptCache()
    kept = scripts.find(scripts.load(script))
    assert kept.is_release

    def done(run: Callable[[KeyspaceView], Reply]) -> object:
        view = KeyspaceView(node.machine, Caller(UNRESTRICTED_IDENTITY, "somebody"), lambda: "new")
        try:
            return run(view), view.build_operation(), view.has_read_lock_table
        except CommandError as error:
            return str(error)

    keys = [b"mine", b"yours", b"theirs", b"free", b"lock-signal:k", b"\xff", b""]
    for key in keys:
        for text in (b"me", b"you", FOREIGN_LOCK_VALUE, b""):
            assert done(lambda view: run_script(kept, view, [key], [text])) == done(  # noqa: B023
                lambda view: interpret_script(kept.script, view, [key], [text])  # noqa: B023
            ), (key, text)
    for given in (([], [b"me"]), ([b"mine"], [])):
        assert done(lambda view: run_script(kept, view, *given)) == done(  # noqa: B023
            lambda view: interpret_script(kept.script, view, *given)  # noqa: B023
        )


def test_another_script_is_evaluated() -> None:
    scripts = ScriptCache()
    for script in (EXTEND.encode(), RELEASE.replace("return 0", "return 1").encode()):
        assert not scripts.find(scripts.load(script)).is_release


async def test_a_script_is_one_operation(say: Speaker, node: OneNode) -> None:
    await say("SET", "k", "me", "PX", 5_000)
    assert await say("EVAL", EXTEND, 1, "k", "me", 4_000) == 1
    assert isinstance(node.submitted[-1], SetLease)
    assert await say("PTTL", "k") == 9_000
    assert await say("EVAL", RELEASE, 1, "k", "you") == 0
    assert await say("EVAL", RELEASE, 1, "k", "me") == 1
    assert isinstance(node.submitted[-1], CloseSession)
    assert len(node.submitted) == 3


async def test_two_extensions_at_once_both_count(say: Speaker, node: OneNode) -> None:
    await say("SET", "k", "me", "PX", 5_000)
    session = node.machine.lock("k").holders[0].session
    node.before = [SetLease(session, 1, 9_000)]
    assert await say("EVAL", EXTEND, 1, "k", "me", 4_000) == 1
    assert await say("PTTL", "k") == 13_000


async def test_several_keys_are_taken_together_or_not_at_all(say: Speaker, node: OneNode) -> None:
    await say("SET", "b", "you", "PX", 5_000)
    assert await say("EVAL", TAKE_ALL, 2, "a", "b", "me", 5_000) == 0
    assert await say("EXISTS", "a") == 0
    node.before = [Acquire(("c",), "redis:other", 5_000, context="you")]
    assert await say("EVAL", TAKE_ALL, 2, "a", "c", "me", 5_000) == 0
    assert await say("EXISTS", "a") == 0
    assert await say("EVAL", TAKE_ALL, 2, "a", "d", "me", 5_000) == 2
    reply = await say("DEL", "a")
    assert isinstance(reply, ErrorReply)
    assert "together with other keys" in reply.text
    both = "for i, k in ipairs(KEYS) do if redis.call('get', k) == ARGV[1] then redis.call('del', k) end end"
    assert await say("EVAL", both, 2, "a", "d", "me") is None
    assert await say("EXISTS", "a", "d") == 0


async def test_scripts_are_known_by_their_digest(say: Speaker) -> None:
    digest = await say("SCRIPT", "LOAD", RELEASE)
    assert isinstance(digest, bytes)
    assert await say("SCRIPT", "EXISTS", digest.upper(), "0" * 40) == [1, 0]
    assert await say("EVALSHA", digest, 1, "k", "me") == 0
    assert await say("SCRIPT", "FLUSH") == StatusReply("OK")
    reply = await say("EVALSHA", digest, 1, "k", "me")
    assert isinstance(reply, ErrorReply)
    assert reply.text.startswith("NOSCRIPT")
