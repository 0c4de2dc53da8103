"""Tests that the Redis port and a real Redis server give the same replies and reach the same state."""

from __future__ import annotations

import asyncio
import io
import itertools
import os
import socket
import time
from urllib.parse import urlsplit

import pytest
from hypothesis import HealthCheck, example, given, note, seed, settings
from hypothesis import strategies as st

from holdfast_coordinator.redis.commands.command_names import REDIS_COMMANDS
from holdfast_coordinator.redis.protocol import encode_reply

from . import generated
from .commands.test_redisson import REDISSON_NAMES, build_lock, build_unlock, derive_name
from .conftest import UNIX_MS, OneNode, Port, encode_words
from .lua_snippets import SNIPPETS

SCALE = int(os.environ.get("HOLDFAST_TEST_REDIS_SCALE", "1"))
"""A factor for the number of examples, which also selects the seed."""


def examples(count):
    def decorate(test):
        checks = list(HealthCheck)
        configure = settings(
            max_examples=count * SCALE, deadline=None, database=None, suppress_health_check=checks
        )
        return seed(SCALE)(configure(test))

    return decorate


def read_reply(readline, read):
    """Parse one RESP2 reply. An error is reduced to its code, since its wording may differ."""
    line = readline()
    kind, text = line[:1], line[1:-2]
    if kind == b"-":
        return ("error", text.split(b" ")[0])
    if kind == b"+":
        return ("status", text)
    if kind == b":":
        return int(text)
    if text == b"-1":
        return None if kind == b"$" else "null array"
    if kind == b"$":
        return read(int(text) + 2)[:-2]
    return [read_reply(readline, read) for _ in range(int(text))]


class RealRedis:
    """A raw connection to a real Redis server, without the reply conversions of a client library."""

    def __init__(self, url: str) -> None:
        address = urlsplit(url)
        self._socket = socket.create_connection((address.hostname, address.port), timeout=30)
        self._file = self._socket.makefile("rb")

    def pipeline(self, *requests):
        self._socket.sendall(b"".join(encode_reply(encode_words(each), 2) for each in requests))
        return [read_reply(self._file.readline, self._file.read) for _ in requests]

    def close(self) -> None:
        self._file.close()
        self._socket.close()


class Pair:
    """A client of the Redis port and a client of real Redis, for comparing their replies."""

    def __init__(self, port: Port, real: RealRedis) -> None:
        self._ours, self.real = port.connect(), real

    async def ask_port(self, *requests):
        encoded = (
            io.BytesIO(encode_reply(each, 2)) for each in await self._ours.pipeline(*requests)
        )
        return [read_reply(each.readline, each.read) for each in encoded]

    async def compare(self, *requests):
        ours, theirs = await self.ask_port(*requests), self.real.pipeline(*requests)
        for request, one, other in zip(requests, ours, theirs, strict=True):
            assert normalize(request, one) == normalize(request, other), request


def normalize(request, reply):
    return sorted(reply) if request[0] == "KEYS" and isinstance(reply, list) else reply


@pytest.fixture
def real(redis_url):
    connections = [RealRedis(redis_url), RealRedis(redis_url)]
    yield connections
    for each in connections:
        each.close()


@pytest.fixture
async def pair(real):
    port = Port(OneNode())
    yield Pair(port, real[0])
    port.stop()


def shift_unix_times(request, by_ms):
    """Shift the Unix times in a request, including those inside scripts, from the fixed `UNIX_MS` to the present."""
    shifted = []
    for word in request:
        for hours in (2, 100):
            old = UNIX_MS // 1000 + hours * generated.HOUR
            if isinstance(word, int | str):
                word = type(word)(str(word).replace(str(old), str(old + by_ms // 1000)))  # noqa: PLW2901
        shifted.append(word)
    return shifted


async def run_scenario(real, scenario):
    now_ms = int(time.time()) * 1000
    port = Port(OneNode(), "separate", unix_ms=lambda: now_ms)
    for each in real:
        each.pipeline(["RESET"], ["FLUSHALL"])
    pairs, is_open = [Pair(port, each) for each in real], [False, False]
    for client, requests in scenario:
        sent = []
        for request in requests:
            if request[0] in ("SELECT", "KEYS") and is_open[client]:
                continue  # the port refuses the one, and the order of the other's reply is unspecified
            if request[0] in ("MULTI", "EXEC") or request == ["DISCARD"]:
                is_open[client] = request[0] == "MULTI"
            sent.append(shift_unix_times(request, now_ms - UNIX_MS))
        note(f"client {client}: {sent}".replace("v" * 4_096, "v..."))
        await pairs[client].compare(*sent)
    await pairs[0].compare(["DISCARD"])
    for database in (0, 1):
        await pairs[0].compare(["SELECT", database], ["KEYS", "*"])
        for key in generated.KEYS:
            await pairs[0].compare(["TYPE", key], ["GET", key], ["HGET", key, "owner"])
            (ours,), (theirs,) = (
                await pairs[0].ask_port(["PTTL", key]),
                real[0].pipeline(["PTTL", key]),
            )
            assert ours == theirs if theirs < 0 else 0 <= ours - theirs < 300_000, key
    port.stop()


@examples(120)
@given(scenario=generated.scenario)
def test_commands_transactions_and_scripts_match_real_redis(real, scenario):
    asyncio.run(run_scenario(real, scenario))


@pytest.mark.parametrize("name", REDISSON_NAMES)
async def test_redisson_lock_with_resent_unlocks_matches_real_redis(pair, name):
    pair.real.pipeline(["FLUSHALL"])
    mine, yours = build_lock(name), build_lock(name, "you")
    await pair.compare(mine, mine)
    for request in ("inner", "outer", "surplus"):
        unlock = build_unlock(name, request)
        latch = unlock[5]
        for each in (unlock, unlock, ["HGET", name, "me"], yours, ["GET", latch], ["TYPE", latch]):
            await pair.compare(each)
        await pair.compare(["HGET", latch, "me"], ["PERSIST", latch], ["DEL", latch])
    channel = derive_name("redisson_lock__channel", name)
    await pair.compare(["DEL", name], ["PUBLISH", channel, 0], ["EXPIRE", "lock-signal:k", 1])


async def test_counters_at_the_edges_of_the_integer_range_match_real_redis(pair):
    edges = (
        2**63 - 1,
        2**63 - 2,
        -(2**63),
        2**63,
        2**53 + 1,
        0,
        -1,
        "-0",
        "01",
        " 1",
        "1 ",
        "",
        "1.0",
    )
    in_script = "local r = redis.pcall('incrby', 'a', ARGV[1]) return type(r) == 'table' and r or tostring(r)"
    for start, increment in itertools.product(edges, edges):
        for request in (["INCRBY", "a", increment], ["EVAL", in_script, 0, increment]):
            await pair.compare(["SET", "a", start], request, ["INCR", "a"], ["GET", "a"])


async def test_lua_snippets_match_real_redis(pair):
    for snippet in SNIPPETS:
        await pair.compare(
            ["DEL", "a", "b"], ["EVAL", snippet, 2, "a", "b", "x", "y", "z"], ["MGET", "a", "b"]
        )


@examples(300)
@given(text=generated.json_text | generated.damaged_json)
@example(text='{"a":[1,2,{"b":null}],"c":"\\ud83d\\ude00/\\u00e9"}')
async def test_cjson_matches_real_redis(pair, text):
    await pair.compare(["EVAL", "return cjson.encode(cjson.decode(ARGV[1]))", 0, text])


@examples(200)
@given(number=st.floats() | st.decimals(-(10**12), 10**12, places=3))
async def test_lua_numbers_as_command_arguments_match_real_redis(pair, number):
    """A node must convert a Lua number to the same text as real Redis when a script passes it to a command.

    Redis sometimes prints 17 digits where 16 identify the number, so long texts are compared by numeric value.
    """
    request = ["EVAL", "return redis.call('echo', tonumber(ARGV[1]))", 0, str(number)]
    (ours,), (theirs,) = await pair.ask_port(request), pair.real.pipeline(request)
    assert ours == theirs or (len(theirs) > 16 and float(ours) == float(theirs))


@examples(300)
@given(pattern=generated.glob)
async def test_glob_patterns_match_real_redis(pair, pattern):
    names = [*generated.KEYS, "ab", "aab", "*", "[", "]", "^", "-", "\\", "a-", "é"]
    await pair.compare(["MSET", *(word for name in names for word in (name, 1))], ["KEYS", pattern])


def test_list_of_known_command_names_includes_every_command_of_real_redis(real):
    """A node must know the name of every real Redis command, including the commands that it does not support.

    Otherwise it would answer "unknown command", and a Lua script that catches this error could act differently on Redis.
    """
    (names,) = real[0].pipeline(["COMMAND", "LIST"])
    assert {name.upper() for name in names if b"|" not in name} <= REDIS_COMMANDS
