"""The commands that read and change the TTL of a key.

An absolute expiry time is converted into a TTL with the wall clock of the node that receives it. After that only cluster time
counts, as for every lease.
"""

from __future__ import annotations

import math
from typing import TYPE_CHECKING, Final

from holdfast_coordinator.redis.commands.arguments import INTEGER_MAX, parse_integer, quote_argument
from holdfast_coordinator.redis.errors import CommandError
from holdfast_coordinator.redis.signals import SIGNAL_PREFIX, find_stored_key, has_pushed_signal

if TYPE_CHECKING:
    from holdfast_coordinator.redis.protocol import Reply
    from holdfast_coordinator.redis.view import KeyspaceView, KeyState

EXPIRY_OPTIONS: Final = (b"EX", b"PX", b"EXAT", b"PXAT")


def parse_expiry_option(view: KeyspaceView, option: bytes, time: bytes, command: bytes) -> int:
    """Return the TTL in milliseconds for one of the `EXPIRY_OPTIONS`. It is not positive for a time in the past."""
    number = parse_integer(time)
    if number <= 0:
        raise _invalid_time_error(command)
    return _convert_to_ttl_ms(view, option, number, command)


def _convert_to_ttl_ms(view: KeyspaceView, option: bytes, number: int, command: bytes) -> int:
    time_ms = number * 1000 if option.startswith(b"EX") else number
    ttl_ms = time_ms - view.unix_ms if option.endswith(b"AT") else time_ms
    if time_ms < -INTEGER_MAX - 1 or ttl_ms + view.unix_ms > INTEGER_MAX:
        raise _invalid_time_error(command)
    return ttl_ms


def _invalid_time_error(command: bytes) -> CommandError:
    return CommandError(f"ERR invalid expire time in '{command.decode()}' command")


def expire_key(view: KeyspaceView, arguments: list[bytes], *, option: bytes) -> Reply:
    """Handle EXPIRE, PEXPIRE, EXPIREAT or PEXPIREAT; `option` is the option of SET that has the same unit."""
    name, time, *words = arguments
    conditions = {word.upper() for word in words}
    if unknown := conditions - {b"NX", b"XX", b"GT", b"LT"}:
        raise CommandError(f"ERR Unsupported option {quote_argument(min(unknown))}")
    if (b"NX" in conditions and len(conditions) > 1) or conditions >= {b"GT", b"LT"}:
        raise CommandError("ERR NX and XX, GT or LT options at the same time are not compatible")
    ttl_ms = _convert_to_ttl_ms(view, option, parse_integer(time), b"expire")
    if name.startswith(SIGNAL_PREFIX):
        return int(has_pushed_signal(view, name))
    lock = find_stored_key(view, name)
    if lock is None or not all(_is_condition_met(view, lock, each, ttl_ms) for each in conditions):
        return 0
    view.expire(name, ttl_ms)
    return 1


def _is_condition_met(view: KeyspaceView, lock: KeyState, condition: bytes, ttl_ms: int) -> bool:
    if condition in (b"NX", b"XX"):
        return (lock.deadline_ms is None) == (condition == b"NX")
    remaining_ms = view.remaining_ms(lock)
    current = math.inf if remaining_ms is None else remaining_ms
    return ttl_ms > current if condition == b"GT" else ttl_ms < current


def remove_ttl(view: KeyspaceView, arguments: list[bytes]) -> Reply:
    """Handle PERSIST."""
    lock = find_stored_key(view, arguments[0])
    if lock is None or lock.deadline_ms is None:
        return 0
    view.expire(arguments[0], None)
    return 1


def get_ttl(view: KeyspaceView, arguments: list[bytes], *, unit_ms: int) -> Reply:
    """Handle TTL or PTTL: -2 for a free key, and -1 for one without a TTL."""
    lock = find_stored_key(view, arguments[0])
    if lock is None:
        return -2
    remaining_ms = view.remaining_ms(lock)
    return -1 if remaining_ms is None else (remaining_ms + unit_ms // 2) // unit_ms
