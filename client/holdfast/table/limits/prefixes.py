"""The rule by which the key prefix of a right, a quota or a rate limit applies to the keys of Redis databases.

The three share it, so that a tenant's quota counts every key that its rights allow. The lock table uses it from format level 8
on, so changing it needs a new level.
"""

from __future__ import annotations

from holdfast.table.redis.redis_keys import (
    DATABASE_PREFIX,
    has_database_prefix,
    strip_database_prefix,
)


def covers_key(prefix: str, key: str) -> bool:
    """Return whether `prefix` applies to `key`; `payments/` and `redis-db/2/` both cover `redis-db/2/payments/1`."""
    if not has_database_prefix(key):
        return key.startswith(prefix)
    return strip_database_prefix(key).startswith(prefix) or (
        names_databases(prefix) and key.startswith(prefix)
    )


def names_databases(prefix: str) -> bool:
    """Return whether a key prefix is empty or starts with `redis-db`. A prefix such as `re` matches `redis-db/` by accident."""
    return not prefix or prefix.startswith(DATABASE_PREFIX.removesuffix("/"))
