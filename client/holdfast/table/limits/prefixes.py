"""Key prefix matching that understands Redis databases: the prefix `payments/` also covers `redis-db/2/payments/1`.

Access rights, quotas and rate limits all use this rule, so a tenant's quota counts every key that the tenant may access. Replicas
apply the rule from format level 8 on, so changing the rule needs a new format level.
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
    """Return whether `prefix` is meant to match Redis database names, which is so if it is empty or starts with `redis-db`."""
    return not prefix or prefix.startswith(DATABASE_PREFIX.removesuffix("/"))
