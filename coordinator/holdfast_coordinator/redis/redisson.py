"""Support for Redisson's reentrant locks: a hash whose single field maps a thread to its hold count.

    HINCRBY, HEXISTS, HGET                    operate on a lock with the value "thread (1)"
    PUBLISH redisson_lock__channel:{lock} 0   is discarded; `signals` wakes the waiters
    redisson_unlock_latch:{lock}:request      is not stored

Redisson uses the latch key to recognize a retried unlock whose first response was lost. Without it, such a retry reports
that the client does not hold the lock.
"""

from __future__ import annotations

import re
from typing import TYPE_CHECKING, Final

from holdfast.table.operations import KEEP_TTL
from holdfast_coordinator.redis.arguments import INTEGER_MAX, parse_integer
from holdfast_coordinator.redis.errors import CommandError, RequestRefused, wrong_type_error
from holdfast_coordinator.redis.signals import is_stored

if TYPE_CHECKING:
    from holdfast_coordinator.redis.protocol import Reply
    from holdfast_coordinator.redis.view import KeyspaceView, KeyState

CHANNEL_PREFIX: Final = b"redisson_lock__channel:"

_OWNER_AND_COUNT: Final = re.compile(rb"(.*) \((-?[0-9]{1,19})\)", re.DOTALL)


def lock_name_from_channel(channel: bytes) -> bytes | None:
    """Return the lock name for a Redisson channel, or None for any other channel."""
    if not channel.startswith(CHANNEL_PREFIX):
        return None
    name = channel[len(CHANNEL_PREFIX) :]
    # Redisson wraps a name in braces unless it already contains some.
    return name[1:-1] if name[:1] == b"{" and name.find(b"}") == len(name) - 1 else name


def increment_hold_count(view: KeyspaceView, arguments: list[bytes]) -> Reply:
    """Handle `HINCRBY key field count` by changing the hold count of a reentrant lock, which keeps its fence."""
    name, field, text = arguments
    increment, lock = parse_integer(text), _read_hash(view, name)
    count = 0 if lock is None else read_hold_count(lock, field)
    if count is None:
        raise RequestRefused(
            "ERR this port serves locks: a hash has one field, the owner's integer hold count as in Redisson's RLock"
        )
    count += increment
    if not -INTEGER_MAX - 1 <= count <= INTEGER_MAX:
        raise CommandError("ERR increment or decrement would overflow")
    view.set(name, b"%b (%d)" % (field, count), KEEP_TTL, "hash")
    return count


def get_hold_count(view: KeyspaceView, arguments: list[bytes]) -> Reply:
    """Handle `HGET key field` by returning the owner's hold count, or None."""
    lock = _read_hash(view, arguments[0])
    count = None if lock is None else read_hold_count(lock, arguments[1])
    return None if count is None else b"%d" % count


def check_lock_owner(view: KeyspaceView, arguments: list[bytes]) -> Reply:
    """Handle `HEXISTS key field` by returning 1 if `field` owns the lock."""
    return int(get_hold_count(view, arguments) is not None)


def ignore_unlock_message(_view: KeyspaceView, arguments: list[bytes]) -> Reply:
    """Handle PUBLISH by discarding Redisson's unlock message; subscribers are notified from the lock table instead."""
    if lock_name_from_channel(arguments[0]) is None:
        raise RequestRefused(
            "ERR this port serves locks, not messages; PUBLISH is supported only for the channels of Redisson's locks"
        )
    return 0


def read_hold_count(lock: KeyState, field: bytes) -> int | None:
    """Return the hold count of a reentrant lock, or None if `field` is not its owner."""
    found = None if lock.kind == "string" else _OWNER_AND_COUNT.fullmatch(lock.value)
    return int(found[2]) if found and found[1] == field else None


def _read_hash(view: KeyspaceView, name: bytes) -> KeyState | None:
    if not is_stored(name):
        raise RequestRefused("ERR this name is reserved for a lock library and cannot be a hash")
    lock = view.get(name)
    if lock is not None and lock.kind == "string":
        raise wrong_type_error()
    return lock
