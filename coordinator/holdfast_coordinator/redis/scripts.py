"""The commands for Lua scripts, and each node's cache of compiled scripts.

SCRIPT LOAD stores a script in the lock table, so every node knows it. EVAL only caches it on one node: another node answers
NOSCRIPT, like a restarted Redis, and the client sends the source. The same happens to a loaded script that the
table has dropped for newer ones, unless the node has cached it.
"""

from __future__ import annotations

from collections import OrderedDict
from functools import cached_property
from typing import TYPE_CHECKING, Final

from holdfast.table.operations import FlushRedisScripts, LoadRedisScript
from holdfast.table.redis.redis_keys import SCRIPT_BYTES_MAX
from holdfast.table.redis.redis_rules import hash_script
from holdfast_coordinator.redis.commands.arguments import parse_integer, quote_argument
from holdfast_coordinator.redis.commands.command_table import execute_command
from holdfast_coordinator.redis.errors import CommandError, RequestRefused
from holdfast_coordinator.redis.lua.runtime import LuaSandbox, ScriptUsage
from holdfast_coordinator.redis.protocol import OK, Reply

if TYPE_CHECKING:
    from holdfast_coordinator.redis.view import KeyspaceView

CACHED_SCRIPTS_MAX: Final = 256
"""Capacity of a node's LRU cache; a typical client uses three scripts."""

COMPILE_WORK_PER_BYTE: Final = 2
"""The work (see `view.WORK_MAX`) that a request is charged for each byte that it compiles."""


class ScriptRunner:
    """The runner of a node's Lua scripts, with an LRU cache of their bytecode by SHA-1."""

    def __init__(self) -> None:
        self._cache: OrderedDict[str, bytes] = OrderedDict()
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
            bytecode: bytes | None = self._compile(view, request[1])
        else:
            bytecode = self._find(view, request[1])
        if bytecode is None:
            view.needs_fresh_table = True
            raise CommandError("NOSCRIPT No matching script. Please use EVAL.")

        def run_command(words: list[bytes]) -> Reply:
            if not words:
                raise CommandError(
                    "ERR Please specify at least one argument for this redis lib call"
                )
            return execute_command(view, words)

        database, view.script_usage = view.database, view.script_usage or ScriptUsage()
        try:
            return self._sandbox.run(bytecode, key_count, arguments, run_command, view.script_usage)
        finally:
            view.database = database  # SELECT in a script ends with it

    def manage(self, view: KeyspaceView, arguments: list[bytes]) -> Reply:
        """Handle SCRIPT LOAD, SCRIPT EXISTS and SCRIPT FLUSH."""
        option = arguments[0].upper()
        match option, [each.upper() for each in arguments[1:]]:
            case b"LOAD", [_]:
                view.require_right_on_any_key("SCRIPT LOAD", is_write=False)
                self._compile(view, arguments[1])
                view.script_operation = LoadRedisScript(arguments[1])
                return hash_script(arguments[1]).encode()
            case b"EXISTS", [_, *_]:
                view.needs_fresh_table = True
                self._follow_flushes(view)
                digests = map(_normalize_digest, arguments[1:])
                return [int(d in self._cache or d in view.state.redis.scripts) for d in digests]
            case b"FLUSH", [] | [b"SYNC" | b"ASYNC"]:
                view.require_right_on_any_key("SCRIPT FLUSH", is_write=True)
                self._cache.clear()
                view.script_operation = FlushRedisScripts()
                return OK
        raise RequestRefused(
            f"REFUSED SCRIPT {quote_argument(option)} is not supported in this form"
        )

    def _find(self, view: KeyspaceView, name: bytes) -> bytes | None:
        self._follow_flushes(view)
        digest = _normalize_digest(name)
        if (bytecode := self._cache.get(digest)) is not None:
            self._cache.move_to_end(digest)
            return bytecode
        source = view.state.redis.scripts.get(digest)
        return None if source is None else self._compile(view, source)

    def _compile(self, view: KeyspaceView, source: bytes) -> bytes:
        if len(source) > SCRIPT_BYTES_MAX:
            raise RequestRefused(
                f"REFUSED the script has {len(source)} bytes; at most {SCRIPT_BYTES_MAX} bytes are allowed"
            )
        self._follow_flushes(view)
        digest = hash_script(source)
        if digest not in self._cache:
            view.charge(COMPILE_WORK_PER_BYTE * len(source))
            self._cache[digest] = self._sandbox.compile(source)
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
