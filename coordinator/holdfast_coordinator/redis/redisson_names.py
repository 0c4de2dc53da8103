"""The names that Redisson derives from the name of a lock.

    redisson_lock__channel:{NAME}          the channel on which a release is announced
    redisson_unlock_latch:{NAME}:REQUEST   a key that records an unlock, so that a resent one is not counted twice
    redisson_lock_token:{NAME}             the counter of an `RFencedLock`

Redisson adds the braces only if the name contains no `{`. The locks `k` and `{k}` therefore have the same derived names.
The two helper keys need only the right for their lock, and count towards the limit of keys.
"""

from __future__ import annotations

import hashlib
from typing import Final

from holdfast import wire
from holdfast.table.redis.redis_keys import LATCH_PREFIX, add_database_prefix
from holdfast_coordinator.redis.commands.arguments import DATABASE_MAX

CHANNEL_PREFIX: Final = b"redisson_lock__channel:"

_DERIVED_KEY_PREFIXES: Final = (LATCH_PREFIX, "redisson_lock_token:")
_DERIVED_KEY_BYTES_MAX: Final = wire.KEY_BYTES_MAX - len(add_database_prefix(DATABASE_MAX, ""))


def list_channel_locks(channel: bytes) -> list[bytes]:
    """Return the names of the locks whose release Redisson announces on `channel`, or an empty list for any other channel."""
    if not channel.startswith(CHANNEL_PREFIX):
        return []
    name = channel.removeprefix(CHANNEL_PREFIX)
    may_be_wrapped = name.rfind(b"{") == 0 and name.endswith(b"}")
    return [name[1:-1], name] if may_be_wrapped else [name]


def has_prefix(name: str, prefixes: tuple[str, ...]) -> bool:
    """Return whether `name`, or the lock name from which Redisson derived `name`, starts with one of `prefixes`."""
    if name.startswith(prefixes):
        return True
    if not name.startswith(_DERIVED_KEY_PREFIXES):
        return False
    rest = name.partition(":")[2]
    unwrapped = rest[1:].rpartition("}")[0] if rest.rfind("{") == 0 else rest
    return rest.startswith(prefixes) or unwrapped.startswith(prefixes)


def shorten_derived_key(name: str) -> str:
    """Shorten a Redisson helper key of over 492 bytes with a hash, so that a lock with a long name can still be released."""
    if not name.startswith(_DERIVED_KEY_PREFIXES):
        return name
    encoded = name.encode()
    if len(encoded) <= _DERIVED_KEY_BYTES_MAX:
        return name
    end = "}" + hashlib.sha256(encoded).hexdigest()
    return encoded[: _DERIVED_KEY_BYTES_MAX - len(end)].decode(errors="ignore") + end
