"""The commands that Redis lock clients in other languages send, as one `Dialect` per client, based on their sources.

The Lua scripts are written for these tests, with the same calls, arguments and branches as the originals.
"""

from __future__ import annotations

import contextlib
import hashlib
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any

import redis

if TYPE_CHECKING:
    from collections.abc import Callable

    Change = Callable[["Connection", str, str, int], object]
    """Ask for a lock: its name, the value, milliseconds. What comes of it is the answer as the client reads it."""

REFUSED = (None, False, 0, -1)
"""How the answers say no."""


class Connection:
    """One client's connection, which first selects `protocol` and sends the `greeting` commands, ignoring their errors."""

    def __init__(self, port: int, protocol: int, greeting: tuple[str, ...]) -> None:
        # Replies as they come, without what redis-py makes of them.
        self._redis = redis.Redis(
            "127.0.0.1", port, protocol=protocol, single_connection_client=True
        )
        self._redis.response_callbacks.clear()
        for words in greeting:
            with contextlib.suppress(redis.ResponseError):
                self(*words.split())

    def __call__(self, *words: str | int) -> Any:
        return self._redis.execute_command(*words)

    def script(self, text: str, keys: tuple[str, ...], *arguments: str | int) -> Any:
        """Run a script by EVALSHA and fall back to EVAL, as most clients do."""
        digest = hashlib.sha1(text.encode(), usedforsecurity=False).hexdigest()
        try:
            return self("EVALSHA", digest, len(keys), *keys, *arguments)
        except redis.exceptions.NoScriptError:
            return self("EVAL", text, len(keys), *keys, *arguments)

    def close(self) -> None:
        self._redis.close()


def scripted(text: str, *, has_time: bool = True) -> Change:
    """Return a lock operation that runs the script `text` with the lock's value and, if `has_time`, its TTL in ms."""
    return lambda ask, key, value, ms: ask.script(text, (key,), value, *([ms] if has_time else ()))


@dataclass(frozen=True)
class Dialect:
    """The commands with which one client library takes, extends and releases a lock.

    `value` is a sample lock value with the length and the characters that the library generates.
    """

    name: str
    protocol: int
    greeting: tuple[str, ...]
    value: str
    take: Change
    extend: Change
    release: Change

    def connect(self, port: int) -> Connection:
        return Connection(port, self.protocol, self.greeting)


GET_AND_DELETE = """
if redis.call("GET", KEYS[1]) == ARGV[1] then return redis.call("DEL", KEYS[1]) else return 0 end
"""
GET_AND_EXPIRE = """
if redis.call("GET", KEYS[1]) == ARGV[1] then return redis.call("PEXPIRE", KEYS[1], ARGV[2]) else return 0 end
"""

SPRING_TAKE = """
local owner = redis.call('GET', KEYS[1])
if owner == ARGV[1] then
    redis.call('PEXPIRE', KEYS[1], ARGV[2])
    return true
elseif not owner then
    redis.call('SET', KEYS[1], ARGV[1], 'PX', ARGV[2])
    return true
end
return false
"""
SPRING_EXTEND = """
if (redis.call('GET', KEYS[1]) == ARGV[1]) then redis.call('PEXPIRE', KEYS[1], ARGV[2]) return true end
return false
"""
SPRING_RELEASE = """
local owner = redis.call('GET', KEYS[1])
if owner == ARGV[1] then redis.call('UNLINK', KEYS[1]) return true end
return false
"""

REDISLOCK_TAKE = """
local function expire(ttl)
    for _, key in ipairs(KEYS) do redis.call("pexpire", key, ttl) end
end
local function are_mine()
    local length = tonumber(ARGV[2])
    for i, key in ipairs(KEYS) do
        if redis.call("getrange", key, 0, length-1) ~= string.sub(ARGV[1], 1, length) then return false end
    end
    return true
end
local pairs_to_set = {}
for i, key in ipairs(KEYS) do
    table.insert(pairs_to_set, key)
    table.insert(pairs_to_set, ARGV[1])
end
if redis.call("msetnx", unpack(pairs_to_set)) ~= 1 then
    if are_mine() == false then return false end
    redis.call("mset", unpack(pairs_to_set))
end
expire(ARGV[3])
return redis.status_reply("OK")
"""
REDISLOCK_EXTEND = """
local values = redis.call("mget", unpack(KEYS))
for i, _ in ipairs(KEYS) do if values[i] ~= ARGV[1] then return false end end
for _, key in ipairs(KEYS) do redis.call("pexpire", key, ARGV[2]) end
return redis.status_reply("OK")
"""
REDISLOCK_RELEASE = """
local values = redis.call("mget", unpack(KEYS))
for i, _ in ipairs(KEYS) do if values[i] ~= ARGV[1] then return false end end
for _, key in ipairs(KEYS) do
    if redis.call("del", key) ~= 1 then return redis.error_reply("failed to delete " .. key) end
end
return redis.status_reply("OK")
"""

LARAVEL_EXTEND = """
if redis.call("get",KEYS[1]) == ARGV[1] then
    if tonumber(ARGV[2]) > 0 then return redis.call("expire",KEYS[1],ARGV[2]) end
    redis.call("persist",KEYS[1])
    return 1
else
    return 0
end
"""

SYMFONY_TAKE = """
if redis.call("GET", KEYS[1]) == ARGV[1] then
    return redis.call("PEXPIRE", KEYS[1], ARGV[2])
else
    return redis.call("set", KEYS[1], ARGV[1], "NX", "PX", ARGV[2])
end
"""

REDLOCK_NET_EXTEND = """
local value = redis.call('get', KEYS[1])
if (value == false) then
    return redis.call('set', KEYS[1], ARGV[1], 'PX', ARGV[2]) and 1 or 0
elseif (value == ARGV[1]) then
    return redis.call('pexpire', KEYS[1], ARGV[2])
else
    return -1
end
"""


REDISSON_TAKE = """
if ((redis.call('exists', KEYS[1]) == 0) or (redis.call('hexists', KEYS[1], ARGV[2]) == 1)) then
    redis.call('hincrby', KEYS[1], ARGV[2], 1);
    redis.call('pexpire', KEYS[1], ARGV[1]);
    return 'taken';
end;
return 0;
"""
REDISSON_EXTEND = """
if (redis.call('hexists', KEYS[1], ARGV[2]) == 1) then redis.call('pexpire', KEYS[1], ARGV[1]); return 1; end;
return 0;
"""
REDISSON_RELEASE = """
local latch = redis.call('get', KEYS[3]);
if latch ~= false then return tonumber(latch); end;
if (redis.call('hexists', KEYS[1], ARGV[3]) == 0) then return nil; end;
local count = redis.call('hincrby', KEYS[1], ARGV[3], -1);
if (count > 0) then
    redis.call('pexpire', KEYS[1], ARGV[2]);
    redis.call('set', KEYS[3], 0, 'px', ARGV[5]);
    return 0;
else
    redis.call('del', KEYS[1]);
    redis.call(ARGV[4], KEYS[2], ARGV[1]);
    redis.call('set', KEYS[3], 1, 'px', ARGV[5]);
    return 1;
end;
"""


def release_redisson(ask: Connection, key: str, value: str, _ms: int) -> object:
    channel, latch = f"redisson_lock__channel:{{{key}}}", f"redisson_unlock_latch:{{{key}}}:31f8b8"
    released = ask.script(
        REDISSON_RELEASE, (key, channel, latch), 0, 30_000, value, "PUBLISH", 13_500
    )
    ask("DEL", latch)
    return released


def in_transaction(*words: str) -> Change:
    """Return a lock operation that runs `words` in a WATCH/MULTI transaction if the lock has the caller's value.

    StackExchange.Redis does this with servers older than Redis 8.4.
    """

    def change(ask: Connection, key: str, value: str, ms: int) -> object:
        ask("WATCH", key)
        if ask("GET", key) != value.encode():
            ask("UNWATCH")
            return False
        ask("MULTI")
        ask(*(str(ms) if word == "MS" else key if word == "KEY" else word for word in words))
        return ask("EXEC")

    return change


GO_REDIS = ("CLIENT SETINFO LIB-NAME go-redis(,go1.24)", "CLIENT MAINT_NOTIFICATIONS ON")
STACK_EXCHANGE = (
    "CLIENT SETNAME worker",
    "CLIENT SETINFO lib-name SE.Redis",
    "CLIENT ID",
    "CONFIG GET timeout",
    "CONFIG GET databases",
    "SENTINEL MASTERS",
    "INFO replication",
    "INFO server",
    "CLUSTER NODES",
    "GET __Booksleeve_TieBreak",
    "ECHO tracer",
    "SUBSCRIBE __Booksleeve_MasterChanged",
)
SET_NX_PX: Change = lambda ask, key, value, ms: ask("SET", key, value, "PX", ms, "NX")  # noqa: E731

DIALECTS = (
    Dialect(
        "Spring RedisLockRegistry",
        3,
        ("CLIENT SETINFO lib-name Lettuce",),
        "5df8512c-e096-4359-bc82-07efb0bc9d8e",
        scripted(SPRING_TAKE),
        scripted(SPRING_EXTEND),
        scripted(SPRING_RELEASE, has_time=False),
    ),
    Dialect(
        "redsync",
        3,
        GO_REDIS,
        "2jmj7l5rSw0yVb/vlWAYkA==",
        SET_NX_PX,
        scripted(GET_AND_EXPIRE),
        scripted(GET_AND_DELETE, has_time=False),
    ),
    Dialect(
        "bsm/redislock",
        3,
        GO_REDIS,
        "2jmj7l5rSw0yVb_vlWAYkA with metadata",
        lambda ask, key, value, ms: ask.script(REDISLOCK_TAKE, (key,), value, 22, ms),
        scripted(REDISLOCK_EXTEND),
        scripted(REDISLOCK_RELEASE, has_time=False),
    ),
    Dialect(
        "Laravel Cache::lock",
        2,
        ("SELECT 1",),
        "gH2kPq8ZrT5wXy9L",
        lambda ask, key, value, ms: ask("SET", key, value, "EX", ms // 1000, "NX"),
        lambda ask, key, value, ms: ask.script(LARAVEL_EXTEND, (key,), value, ms // 1000),
        scripted(GET_AND_DELETE, has_time=False),
    ),
    Dialect(
        "Symfony Lock before 5.2",
        2,
        (),
        "nU4mUZ6RjA9n2qQ0H3v0m0fJ8gq9S1mZxJfI0r7w3bA=",
        scripted(SYMFONY_TAKE),
        scripted(GET_AND_EXPIRE),
        scripted(GET_AND_DELETE, has_time=False),
    ),
    Dialect(
        "Redisson RLock",
        2,
        ("CLIENT SETNAME worker", "PUBSUB SHARDNUMSUB", "INFO replication"),
        "285475da-9152-4c83-822a-67ee2f116a79:52",
        lambda ask, key, value, ms: ask.script(REDISSON_TAKE, (key,), ms, value),
        lambda ask, key, value, ms: ask.script(REDISSON_EXTEND, (key,), ms, value),
        release_redisson,
    ),
    Dialect(
        "RedLock.net",
        2,
        STACK_EXCHANGE,
        "285475da-9152-4c83-822a-67ee2f116a79",
        SET_NX_PX,
        scripted(REDLOCK_NET_EXTEND),
        scripted(GET_AND_DELETE, has_time=False),
    ),
    Dialect(
        "StackExchange.Redis LockTake",
        2,
        STACK_EXCHANGE,
        "machine-7",
        SET_NX_PX,
        lambda ask, key, value, ms: ask("SET", key, value, "PX", ms, "IFEQ", value),
        lambda ask, key, value, ms: ask("DELEX", key, "IFEQ", value),
    ),
    Dialect(
        "StackExchange.Redis LockTake by transactions",
        2,
        STACK_EXCHANGE,
        "machine-7",
        SET_NX_PX,
        in_transaction("PEXPIRE", "KEY", "MS"),
        in_transaction("DEL", "KEY"),
    ),
)
