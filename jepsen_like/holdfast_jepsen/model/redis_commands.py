"""A sequential model of the Redis commands that Holdfast serves, written from the Redis manual and docs/guide/redis-port.md.

Replies are plain values: text, integers, None, lists, and `Failure`. Listings are sorted. Arguments are assumed to be well-formed.
"""

from __future__ import annotations

import math
from fnmatch import fnmatchcase
from typing import TYPE_CHECKING, Any, Final, NamedTuple

from holdfast_jepsen.history.redis_requests import Key

if TYPE_CHECKING:
    from collections.abc import Sequence

    from holdfast_jepsen.history.redis_requests import Observation, Words

FOREIGN_VALUE: Final = "(held by a Holdfast client)"
UNIX_MS: Final = 1_800_000_000_000
"""The time on the wall clock of every node."""
GUARD_SCRIPT: Final = (
    'if redis.call("get", KEYS[1]) == ARGV[1] then return redis.call(unpack(ARGV, 2)) end return -9'
)
"""The only Lua script that the model supports. The script runs a command if a key has a given value."""


class Failure(NamedTuple):
    """A Redis error reply, represented by its error code alone, such as `WRONGTYPE`."""

    code: str


class WrongType(Exception):
    """Raised when a string command is used on a hash, or the reverse. The other commands of a MULTI block still run."""


class NotAnInteger(Exception):
    """Raised when a counter command is used on a value that is not an integer. The other commands of a MULTI block still run."""


class Refusal(Exception):
    """Raised when Holdfast would reject a whole Redis command or MULTI block, so that none of its writes take effect."""


def resolve_key(name: str, database: int, epoch: int, everywhere: frozenset[str]) -> str:
    """Return the lock table key under which the Redis key `name` of a Redis database is stored.

    An odd `epoch` means that the databases are separate, so that keys outside database 0 get a prefix. The names in `everywhere`
    were locked before the separation and stay shared by all databases.
    """
    is_separate = database and epoch % 2 and name not in everywhere
    return f"redis-db/{database}/{name}" if is_separate else name


class Keyspace:
    """A mutable copy of the Redis keys, on which the model runs the commands of one atomic step.

    Commands that read a TTL measure it from the time `read_ms`.
    """

    def __init__(
        self, before: Observation, everywhere: frozenset[str], database: int, read_ms: int
    ) -> None:
        self.keys = dict(before.keys)
        self.written: set[str] = set()
        self._before, self._everywhere, self._database = before, everywhere, database
        self._read_ms = read_ms
        self._timed: set[str] = set()
        """The keys whose TTL was set in this step, and so has not begun to run."""

    def run(self, words: Words) -> Any:
        """Run one command and return its reply, or raise `Refusal`."""
        try:
            return self._run(words)
        except WrongType:
            return Failure("WRONGTYPE")
        except NotAnInteger:
            return Failure("ERR")

    def _run(self, words: Words) -> Any:
        match words:
            case ("EVAL", _, _, name, expected, *command):
                return self._run(tuple(command)) if self._read_string(name) == expected else -9
            case ("SET", name, value, *options):
                return self._set(name, value, options)
            case ("SETNX", name, value):
                return int(self._set(name, value, ["NX"]) == "OK")
            case ("MSETNX", *pairs) if any(map(self._get, pairs[::2])):
                return 0
            case ("MSET" | "MSETNX" as command_name, *pairs):
                for name, value in zip(pairs[::2], pairs[1::2], strict=True):
                    self._set(name, value, [])
                return "OK" if command_name == "MSET" else 1
            case ("DEL", *names):
                return sum(map(self._delete, names))
            case ("GETDEL", name):
                old = self._read_string(name)
                self._delete(name)
                return old
            case ("DELIFEQ", name, value):
                return int(self._read_string(name) == value and self._delete(name))
            case ("GETEX", name, *options):
                old, key = self._read_string(name), self._get(name)
                if key and (options[0] == "PX" or key.deadline_ms is not None):
                    self._put(name, key, int(options[1]) if options[1:] else None)
                return old
            case ("PEXPIRE", name, time, *conditions):
                return self._expire(name, int(time), conditions)
            case ("PEXPIREAT", name, time):
                return self._expire(name, int(time) - UNIX_MS, [])
            case ("PERSIST", name):
                key = self._get(name)
                if key is None or key.deadline_ms is None:
                    return 0
                self._put(name, key, None)
                return 1
            case ("INCR" | "INCRBY", name, *increment):
                return self._count(name, int(increment[0]) if increment else 1)
            case ("HINCRBY", name, field, increment):
                return self._increment(name, field, int(increment))
        return self._read(words)

    def _read(self, words: Words) -> Any:
        match words:
            case ("GET", name):
                return self._read_string(name)
            case ("MGET", *names):
                return [k.value if k and k.kind != "hash" else None for k in map(self._get, names)]
            case ("EXISTS", *names):
                return sum(self._get(name) is not None for name in names)
            case ("TYPE", name):
                key = self._get(name)
                return "none" if key is None else "hash" if key.kind == "hash" else "string"
            case ("PTTL" | "TTL" as command, name):
                if self._get(name) is None:
                    return -2
                left = self._remaining_ms(name)
                return (
                    -1 if left == math.inf else left if command == "PTTL" else (left + 500) // 1000
                )
            case ("FENCE", name, *values):
                key = self._get(name)
                if key is None or any(value != key.value for value in values):
                    return None
                if key.token is None:
                    raise Refusal
                return key.token
            case ("KEYS", pattern):
                return self._list(pattern)
            case ("SCAN", "0", "MATCH", pattern, "COUNT", _):
                return ["0", self._list(pattern)]
        raise ValueError(f"the model lacks the command {words}; add it to Keyspace")

    def _resolve(self, name: str) -> str:
        return resolve_key(name, self._database, self._before.epoch, self._everywhere)

    def _get(self, name: str) -> Key | None:
        return self.keys.get(self._resolve(name))

    def _read_string(self, name: str) -> str | None:
        key = self._get(name)
        if key and key.kind == "hash":
            raise WrongType
        return key.value if key else None

    def _list(self, pattern: str) -> list[str]:
        names = {key.rsplit("/", 1)[-1] for key in self.keys}
        ours = [name for name in names if (key := self._get(name)) and key.kind != "foreign"]
        return sorted(name for name in ours if fnmatchcase(name, pattern))

    def _remaining_ms(self, name: str) -> float:
        key = self._resolve(name)
        deadline_ms = self.keys[key].deadline_ms
        since_ms = self._before.now_ms if key in self._timed else self._read_ms
        return math.inf if deadline_ms is None else deadline_ms - since_ms

    def _store(self, name: str, key: Key | None) -> None:
        if (old := self._get(name)) and old.kind == "foreign":
            raise Refusal
        resolved = self._resolve(name)
        self.written.add(resolved)
        if key is None:
            del self.keys[resolved]
        else:
            self.keys[resolved] = key

    def _put(self, name: str, key: Key, ttl_ms: int | None) -> None:
        deadline_ms = None if ttl_ms is None else self._before.now_ms + ttl_ms
        self._store(name, key._replace(deadline_ms=deadline_ms))
        self._timed.add(self._resolve(name))

    def _delete(self, name: str) -> bool:
        if exists := self._get(name) is not None:
            self._store(name, None)
        return exists

    def _set(self, name: str, value: str, options: Sequence[str]) -> str | None:
        old = self._get(name)
        reply = self._read_string(name) if "GET" in options else None
        if ("NX" in options and old) or ("XX" in options and not old):
            return reply
        if "IFEQ" in options and self._read_string(name) != options[options.index("IFEQ") + 1]:
            return reply
        token = old.token if old and old.value == value else None
        key = Key(value, "string", old.deadline_ms if old else None, token)
        if "KEEPTTL" in options:
            self._store(name, key)
        else:
            self._put(name, key, int(options[-1]) if "PX" in options else None)
        return reply if "GET" in options else "OK"

    def _expire(self, name: str, ttl_ms: int, conditions: Sequence[str]) -> int:
        if (key := self._get(name)) is None:
            return 0
        left = self._remaining_ms(name)
        met = {
            "NX": left == math.inf,
            "XX": left < math.inf,
            "GT": ttl_ms > left,
            "LT": ttl_ms < left,
        }
        if not all(met[each] for each in conditions):
            return 0
        if ttl_ms > 0:
            self._put(name, key, ttl_ms)
        else:
            self._delete(name)
        return 1

    def _count(self, name: str, increment: int) -> int:
        text = self._read_string(name) or "0"
        if text == FOREIGN_VALUE:
            raise Refusal
        if not text.removeprefix("-").isdigit():
            raise NotAnInteger
        count = int(text) + increment
        self._set(name, str(count), ["KEEPTTL"])
        return count

    def _increment(self, name: str, field: str, increment: int) -> int:
        old = self._get(name) or Key(f"{field} (0)", "hash", None, None)
        if old.kind == "string":
            raise WrongType
        owner, _, text = old.value.partition(" ")
        if owner != field:
            raise Refusal
        count = int(text.strip("()")) + increment
        self._store(name, old._replace(value=f"{field} ({count})"))
        return count
