"""The supported Redis key commands, implemented on a `KeyspaceView` without I/O.

`COMMANDS` is the single list of these commands for requests, transactions and scripts. Redis features that do not map to
locks (lists, counters, absolute expiry times) are rejected with an explanation.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import TYPE_CHECKING, Final

from holdfast_coordinator.redis import redisson
from holdfast_coordinator.redis.protocol import OK, Reply
from holdfast_coordinator.redis.signals import lock_name_from_signal_key
from holdfast_coordinator.redis.view import CommandError

if TYPE_CHECKING:
    from holdfast_coordinator.redis.view import KeyspaceView

_INTEGER_DIGITS_MAX: Final = 15

_NO_LISTING_HINT: Final = (
    "this port does not list locks; use `holdfast ls`, or GET, TTL and EXISTS for a single lock"
)
_SINGLE_SERVER_HINT: Final = (
    "this port acts as a single server: use one address, without Redis Cluster or Sentinel mode"
)
_UNSUPPORTED_COMMAND_HINTS: Final = dict.fromkeys(
    (b"KEYS", b"SCAN", b"DBSIZE", b"RANDOMKEY"), _NO_LISTING_HINT
) | {
    b"CLUSTER": _SINGLE_SERVER_HINT,
    b"SENTINEL": _SINGLE_SERVER_HINT,
}
"""Error messages for unsupported commands that have an alternative.

The rueidis client falls back to single-server mode if the reply to CLUSTER contains the word `cluster`.
"""

Command = Callable[["KeyspaceView", list[bytes]], Reply]


def execute_command(view: KeyspaceView, arguments: list[bytes]) -> Reply:
    """Run one Redis command against `view` and return its reply, or raise `CommandError`."""
    name = arguments[0].upper()
    found = COMMANDS.get(name)
    if found is None:
        if name in _UNSUPPORTED_COMMAND_HINTS:
            raise CommandError(f"ERR {_UNSUPPORTED_COMMAND_HINTS[name]}")
        raise CommandError(
            f"ERR unknown command '{quote_argument(name)}': this port serves locks (SET NX PX, GET, PEXPIRE, DEL, scripts over "
            "them), not other data; docs/guide/redis-port.md lists the supported commands"
        )
    command, count_min, count_max = found
    if not count_min <= len(arguments) - 1 <= count_max:
        raise CommandError(
            f"ERR wrong number of arguments for '{quote_argument(name).lower()}' command"
        )
    return command(view, arguments[1:])


def quote_argument(name: bytes) -> str:
    """Truncate and decode a client's argument for use in an error message."""
    return name[:32].decode("ascii", "replace")


def parse_integer(text: bytes) -> int:
    """Parse a decimal command argument, or raise `CommandError`."""
    digits = text.removeprefix(b"-")
    if not digits.isdigit() or len(digits) > _INTEGER_DIGITS_MAX:
        raise CommandError("ERR value is not an integer or out of range")
    return int(text)


def require_argument_count(arguments: list[bytes], count: int, command: str) -> list[bytes]:
    """Return `arguments` if there are exactly `count` of them, or raise `CommandError`."""
    if len(arguments) != count:
        raise CommandError(f"ERR wrong number of arguments for '{command}' command")
    return arguments


def _set(view: KeyspaceView, arguments: list[bytes]) -> Reply:
    key, text, *options = arguments
    if key.startswith(redisson.LATCH_PREFIX):
        return OK
    ttl_ms: int | None = None
    keeps_ttl = returns_old = False
    condition: tuple[bytes, bytes] | None = None
    while options:
        option = options.pop(0).upper()
        if option in (b"NX", b"XX") and condition is None:
            condition = (option, b"")
        elif option in (b"IFEQ", b"IFNE") and condition is None and options:
            condition = (option, options.pop(0))
        elif option in (b"EX", b"PX") and ttl_ms is None and not keeps_ttl and options:
            ttl_ms = _parse_ttl_ms(options.pop(0), "set", seconds=option == b"EX")
        elif option == b"KEEPTTL" and ttl_ms is None:
            keeps_ttl = True
        elif option == b"GET":
            returns_old = True
        elif option in (b"EXAT", b"PXAT"):
            raise CommandError(
                "ERR absolute expiry times (EXAT, PXAT) are not supported; use EX or PX"
            )
        else:
            raise CommandError("ERR syntax error")
    lock = view.get(key)
    old = None if lock is None else lock.text
    match condition:
        case (b"NX", _):
            is_met = lock is None
        case (b"XX", _):
            is_met = lock is not None
        case (b"IFEQ", value):
            is_met = old == value
        case (b"IFNE", value):
            is_met = old != value
        case _:
            is_met = True
    if is_met:
        view.set(key, text, view.remaining_ms(key) if keeps_ttl else ttl_ms)
    if returns_old:
        return old
    return OK if is_met else None


def _parse_ttl_ms(text: bytes, command: str, *, seconds: bool) -> int:
    time_ms = parse_integer(text) * (1000 if seconds else 1)
    if time_ms <= 0:
        raise CommandError(f"ERR invalid expire time in '{command}' command")
    return time_ms


def _set_if_free(view: KeyspaceView, arguments: list[bytes]) -> Reply:
    return int(_set(view, [*arguments, b"NX"]) is OK)


def _set_with_ttl(view: KeyspaceView, arguments: list[bytes], option: bytes) -> Reply:
    key, time, text = arguments
    return _set(view, [key, text, option, time])


def _set_many(view: KeyspaceView, arguments: list[bytes], *, only_if_free: bool) -> Reply:
    if len(arguments) % 2:
        raise CommandError("ERR wrong number of arguments")
    names = arguments[::2]
    if only_if_free and any(view.get(name) is not None for name in names):
        return 0
    for name, text in zip(names, arguments[1::2], strict=True):
        view.set(name, text, None)
    return 1 if only_if_free else OK


def _get(view: KeyspaceView, arguments: list[bytes]) -> Reply:
    lock = None if _is_signal_or_latch_key(arguments[0]) else view.get(arguments[0])
    return None if lock is None else lock.text


def _get_many(view: KeyspaceView, arguments: list[bytes]) -> Reply:
    return [_get(view, [name]) for name in arguments]


def _get_substring(view: KeyspaceView, arguments: list[bytes]) -> Reply:
    text = _get(view, arguments[:1])
    if not isinstance(text, bytes):
        return b""
    begin, end = (max(0, len(text) + n) if n < 0 else n for n in map(parse_integer, arguments[1:]))
    return text[begin : end + 1]


def _count_existing_keys(view: KeyspaceView, arguments: list[bytes]) -> Reply:
    return sum([view.get(name) is not None for name in arguments])


def _get_ttl(view: KeyspaceView, arguments: list[bytes], *, seconds: bool) -> Reply:
    remaining_ms = view.remaining_ms(arguments[0])
    if view.get(arguments[0]) is None:
        return -2
    if remaining_ms is None:
        return -1
    return (remaining_ms + 500) // 1000 if seconds else remaining_ms


def _expire(view: KeyspaceView, arguments: list[bytes], *, seconds: bool) -> Reply:
    if len(arguments) > 2:
        raise CommandError(
            "ERR the options NX, XX, GT and LT of EXPIRE are not supported; omit them"
        )
    time_ms = parse_integer(arguments[1]) * (1000 if seconds else 1)
    if lock_name_from_signal_key(arguments[0]) is not None:
        return 1
    if view.get(arguments[0]) is None:
        return 0
    if time_ms <= 0:
        return int(view.delete(arguments[0]))
    view.expire(arguments[0], time_ms)
    return 1


def _remove_ttl(view: KeyspaceView, arguments: list[bytes]) -> Reply:
    if view.remaining_ms(arguments[0]) is None:
        return 0
    view.expire(arguments[0], None)
    return 1


def _delete(view: KeyspaceView, arguments: list[bytes]) -> Reply:
    return sum([view.delete(name) for name in arguments if not _is_signal_or_latch_key(name)])


def _is_signal_or_latch_key(name: bytes) -> bool:
    """Return whether `name` is a lock library's signal or latch key, which is not stored."""
    return lock_name_from_signal_key(name) is not None or name.startswith(redisson.LATCH_PREFIX)


def _ignore_unlock_publish(_view: KeyspaceView, arguments: list[bytes]) -> Reply:
    """Accept and discard a Redisson unlock message; subscribers are notified from the lock table instead."""
    if redisson.lock_name_from_channel(arguments[0]) is None:
        raise CommandError(
            "ERR this port serves locks, not messages; PUBLISH is supported only for the channels of Redisson's locks"
        )
    return 0


def _ignore_signal_push(_view: KeyspaceView, arguments: list[bytes]) -> Reply:
    """Accept and discard a python-redis-lock signal; waiters are notified from the lock table instead."""
    if lock_name_from_signal_key(arguments[0]) is None:
        raise CommandError(
            "ERR this port serves locks, not lists; LPUSH is supported only for the signals of python-redis-lock"
        )
    return 1


def _handle_delex(view: KeyspaceView, arguments: list[bytes]) -> Reply:
    """Handle `DELEX key [IFEQ value | IFNE value]`, a conditional delete."""
    if len(arguments) == 1:
        return _delete(view, arguments)
    if len(arguments) != 3 or arguments[1].upper() not in (b"IFEQ", b"IFNE"):
        raise CommandError("ERR syntax error; DELEX key [IFEQ value | IFNE value]")
    lock = view.get(arguments[0])
    is_equal = lock is not None and lock.text == arguments[2]
    if lock is None or is_equal != (arguments[1].upper() == b"IFEQ"):
        return 0
    return int(view.delete(arguments[0]))


def release_if_owner(view: KeyspaceView, name: bytes, text: bytes) -> Reply:
    """Delete the lock `name` if its value equals `text`, and return the number of deleted keys."""
    if _is_signal_or_latch_key(name):
        return 0
    lock = view.get(name)
    return int(lock is not None and lock.text == text and view.delete(name))


def _delete_if_equal(view: KeyspaceView, arguments: list[bytes]) -> Reply:
    return _handle_delex(view, [arguments[0], b"IFEQ", arguments[1]])


def _get_fence(view: KeyspaceView, arguments: list[bytes]) -> Reply:
    """Handle `FENCE key [value]`: return the fencing token, or None if the lock is free or has another value."""
    lock = view.get(arguments[0])
    if lock is None or (len(arguments) > 1 and lock.text != arguments[1]):
        return None
    return lock.fence


KEYS_MAX: Final = 64

COMMANDS: Final[dict[bytes, tuple[Command, int, int]]] = {
    b"SET": (_set, 2, 10),
    b"SETNX": (_set_if_free, 2, 2),
    b"SETEX": (lambda view, arguments: _set_with_ttl(view, arguments, b"EX"), 3, 3),
    b"PSETEX": (lambda view, arguments: _set_with_ttl(view, arguments, b"PX"), 3, 3),
    b"MSET": (partial(_set_many, only_if_free=False), 2, 2 * KEYS_MAX),
    b"MSETNX": (partial(_set_many, only_if_free=True), 2, 2 * KEYS_MAX),
    b"GET": (_get, 1, 1),
    b"MGET": (_get_many, 1, KEYS_MAX),
    b"GETRANGE": (_get_substring, 3, 3),
    b"EXISTS": (_count_existing_keys, 1, KEYS_MAX),
    b"TTL": (partial(_get_ttl, seconds=True), 1, 1),
    b"PTTL": (partial(_get_ttl, seconds=False), 1, 1),
    b"EXPIRE": (partial(_expire, seconds=True), 2, 3),
    b"PEXPIRE": (partial(_expire, seconds=False), 2, 3),
    b"PERSIST": (_remove_ttl, 1, 1),
    b"DEL": (_delete, 1, KEYS_MAX),
    b"UNLINK": (_delete, 1, KEYS_MAX),
    b"LPUSH": (_ignore_signal_push, 2, 2),
    b"HINCRBY": (redisson.increment_hold_count, 3, 3),
    b"HGET": (redisson.get_hold_count, 2, 2),
    b"HEXISTS": (redisson.check_lock_owner, 2, 2),
    b"PUBLISH": (_ignore_unlock_publish, 2, 2),
    b"DELEX": (_handle_delex, 1, 3),
    b"DELIFEQ": (_delete_if_equal, 2, 2),
    b"FENCE": (_get_fence, 1, 2),
}
"""The handler of each Redis command, with its minimum and maximum argument count."""
