"""Support for Redisson's reentrant locks: a hash whose single field maps a thread to its hold count.

    HINCRBY, HEXISTS, HGET                    operate on a lock with the value "thread (1)"
    PUBLISH redisson_lock__channel:{lock} 0   is discarded; `signals` wakes the waiters
    redisson_unlock_latch:{lock}:request      is not stored

Redisson uses the latch key to recognize a retried unlock whose first response was lost. Without it, such a retry reports
that the client does not hold the lock.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from holdfast_coordinator.redis.view import CommandError

if TYPE_CHECKING:
    from holdfast_coordinator.redis.protocol import Reply
    from holdfast_coordinator.redis.view import KeyspaceView

CHANNEL_PREFIX: Final = b"redisson_lock__channel:"
LATCH_PREFIX: Final = b"redisson_unlock_latch:"


def lock_name_from_channel(channel: bytes) -> bytes | None:
    """Return the lock name for a Redisson channel, or None for any other channel."""
    if not channel.startswith(CHANNEL_PREFIX):
        return None
    name = channel[len(CHANNEL_PREFIX) :]
    # Redisson wraps a name in braces unless it already contains some.
    return name[1:-1] if name[:1] == b"{" and name.find(b"}") == len(name) - 1 else name


def increment_hold_count(view: KeyspaceView, arguments: list[bytes]) -> Reply:
    """Handle `HINCRBY key field count` by changing the hold count of a reentrant lock."""
    name, field, increment = arguments
    lock = view.get(name)
    hold_count = 0 if lock is None else _parse_hold_count(lock.text, field)
    if hold_count is None or not increment.removeprefix(b"-").isdigit():
        raise CommandError(
            "ERR this port serves locks: a hash has one field, the owner's integer hold count as in Redisson's RLock"
        )
    hold_count += int(increment)
    view.set(
        name, b"%b (%d)" % (field, hold_count), None if lock is None else view.remaining_ms(name)
    )
    return hold_count


def get_hold_count(view: KeyspaceView, arguments: list[bytes]) -> Reply:
    """Handle `HGET key field` by returning the owner's hold count, or None."""
    lock = view.get(arguments[0])
    hold_count = None if lock is None else _parse_hold_count(lock.text, arguments[1])
    return None if hold_count is None else b"%d" % hold_count


def check_lock_owner(view: KeyspaceView, arguments: list[bytes]) -> Reply:
    """Handle `HEXISTS key field` by returning 1 if `field` owns the lock."""
    return int(get_hold_count(view, arguments) is not None)


def _parse_hold_count(text: bytes, field: bytes) -> int | None:
    """Parse the hold count from a lock's value; return None if `field` is not the owner."""
    owner, _, count = text.rpartition(b" ")
    digits = count[1:-1]
    return (
        int(digits) if owner == field and count == b"(%b)" % digits and digits.isdigit() else None
    )
