"""Hypothesis strategies for Redis commands, transactions and scripts, valid and slightly invalid ones."""

from __future__ import annotations

import json

from hypothesis import strategies as st

from .conftest import UNIX_MS

KEYS = (b"a", b"b", b"c:1", b"c:2", b"redisson_unlock_latch:{a}:1")
HOUR = 3_600


def words(*parts):
    """Return a strategy for a request, joined from strategies and constants that each give a word or a list of words."""
    drawn = st.tuples(*(p if isinstance(p, st.SearchStrategy) else st.just(p) for p in parts))
    return drawn.map(
        lambda found: [w for part in found for w in (part if isinstance(part, list) else [part])]
    )


def among(*values):
    return st.sampled_from(values)


key = among(*KEYS)
keys = st.lists(key, min_size=1, max_size=3)
value = among(b"me", b"you", b"", b"7", b"\x00\xff\r\n", b"v" * 4_096)
bad_number = among(b"x", b"1.5", b"+1", b"01", b"", b"-0", b"9223372036854775807")
past = among(0, -1)

# Times are hours apart, and those of different commands never tie, so that the time that passes in Redis changes no reply.
hours = among(1, 48, 720)
seconds, milliseconds = hours.map(lambda n: n * HOUR), hours.map(lambda n: n * HOUR * 1000)
unix_seconds = among(1, *(UNIX_MS // 1000 + n * HOUR for n in (2, 100)))
unix_milliseconds = unix_seconds.map(lambda n: n * 1000)
compared_hours = among(3, 50, 700)

expiry = st.one_of(
    words("EX", seconds | past | bad_number),
    words("px", milliseconds),
    words("EXAT", unix_seconds),
    words("PXAT", unix_milliseconds | past),
)
set_option = st.one_of(
    expiry,
    among(["NX"], ["nx"], ["XX"], ["GET"], ["KEEPTTL"], ["PERSIST"], ["EX"]),
    words(among("IFEQ", "IFNE"), value),
)
# Redis accepts NX or XX after IFEQ, although not before it, and its manual excludes both. The port rejects both orders.
set_options = st.lists(set_option, max_size=3).map(
    lambda found: [w for each in sorted(found, key=lambda o: o[0].startswith("IF")) for w in each]
)
pairs = st.lists(words(key, value), min_size=1, max_size=3).map(
    lambda found: [w for pair in found for w in pair]
)
glob = st.lists(among(*"abc:12*?[]^-\\"), max_size=6).map("".join) | among("*", "c:*")

reading = st.one_of(
    words(among("GET", "STRLEN", "TYPE"), key),
    words(among("MGET", "EXISTS"), keys),
    words("GETRANGE", key, st.integers(-5, 5) | bad_number, st.integers(-5, 5)),
    words(among("HGET", "HEXISTS"), key, among("owner", "other")),
    words(among("PING", "ECHO"), st.lists(value, max_size=2)),
)
writing = st.one_of(
    words("SET", key, value, set_options),
    words("SET", key, value, among([], ["NX"], ["EX", HOUR])),
    words(among("SETNX", "GETSET"), key, value),
    words("SETEX", key, seconds | past, value),
    words("PSETEX", key, milliseconds | bad_number, value),
    words(among("MSET", "MSETNX"), pairs | keys),
    words(among("DEL", "UNLINK"), keys),
    words(among("GETDEL", "PERSIST", "DELEX"), key),
    words("DELEX", key, among("IFEQ", "ifne", "IF"), st.lists(value, max_size=2)),
    words("GETEX", key, expiry | among([], ["PERSIST"], ["KEEPTTL"], ["PERSIST", "EX", 5])),
    words("EXPIRE", key, seconds | past | bad_number, among([], ["NX"], ["XX"], ["NX", "XX"])),
    words("PEXPIRE", key, milliseconds | past, among([], ["xx"], ["GT", "LT"], ["SOON"])),
    words("EXPIREAT", key, unix_seconds),
    words("PEXPIREAT", key, unix_milliseconds),
    words("EXPIRE", key, compared_hours.map(lambda n: n * HOUR), among(["LT"], ["XX", "LT"])),
    words(
        "EXPIREAT", key, unix_seconds, "GT"
    ),  # a repeated TTL would be later by the time that has passed
    words("INCR", key),
    words("INCRBY", key, among(5, -8, 0, "x", "+1", "1.5")),
    words("HINCRBY", key, "owner", among(1, 1, -1, 0, "x", "01")),
)
malformed = among(["GET"], ["SET", "a"], ["NOSUCH", "a"], ["TTL", "a", "b"], ["DEL"])
command = st.one_of(reading, writing, writing, writing, malformed)


def to_lua(word) -> str:
    if isinstance(word, int):
        return str(word)
    data = word if isinstance(word, bytes) else word.encode()
    return "ARGV[1]" if len(data) > 100 else '"' + "".join(f"\\{byte}" for byte in data) + '"'


def call(how: str, request: list) -> str:
    return f"redis.{how}({', '.join(map(to_lua, request))})"


redis_call = st.builds(call, among("call", "call", "pcall"), command)
statement = st.one_of(
    redis_call.map("r[#r + 1] = {}".format),
    st.builds("if {} == {} then {} end".format, redis_call, among(0, 1, "false"), redis_call),
    redis_call.map("r[#r + 1] = (pcall(function() {} end))".format),
    st.builds("r[#r + 1] = redis.call('keys', {}) r[#r] = #r[#r]".format, glob.map(to_lua)),
    words(key).map(lambda found: f"r[#r + 1] = math.ceil({call('call', ['TTL', *found])} / 3601)"),
    among("redis.call('select', 1)", "redis.call('del', unpack(KEYS, 2))", "error('stop')"),
)
script = words(
    "EVAL",
    st.lists(statement, min_size=1, max_size=4).map(
        lambda found: "local r = {} " + " ".join(found) + " return r"
    ),
    2,
    *KEYS[:2],
    b"v" * 4_096,
)

single = st.one_of(
    command,
    script,
    words("KEYS", glob),
    words("WATCH", keys),
    words("SELECT", among(0, 1)),
    among(["MULTI"], ["EXEC"], ["DISCARD"], ["UNWATCH"], ["EXEC", "now"], ["WATCH"]),
)
transaction = st.lists(command | script, max_size=4).map(
    lambda found: [["MULTI"], *found, ["EXEC"]]
)


@st.composite
def watched_transaction(draw):
    """Draw a scenario in which one client watches keys, either client writes, and the first client runs a transaction."""
    between = draw(st.lists(st.tuples(among(0, 1), st.lists(writing, max_size=3)), max_size=2))
    return [(0, [draw(words("WATCH", keys))]), *between, (0, draw(transaction))]


step = st.tuples(among(0, 1), st.lists(single, min_size=1, max_size=5) | transaction)
scenario = st.lists(
    step.map(lambda one: [one]) | watched_transaction(), min_size=2, max_size=8
).map(lambda found: [each for steps in found for each in steps])
"""Pipelines of requests, each with the number of the client that sends it."""

json_text = st.recursive(
    st.none() | st.booleans() | st.integers() | st.floats() | st.text(max_size=8),
    lambda inner: (
        st.lists(inner, max_size=4) | st.dictionaries(st.text(max_size=3), inner, max_size=4)
    ),
    max_leaves=8,
).map(json.dumps)
damaged_json = st.builds(
    lambda text, at, skip, new: text[:at] + new + text[at + skip :],
    json_text,
    st.integers(0, 12),
    st.integers(0, 2),
    among("", *'{}[],:"\\ -+.e0xu'),
)
