"""The rows of `holdfast_generations`. A generation is the version of a key's idempotency key, which an operator can renew.

`table/once/generations.py` has the rules. Invariant: a generation is written or deleted only while its key's row in
`holdfast_locks` is locked, so a generation cannot vanish while a `once` attempt is using it.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from sqlalchemy import bindparam, select, update

from holdfast.stores.sql.connections.pipeline import Rows, send
from holdfast.stores.sql.dialect import get_dialect
from holdfast.stores.sql.schema.statements import SOME_KEYS
from holdfast.stores.sql.schema.tables import generations, now_ms
from holdfast.table.once.generations import RETAIN_MS

if TYPE_CHECKING:
    from collections.abc import Collection, Sequence

    from sqlalchemy import Connection

_GENERATION_OF_KEY: Final = select(generations.c.generation).where(
    generations.c.key == bindparam("a_key")
)

_EXTEND: Final = (
    update(generations)
    .where(generations.c.key.in_(SOME_KEYS))
    .values(expires_ms=now_ms() + RETAIN_MS)
)


def send_generation_query(connection: Connection, key: str) -> Rows:
    """Query the idempotency key version of the lock `key`. There is no row if the lock still uses its original idempotency key."""
    return send(connection, _GENERATION_OF_KEY, {"a_key": key})


def read_generations(connection: Connection, keys: Sequence[str]) -> dict[str, int]:
    """Return the idempotency key version of each of `keys`. Omit keys that still use their original idempotency key."""
    query = select(generations).where(get_dialect(connection).is_listed(generations.c.key, keys))
    return {each.key: each.generation for each in connection.execute(query)}


def start_generation(connection: Connection, key: str, generation: int) -> None:
    """Store `generation` as the idempotency key version of `key`, so that later attempts send a new idempotency key."""
    values = {"generation": generation, "expires_ms": now_ms() + RETAIN_MS}
    connection.execute(
        get_dialect(connection).build_upsert(generations, {"key": key, **values}, *values)
    )


def extend_generations(connection: Connection, keys: Collection[str]) -> None:
    """Postpone the expiry of any idempotency key versions stored for `keys` until `RETAIN_MS` from now."""
    if keys:
        send(connection, _EXTEND, {"some_keys": list(keys)})
