"""The commands that read, write and delete the value of a key.

The `lock-signal:` keys, which python-redis-lock uses to wake waiters, are not stored; the module `signals` emulates them.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from holdfast.table.operations import KEEP_TTL
from holdfast_coordinator.redis.commands import redisson
from holdfast_coordinator.redis.commands.arguments import (
    add_integers,
    parse_integer,
    quote_argument,
    syntax_error,
    wrong_argument_count,
)
from holdfast_coordinator.redis.commands.expiry import EXPIRY_OPTIONS, parse_expiry_option
from holdfast_coordinator.redis.errors import CommandError, RequestRefused, wrong_type_error
from holdfast_coordinator.redis.protocol import OK, Reply, StatusReply
from holdfast_coordinator.redis.signals import SIGNAL_PREFIX, find_stored_key, is_stored

if TYPE_CHECKING:
    from holdfast_coordinator.redis.view import KeyspaceView

_DIGEST_CONDITIONS: Final = (b"IFDEQ", b"IFDNE")
_VALUE_CONDITIONS: Final = (b"IFEQ", b"IFNE")

_SET_OPTIONS: Final = {
    **dict.fromkeys((b"NX", b"XX", *_VALUE_CONDITIONS, *_DIGEST_CONDITIONS), "condition"),
    **dict.fromkeys((*EXPIRY_OPTIONS, b"KEEPTTL"), "expiry"),
    b"GET": "get",
}
"""The options of SET, by group. The options of one group exclude each other."""

_GETEX_OPTIONS: Final = dict.fromkeys((*EXPIRY_OPTIONS, b"PERSIST"), "expiry")

_OPTIONS_WITH_ARGUMENT: Final = frozenset({*EXPIRY_OPTIONS, *_VALUE_CONDITIONS})


def _parse_options(words: list[bytes], groups: dict[bytes, str]) -> dict[str, tuple[bytes, bytes]]:
    """Return the chosen option of each group with its argument, or raise `CommandError`."""
    chosen: dict[str, tuple[bytes, bytes]] = {}
    rest = iter(words)
    for word in rest:
        option = word.upper()
        group = groups.get(option)
        if group is None or (group in chosen and chosen[group][0] != option):
            raise syntax_error()
        if option in _DIGEST_CONDITIONS:
            raise _digest_condition_refusal(option)
        argument = next(rest, None) if option in _OPTIONS_WITH_ARGUMENT else b""
        if argument is None:
            raise syntax_error()
        chosen[group] = (option, argument)
    return chosen


def _digest_condition_refusal(option: bytes) -> RequestRefused:
    return RequestRefused(f"REFUSED {quote_argument(option)} is not supported; use IFEQ or IFNE")


def read_string(view: KeyspaceView, name: bytes) -> bytes | None:
    """Return the value of a key, or None if it is free. Raise `CommandError` for a hash."""
    lock = find_stored_key(view, name)
    if lock is not None and lock.kind == "hash":
        raise wrong_type_error()
    return None if lock is None else lock.value


def _write_string(view: KeyspaceView, name: bytes, value: bytes, ttl_ms: int | None) -> None:
    if name.startswith(SIGNAL_PREFIX):
        raise RequestRefused(
            f"REFUSED names that start with {SIGNAL_PREFIX.decode()} are reserved for the signals of python-redis-lock"
        )
    view.set(name, value, ttl_ms)


def set_value(view: KeyspaceView, arguments: list[bytes]) -> Reply:
    """Handle SET with its conditions, expiry options and GET."""
    name, value, *words = arguments
    options = _parse_options(words, _SET_OPTIONS)
    expiry, time = options.get("expiry", (b"", b""))
    ttl_ms = parse_expiry_option(view, expiry, time, b"set") if expiry in EXPIRY_OPTIONS else None
    old = read_string(view, name) if "get" in options else None
    if "condition" in options and not _is_condition_met(view, name, *options["condition"]):
        return old
    if expiry == b"KEEPTTL":
        find_stored_key(view, name)
        _write_string(view, name, value, KEEP_TTL)
    elif ttl_ms is not None and ttl_ms <= 0:
        delete_keys(view, [name])
    else:
        _write_string(view, name, value, ttl_ms)
    return old if "get" in options else OK


def _is_condition_met(view: KeyspaceView, name: bytes, condition: bytes, expected: bytes) -> bool:
    if condition in _VALUE_CONDITIONS:
        return (read_string(view, name) == expected) == (condition == b"IFEQ")
    return (find_stored_key(view, name) is None) == (condition == b"NX")


def set_if_free(view: KeyspaceView, arguments: list[bytes]) -> Reply:
    """Handle SETNX."""
    return int(set_value(view, [*arguments, b"NX"]) is OK)


def set_with_ttl(view: KeyspaceView, arguments: list[bytes], *, option: bytes) -> Reply:
    """Handle SETEX or PSETEX."""
    name, time, value = arguments
    return set_value(view, [name, value, option, time])


def get_and_set(view: KeyspaceView, arguments: list[bytes]) -> Reply:
    """Handle GETSET."""
    return set_value(view, [*arguments, b"GET"])


def set_many(view: KeyspaceView, arguments: list[bytes], *, only_if_free: bool) -> Reply:
    """Handle MSET or MSETNX."""
    if len(arguments) % 2:
        raise wrong_argument_count(b"msetnx" if only_if_free else b"mset")
    names = arguments[::2]
    if only_if_free and any(find_stored_key(view, name) is not None for name in names):
        return 0
    for name, value in zip(names, arguments[1::2], strict=True):
        _write_string(view, name, value, None)
    return 1 if only_if_free else OK


def increment_counter(view: KeyspaceView, arguments: list[bytes]) -> Reply:
    """Handle INCR or INCRBY, which keep the key's TTL. Increments of one key share a commit only within a request or pipeline."""
    name, *words = arguments
    increment = parse_integer(words[0]) if words else 1
    value, lock = read_string(view, name), find_stored_key(view, name)
    if value is None or (lock is not None and lock.is_foreign):
        value = (
            b"0"  # the write to a foreign lock is refused, which says more than "not an integer"
        )
    count = add_integers(parse_integer(value), increment)
    _write_string(view, name, b"%d" % count, KEEP_TTL)
    view.has_incremented = True
    return count


def get_value(view: KeyspaceView, arguments: list[bytes]) -> Reply:
    """Handle GET."""
    return read_string(view, arguments[0])


def get_many(view: KeyspaceView, arguments: list[bytes]) -> Reply:
    """Handle MGET, which returns nil for a hash."""
    locks = [find_stored_key(view, name) for name in arguments]
    return [None if lock is None or lock.kind == "hash" else lock.value for lock in locks]


def get_substring(view: KeyspaceView, arguments: list[bytes]) -> Reply:
    """Handle GETRANGE, whose positions are inclusive and count from the end if negative."""
    start, end = map(parse_integer, arguments[1:])
    value = read_string(view, arguments[0]) or b""
    if end < start < 0:
        return b""
    start, end = (max(0, len(value) + each) if each < 0 else each for each in (start, end))
    return value[start : end + 1]


def get_length(view: KeyspaceView, arguments: list[bytes]) -> Reply:
    """Handle STRLEN."""
    return len(read_string(view, arguments[0]) or b"")


def get_and_delete(view: KeyspaceView, arguments: list[bytes]) -> Reply:
    """Handle GETDEL."""
    value = read_string(view, arguments[0])
    delete_keys(view, arguments)
    return value


def get_and_expire(view: KeyspaceView, arguments: list[bytes]) -> Reply:
    """Handle GETEX."""
    name, *words = arguments
    option, time = _parse_options(words, _GETEX_OPTIONS).get("expiry", (b"", b""))
    value, lock = read_string(view, name), find_stored_key(view, name)
    if lock is not None and option in EXPIRY_OPTIONS:
        view.expire(name, parse_expiry_option(view, option, time, b"getex"))
    elif lock is not None and option and lock.deadline_ms is not None:
        view.expire(name, None)
    return value


def count_existing_keys(view: KeyspaceView, arguments: list[bytes]) -> Reply:
    """Handle EXISTS."""
    return sum([find_stored_key(view, name) is not None for name in arguments])


def type_of_key(view: KeyspaceView, name: bytes) -> bytes:
    """Return the name of a key's Redis type."""
    lock = find_stored_key(view, name)
    return b"none" if lock is None else b"hash" if lock.kind == "hash" else b"string"


def get_type(view: KeyspaceView, arguments: list[bytes]) -> Reply:
    """Handle TYPE."""
    return StatusReply(type_of_key(view, arguments[0]).decode())


def delete_keys(view: KeyspaceView, arguments: list[bytes]) -> Reply:
    """Handle DEL or UNLINK."""
    return sum([view.delete(name) for name in arguments if is_stored(name)])


def delete_conditionally(view: KeyspaceView, arguments: list[bytes]) -> Reply:
    """Handle `DELEX key [IFEQ value | IFNE value]`."""
    name, *words = arguments
    if len(words) not in (0, 2):
        raise wrong_argument_count(b"delex")
    if words and (lock := find_stored_key(view, name)) is not None:
        if lock.kind == "hash":
            raise CommandError("ERR Key should be of string type if conditions are specified")
        condition = words[0].upper()
        if condition in _DIGEST_CONDITIONS:
            raise _digest_condition_refusal(condition)
        if condition not in _VALUE_CONDITIONS:
            raise syntax_error()
        if (lock.value == words[1]) != (condition == b"IFEQ"):
            return 0
    return delete_keys(view, [name])


def delete_if_equal(view: KeyspaceView, arguments: list[bytes]) -> Reply:
    """Handle Valkey's `DELIFEQ key value`."""
    name, value = arguments
    return int(read_string(view, name) == value and view.delete(name))


def get_fence(view: KeyspaceView, arguments: list[bytes]) -> Reply:
    """Handle `FENCE key [holder]`: return the fencing token, or None unless the lock has this value or Redisson owner."""
    lock = view.get(arguments[0])
    if lock is None:
        return None
    for holder in arguments[1:]:
        if holder != lock.value and redisson.read_hold_count(lock, holder) is None:
            return None
    if lock.token is None and not lock.is_foreign:
        raise RequestRefused(
            "REFUSED a lock gets its fence when it is committed; send FENCE after the script or transaction that takes it"
        )
    return lock.token
