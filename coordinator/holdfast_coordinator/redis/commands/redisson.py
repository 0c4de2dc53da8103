"""Support for Redisson's reentrant locks: a hash whose single field maps a thread to its hold count.

HINCRBY, HEXISTS, HGET                    operate on a lock with the value "thread (1)"
PUBLISH redisson_lock__channel:{lock} 0   announces a release; `signals` wakes the waiters
"""

from __future__ import annotations

import re
from typing import TYPE_CHECKING, Final

from holdfast.table.operations import KEEP_TTL
from holdfast_coordinator.redis.commands.arguments import add_integers, parse_integer
from holdfast_coordinator.redis.errors import RequestRefused, wrong_type_error
from holdfast_coordinator.redis.redisson_names import list_channel_locks
from holdfast_coordinator.redis.signals import is_stored

if TYPE_CHECKING:
    from holdfast_coordinator.redis.protocol import Reply
    from holdfast_coordinator.redis.view import KeyspaceView, KeyState

_OWNER_AND_COUNT: Final = re.compile(rb"(.*) \((-?[0-9]{1,19})\)", re.DOTALL)


def increment_hold_count(view: KeyspaceView, arguments: list[bytes]) -> Reply:
    """Handle `HINCRBY key field count` by changing the hold count of a reentrant lock, which keeps its fence."""
    name, field, text = arguments
    increment, lock = parse_integer(text), _read_hash(view, name)
    count = 0 if lock is None else read_hold_count(lock, field)
    if count is None:
        raise RequestRefused(
            "REFUSED this port serves locks: a hash has one field, the owner's integer hold count as in Redisson's RLock"
        )
    count = add_integers(count, increment)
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


def publish_release(view: KeyspaceView, arguments: list[bytes]) -> Reply:
    """Handle PUBLISH, which serves only Redisson's unlock messages, and returns 0. Subscribers are woken once the lock is free."""
    locks = list_channel_locks(arguments[0])
    if not locks:
        raise RequestRefused(
            "REFUSED this port serves locks, not messages; PUBLISH is supported only for the channels of Redisson's locks"
        )
    view.announced_releases.append(locks)
    return 0


def read_hold_count(lock: KeyState, field: bytes) -> int | None:
    """Return the hold count of a reentrant lock, or None if `field` is not its owner."""
    found = None if lock.kind == "string" else _OWNER_AND_COUNT.fullmatch(lock.value)
    return int(found[2]) if found and found[1] == field else None


def _read_hash(view: KeyspaceView, name: bytes) -> KeyState | None:
    if not is_stored(name):
        raise RequestRefused(
            "REFUSED this name is reserved for a lock library and cannot be a hash"
        )
    lock = view.get(name)
    if lock is not None and lock.kind == "string":
        raise wrong_type_error()
    return lock
