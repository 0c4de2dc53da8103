"""The Python side of the Lua sandbox: compiles scripts, runs them, and converts values between Lua and Redis replies."""

from __future__ import annotations

import math
import secrets
from collections.abc import Callable
from dataclasses import dataclass, field
from decimal import Decimal
from importlib import resources
from typing import Any, Final, NoReturn

from lupa import lua51

from holdfast.table.redis.redis_rules import hash_script
from holdfast_coordinator.redis.errors import CommandError, RequestRefused
from holdfast_coordinator.redis.protocol import ErrorReply, Reply, StatusReply

SECONDS_MAX: Final = 0.03
"""The CPU time of all scripts of one request. With one call that cannot be interrupted, the loop blocks for under 50 ms."""

HEAP_BYTES_MAX: Final = 2 * 1024 * 1024
"""The memory that a script may keep. The allocator allows twice as much, which leaves room for replies from Python."""

VALUE_BYTES_MAX: Final = 512 * 1024
"""The maximum size of a value that passes between Lua and Python."""

IDLE_HEAP_BYTES_MAX: Final = 768 * 1024
"""The heap size above which the runtime is replaced after a script, so that each script finds the same room."""

LOG_LINES_MAX: Final = 16
"""The number of `redis.log` lines kept per request."""

_LUA_ITEM_BYTES: Final = 32
_VALUE, _STATUS, _ERROR, _REFUSED = range(4)

CommandRunner = Callable[[list[bytes]], Reply]
"""The function behind `redis.call`, which may raise `CommandError` or `RequestRefused`."""


@dataclass(slots=True)
class ScriptUsage:
    """The steps and CPU time that the scripts of one request have used, and their `(level, text)` log lines."""

    steps: float = 0
    seconds: float = 0
    log_lines: list[tuple[int, bytes]] = field(default_factory=list)


class LuaSandbox:
    """A Lua 5.1 runtime that runs one untrusted script at a time."""

    def __init__(self) -> None:
        self._start_runtime()
        self._run_command: CommandRunner | None = None
        self._usage = ScriptUsage()
        self._failure: Exception | None = None
        """The exception that ended the running script. It is raised after Lua has returned, so that no script sees it."""

    def _start_runtime(self) -> None:
        self._lua = lua51.LuaRuntime(
            encoding=None,
            register_eval=False,
            register_builtins=False,
            unpack_returned_tuples=True,
            attribute_filter=_deny_attribute,
            max_memory=2 * HEAP_BYTES_MAX + IDLE_HEAP_BYTES_MAX,
        )
        self._lua.globals().math.randomseed(
            secrets.randbits(31)
        )  # or all nodes draw the same numbers
        folder = resources.files(__package__)
        sources = [
            (folder / f"{name}.lua").read_bytes() for name in ("sandbox", "library", "cjson")
        ]
        self._compile, self._run = self._lua.execute(
            *sources, self._answer_script, SECONDS_MAX, HEAP_BYTES_MAX, VALUE_BYTES_MAX
        )

    def compile(self, source: bytes) -> bytes:
        """Return the bytecode of a script, or raise `CommandError` for a syntax error."""
        if source.startswith(b"\x1b"):  # Lua would load it as bytecode, without checking it
            raise CommandError("ERR Error compiling script: bytecode is not accepted")
        bytecode: bytes
        bytecode, reason = self._compile(source)
        if reason:
            raise CommandError(f"ERR Error compiling script: {reason.decode(errors='replace')}")
        return bytecode

    def run(
        self,
        bytecode: bytes,
        key_count: int,
        arguments: list[bytes],
        run_command: CommandRunner,
        usage: ScriptUsage,
    ) -> Reply:
        """Run a compiled script and return its reply, which is an `ErrorReply` if the script raised.

        `arguments` starts with the keys.

        Raises:
            RequestRefused: The script exceeded a limit or used something that is not supported.
        """
        self._run_command, self._usage = run_command, usage
        try:
            refusal, result, usage.steps, usage.seconds = self._run(
                bytecode, usage.steps, usage.seconds, key_count, *arguments
            )
            if self._failure is not None:
                raise self._failure
            if refusal:
                raise RequestRefused(f"REFUSED {refusal.decode()}; nothing was done")
            return _convert_to_reply(result)
        finally:
            self._run_command = self._failure = None
            if (self._lua.get_memory_used() or 0) > IDLE_HEAP_BYTES_MAX:
                self._start_runtime()

    def _answer_script(self, function: bytes, *values: Any) -> tuple[int, object]:
        """Run a function of the `redis` library, and return the kind of its result and the result."""
        try:
            if function == b"sha1":
                return _VALUE, hash_script(values[0]).encode()
            if function == b"log":
                if len(self._usage.log_lines) < LOG_LINES_MAX:
                    self._usage.log_lines.append((int(values[0]), values[1]))
                return _VALUE, False
            assert self._run_command is not None  # noqa: S101 - set by `run`
            words = [each if type(each) is bytes else _format_number(each) for each in values]
            return self._convert_to_lua(self._run_command(words))
        except CommandError as error:
            return _ERROR, str(error).encode()
        except Exception as error:  # noqa: BLE001 - `run` raises it
            self._failure = error
            return _REFUSED, b"refused"

    def _convert_to_lua(self, reply: Reply) -> tuple[int, object]:
        if isinstance(reply, StatusReply):
            return _STATUS, reply.text.encode()
        if not isinstance(reply, list):
            return _VALUE, False if reply is None else reply
        if _measure_reply(reply) > VALUE_BYTES_MAX:
            raise RequestRefused(f"REFUSED a reply to the script exceeds {VALUE_BYTES_MAX} bytes")
        return _VALUE, self._lua.table_from([self._convert_to_lua(each)[1] for each in reply])


def _deny_attribute(_object: object, _name: object, _is_setting: bool) -> NoReturn:
    raise AttributeError("scripts cannot access Python objects")


def _measure_reply(reply: Reply) -> int:
    if isinstance(reply, list):
        return sum(map(_measure_reply, reply))
    return _LUA_ITEM_BYTES + (len(reply) if isinstance(reply, bytes) else 0)


def _convert_to_reply(value: Any) -> Reply:
    if value is False:
        return None
    if isinstance(value, bytes):
        return value
    if isinstance(value, int | float):
        return int(value)
    for name, kind in ((b"err", ErrorReply), (b"ok", StatusReply)):
        if (text := value[name]) is not None:
            return kind(text.partition(b"\0")[0].decode(errors="surrogateescape"))
    return [_convert_to_reply(value[index + 1]) for index in range(len(value))]


def _format_number(number: float) -> bytes:
    """Format a Lua number as Redis does for the arguments of `redis.call`: with the fewest digits that identify it."""
    if not math.isfinite(number):
        return repr(number).encode()
    if abs(number) <= 2**62 and number == int(number):
        return b"%d" % number
    exact = Decimal(repr(float(number))).normalize()
    digits, magnitude = len(exact.as_tuple().digits), exact.adjusted()
    last_place = magnitude - digits + 1
    is_plain = magnitude < digits + 7 if last_place >= 0 else last_place > -7 or abs(magnitude) < 4
    return format(exact, "f" if is_plain else "e").encode()
