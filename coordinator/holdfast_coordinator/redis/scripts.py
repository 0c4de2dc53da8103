"""The commands for Lua scripts, and each node's cache of compiled scripts.

SCRIPT LOAD stores a script in the lock table, so every node knows it. EVAL only caches it on one node: another node answers
NOSCRIPT, like a restarted Redis, and the client sends the source.

The standard release script makes up half of all requests, so it runs in Python. A test holds that equal to running it in Lua.
"""

from __future__ import annotations

import re
from collections import OrderedDict
from functools import cached_property
from typing import TYPE_CHECKING, Final, NamedTuple

from holdfast.table.levels import REDIS_KEYS_LEVEL
from holdfast.table.operations import FlushRedisScripts, LoadRedisScript
from holdfast.table.redis_keys import SCRIPT_BYTES_MAX
from holdfast.table.redis_rules import hash_script
from holdfast_coordinator.redis.arguments import parse_integer, quote_argument
from holdfast_coordinator.redis.commands import execute_command
from holdfast_coordinator.redis.errors import CommandError, RequestRefused
from holdfast_coordinator.redis.lua.runtime import LuaSandbox, ScriptUsage
from holdfast_coordinator.redis.protocol import OK, Reply
from holdfast_coordinator.redis.values import read_string

if TYPE_CHECKING:
    from holdfast_coordinator.redis.view import KeyspaceView

CACHED_SCRIPTS_MAX: Final = 256
"""Capacity of a node's LRU cache; a typical client uses three scripts."""

COMPILE_WORK_PER_BYTE: Final = 2
"""The work (see `view.WORK_MAX`) that a request is charged for each byte that it compiles."""

RELEASE_SCRIPTS: Final = (
    b"if redis.call('get', KEYS[1]) == ARGV[1] then return redis.call('del', KEYS[1]) else return 0 end",
    b"""local token = redis.call('get', KEYS[1])
    if not token or token ~= ARGV[1] then return 0 end
    redis.call('del', KEYS[1])
    return 1""",
)
"""The standard lock release scripts, from the Redis documentation and from redis-py."""


def _split_into_tokens(source: bytes) -> list[bytes]:
    """Return the tokens of a valid script, so that layout and the choice of quotes make no difference."""
    return re.findall(
        rb"'[^']*'|\w+|\S", source.replace(b'"get"', b"'get'").replace(b'"del"', b"'del'")
    )


_RELEASE_TOKENS: Final = [_split_into_tokens(each) for each in RELEASE_SCRIPTS]


class CompiledScript(NamedTuple):
    """The bytecode of a script, and whether it is one of the `RELEASE_SCRIPTS`."""

    bytecode: bytes
    is_release: bool


class ScriptRunner:
    """The runner of a node's Lua scripts, with an LRU cache of their bytecode by SHA-1."""

    def __init__(self) -> None:
        self._cache: OrderedDict[str, CompiledScript] = OrderedDict()
        self._flushes = 0

    @cached_property
    def _sandbox(self) -> LuaSandbox:
        return LuaSandbox()

    def evaluate(self, view: KeyspaceView, request: list[bytes]) -> Reply:
        """Handle EVAL or EVALSHA."""
        key_count, arguments = parse_integer(request[2]), request[3:]
        if not 0 <= key_count <= len(arguments):
            raise CommandError(
                "ERR Number of keys can't be greater than number of args, or negative"
            )
        if request[0].upper() == b"EVAL":
            script: CompiledScript | None = self._compile(view, request[1])
        else:
            script = self._find(view, request[1])
        if script is None:
            view.needs_fresh_table = True
            raise CommandError("NOSCRIPT No matching script. Please use EVAL.")
        if script.is_release and 0 < key_count < len(arguments):
            name = arguments[0]
            return int(read_string(view, name) == arguments[key_count] and view.delete(name))

        def run_command(words: list[bytes]) -> Reply:
            if not words:
                raise CommandError(
                    "ERR Please specify at least one argument for this redis lib call"
                )
            return execute_command(view, words)

        database, view.script_usage = view.database, view.script_usage or ScriptUsage()
        try:
            return self._sandbox.run(
                script.bytecode, key_count, arguments, run_command, view.script_usage
            )
        finally:
            view.database = database  # SELECT in a script ends with it

    def manage(self, view: KeyspaceView, arguments: list[bytes]) -> Reply:
        """Handle SCRIPT LOAD, SCRIPT EXISTS and SCRIPT FLUSH."""
        is_replicated = view.state.level >= REDIS_KEYS_LEVEL
        view.needs_fresh_table = not is_replicated  # a node that is behind may see an old level
        option = arguments[0].upper()
        match option, [each.upper() for each in arguments[1:]]:
            case b"LOAD", [_]:
                self._compile(view, arguments[1])
                view.script_operation = LoadRedisScript(arguments[1]) if is_replicated else None
                return hash_script(arguments[1]).encode()
            case b"EXISTS", [_, *_]:
                view.needs_fresh_table = True
                self._follow_flushes(view)
                digests = map(_normalize_digest, arguments[1:])
                return [int(d in self._cache or d in view.state.redis.scripts) for d in digests]
            case b"FLUSH", [] | [b"SYNC" | b"ASYNC"]:
                self._cache.clear()
                view.script_operation = FlushRedisScripts() if is_replicated else None
                return OK
        raise RequestRefused(f"ERR SCRIPT {quote_argument(option)} is not supported in this form")

    def _find(self, view: KeyspaceView, name: bytes) -> CompiledScript | None:
        self._follow_flushes(view)
        digest = _normalize_digest(name)
        if (script := self._cache.get(digest)) is not None:
            self._cache.move_to_end(digest)
            return script
        source = view.state.redis.scripts.get(digest)
        return None if source is None else self._compile(view, source)

    def _compile(self, view: KeyspaceView, source: bytes) -> CompiledScript:
        if len(source) > SCRIPT_BYTES_MAX:
            raise RequestRefused(
                f"ERR the script has {len(source)} bytes; at most {SCRIPT_BYTES_MAX} bytes are allowed"
            )
        self._follow_flushes(view)
        digest = hash_script(source)
        if digest not in self._cache:
            view.charge(COMPILE_WORK_PER_BYTE * len(source))
            self._cache[digest] = CompiledScript(
                self._sandbox.compile(source), _split_into_tokens(source) in _RELEASE_TOKENS
            )
            if len(self._cache) > CACHED_SCRIPTS_MAX:
                self._cache.popitem(last=False)
        self._cache.move_to_end(digest)
        return self._cache[digest]

    def _follow_flushes(self, view: KeyspaceView) -> None:
        """Empty the cache if SCRIPT FLUSH was run at any node."""
        if self._flushes != view.state.redis.script_flushes:
            self._flushes = view.state.redis.script_flushes
            self._cache.clear()


def _normalize_digest(name: bytes) -> str:
    return name.lower().decode("latin-1")
