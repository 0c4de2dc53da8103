"""Reading and advancing a SQL store's fencing token counter: a sequence on PostgreSQL, a column of `holdfast_store` on SQLite.

Invariant: the counter never moves backwards.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

import sqlalchemy as sa

from holdfast.stores.sql.schema.namespaces import get_schema, quote
from holdfast.stores.sql.schema.tables import locks, store, tokens

if TYPE_CHECKING:
    from collections.abc import Sequence

    from sqlalchemy import Connection

DRAWN_MAX: Final = 1_000_000
"""The most tokens that a role without the right to `setval` skips by calling `nextval`, which takes less than a second."""


def qualify_name(connection: Connection, name: str) -> str:
    """Prefix the table or sequence `name` with the store's schema, if there is one, for use in raw SQL."""
    schema = get_schema(connection)
    return name if schema is None else f"{quote(schema)}.{name}"


def read_last_token(connection: Connection) -> int:
    """Return a number that is at least the highest token issued so far."""
    if connection.dialect.name == "sqlite":
        return int(connection.execute(sa.select(store.c.token)).scalar_one())
    last = sa.func.pg_sequence_last_value(qualify_name(connection, tokens.name))
    return int(connection.execute(sa.select(last)).scalar() or 0)


def draw_tokens(connection: Connection, count: int) -> Sequence[int]:
    """Advance the token counter, and return `count` new fencing tokens."""
    if connection.dialect.name == "sqlite":
        drawing = sa.update(store).values(token=store.c.token + count).returning(store.c.token)
        last = connection.execute(drawing).scalar_one()
        return range(last - count + 1, last + 1)
    query = sa.select(tokens.next_value()).select_from(sa.func.generate_series(1, count))
    return connection.execute(query).scalars().all()


def raise_token_floor(connection: Connection, floor: int) -> bool:
    """Make all later tokens greater than `floor`. Return False, without a change, if the role may not move the counter so far.

    Call this before locking any row. On PostgreSQL it locks a table to block grants while it reads and then sets the sequence.
    Otherwise, setting the sequence after a concurrent grant could move it backwards.
    """
    if connection.dialect.name == "sqlite":
        connection.execute(sa.update(store).where(store.c.token < floor).values(token=floor))
        return True
    gap = floor - read_last_token(connection)
    if gap <= 0:
        return True
    sequence = qualify_name(connection, tokens.name)
    if connection.execute(sa.select(sa.func.has_sequence_privilege(sequence, "UPDATE"))).scalar():
        locking = f"LOCK TABLE {qualify_name(connection, locks.name)} IN SHARE ROW EXCLUSIVE MODE"
        connection.exec_driver_sql(locking, execution_options={"no_parameters": True})
        if connection.execute(sa.select(tokens.next_value())).scalar_one() < floor:
            connection.execute(sa.select(sa.func.setval(sequence, sa.cast(floor, sa.BigInteger))))
    elif gap <= DRAWN_MAX:
        drawn = sa.select(sa.func.max(tokens.next_value()))
        connection.execute(drawn.select_from(sa.func.generate_series(1, gap)))
    else:
        return False
    return True


def describe_denied_floor(connection: Connection, floor: int) -> str:
    """Return the error message for a PostgreSQL role that lacks the privilege to raise the fencing tokens above `floor`."""
    sequence = qualify_name(connection, tokens.name)
    return (
        f"this PostgreSQL role may not raise the fencing tokens above {floor}; "
        f"GRANT UPDATE ON SEQUENCE {sequence} to it"
    )
