"""The cache and the execution of Lua scripts for EVAL and EVALSHA.

Each node has its own bounded cache. A node that lacks a script replies NOSCRIPT, like a restarted Redis, and the client
sends the source.

Scripts are interpreted rather than matched, because they change between client versions. The exception is the standard
release script, which makes up half of all requests and is run natively with the same result.
"""

from __future__ import annotations

import hashlib
from collections import OrderedDict
from typing import TYPE_CHECKING, Final, NamedTuple

from holdfast_coordinator.redis.commands import execute_command, release_if_owner
from holdfast_coordinator.redis.lua import syntax
from holdfast_coordinator.redis.lua.library import LIBRARY_NAMES, build_library
from holdfast_coordinator.redis.lua.values import LuaError, StepBudget, Table, Value, coerce_string
from holdfast_coordinator.redis.protocol import ErrorReply, NullArray, Reply, StatusReply
from holdfast_coordinator.redis.view import CommandError

if TYPE_CHECKING:
    from holdfast_coordinator.redis.view import KeyspaceView

SCRIPTS_MAX: Final = 256
"""Capacity of a node's LRU script cache; a typical client uses three scripts."""

SCRIPT_BYTES_MAX: Final = 16 * 1024
"""Maximum script size; compiling this much blocks the node for a few milliseconds."""

REPLY_DEPTH_MAX: Final = 8

RELEASE_SCRIPTS: Final = (
    b"""if redis.call('get', KEYS[1]) == ARGV[1] then
        return redis.call('del', KEYS[1])
    else
        return 0
    end""",
    b"""local token = redis.call('get', KEYS[1])
    if not token or token ~= ARGV[1] then
        return 0
    end
    redis.call('del', KEYS[1])
    return 1""",
)
"""The standard lock release scripts, from the Redis documentation and from redis-py."""

_RELEASE_TOKENS: Final = frozenset({syntax.normalize_tokens(each) for each in RELEASE_SCRIPTS})


class CachedScript(NamedTuple):
    """A compiled Lua script in the script cache."""

    script: syntax.Script
    is_release: bool
    """Whether the script is one of the standard lock release scripts."""


class ScriptCache:
    """An LRU cache of compiled Lua scripts, keyed by SHA-1."""

    def __init__(self) -> None:
        self._cache: OrderedDict[bytes, CachedScript] = OrderedDict()

    def load(self, script: bytes) -> bytes:
        """Compile and cache a script and return its SHA-1, or raise `CommandError`."""
        digest = hashlib.sha1(script, usedforsecurity=False).hexdigest().encode()
        if digest not in self._cache:
            if len(script) > SCRIPT_BYTES_MAX:
                raise CommandError(
                    f"ERR the script has {len(script)} bytes; at most {SCRIPT_BYTES_MAX} bytes are allowed"
                )
            try:
                self._cache[digest] = CachedScript(
                    syntax.compile_script(script),
                    syntax.normalize_tokens(script) in _RELEASE_TOKENS,
                )
            except LuaError as error:
                raise CommandError(f"ERR Error compiling script: {error}") from None
            if len(self._cache) > SCRIPTS_MAX:
                self._cache.popitem(last=False)
        return digest

    def has(self, digest: bytes) -> bool:
        """Return whether the script with this SHA-1 is cached."""
        return digest.lower() in self._cache

    def flush(self) -> None:
        """Remove all scripts from the cache."""
        self._cache.clear()

    def find(self, digest: bytes) -> CachedScript:
        """Return the cached script with this SHA-1, or raise a NOSCRIPT `CommandError`."""
        name = digest.lower()
        if name not in self._cache:
            raise CommandError("NOSCRIPT No matching script. Please use EVAL.")
        self._cache.move_to_end(name)
        return self._cache[name]


def run_script(
    cached: CachedScript, view: KeyspaceView, keys: list[bytes], arguments: list[bytes]
) -> Reply:
    """Run a cached script and return its reply; after a `CommandError` its writes are discarded."""
    if cached.is_release and keys and arguments:
        return release_if_owner(view, keys[0], arguments[0])
    return interpret_script(cached.script, view, keys, arguments)


def interpret_script(
    script: syntax.Script, view: KeyspaceView, keys: list[bytes], arguments: list[bytes]
) -> Reply:
    """Interpret a Lua script against `view`; after a `CommandError` its writes are discarded."""
    budget = StepBudget()

    def call(values: list[Value]) -> list[Value]:
        budget.spend(4)
        try:
            return [_redis_reply_to_lua(_execute_redis_call(view, values))]
        except CommandError as error:
            raise LuaError(str(error), _make_status_or_error_table(b"err", str(error))) from None

    def protected_call(values: list[Value]) -> list[Value]:
        try:
            return call(values)
        except LuaError as error:
            if error.value is None:
                raise
            return [error.value]

    redis = Table()
    redis.items |= {
        b"call": call,
        b"pcall": protected_call,
        b"status_reply": lambda values: [
            _make_status_or_error_table(b"ok", _require_string_argument(values))
        ],
        b"error_reply": lambda values: [
            _make_status_or_error_table(b"err", _require_string_argument(values))
        ],
        b"replicate_commands": lambda _: [True],
    }
    global_values = {} if script.names.isdisjoint(LIBRARY_NAMES) else build_library(budget)
    global_values |= {"redis": redis, "KEYS": Table([*keys]), "ARGV": Table([*arguments])}
    try:
        return _lua_to_redis_reply(syntax.run_compiled(script, global_values, budget), 0)
    except LuaError as error:
        message = error.value.get(b"err") if isinstance(error.value, Table) else None
        if isinstance(message, bytes):
            raise CommandError(message.decode(errors="replace")) from None
        raise CommandError(f"ERR {error} (in a script)") from None


def _execute_redis_call(view: KeyspaceView, values: list[Value]) -> Reply:
    arguments = []
    for value in values:
        if isinstance(value, bytes):
            arguments.append(value)
        elif isinstance(value, float):
            arguments.append(b"%.17g" % value)
        else:
            raise CommandError("ERR Lua redis lib command arguments must be strings or integers")
    if not arguments:
        raise CommandError("ERR Please specify at least one argument for this redis lib call")
    if arguments[0].upper() == b"SELECT":
        return StatusReply("OK")
    return execute_command(view, arguments)


def _require_string_argument(values: list[Value]) -> str:
    text = coerce_string(values[0]) if values else None
    if text is None:
        raise LuaError("redis.status_reply and redis.error_reply need a string argument")
    return text.decode(errors="replace")


def _make_status_or_error_table(name: bytes, text: str) -> Table:
    table = Table()
    table.set(name, text.encode())
    return table


def _redis_reply_to_lua(reply: Reply) -> Value:
    if reply is None or isinstance(reply, NullArray):
        return False
    if isinstance(reply, int):
        return float(reply)
    if isinstance(reply, bytes):
        return reply
    if isinstance(reply, StatusReply):
        return _make_status_or_error_table(b"ok", reply.text)
    if isinstance(reply, ErrorReply):
        return _make_status_or_error_table(b"err", reply.text)
    return Table([_redis_reply_to_lua(each) for each in reply])


def _lua_to_redis_reply(value: Value, depth: int) -> Reply:
    if depth > REPLY_DEPTH_MAX:
        raise LuaError(
            f"the script returns tables nested too deeply; the limit is {REPLY_DEPTH_MAX}"
        )
    if value is None or value is False:
        return None
    if value is True:
        return 1
    if isinstance(value, float):
        if not abs(value) < 2**63:
            raise LuaError("the script returns a number outside the 64-bit integer range")
        return int(value)
    if isinstance(value, bytes):
        return value
    if isinstance(value, Table):
        for name, kind in ((b"err", ErrorReply), (b"ok", StatusReply)):
            text = value.get(name)
            if isinstance(text, bytes):
                return kind(text.decode(errors="replace"))
        return [_lua_to_redis_reply(each, depth + 1) for each in value.array()]
    return None
