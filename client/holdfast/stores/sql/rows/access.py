"""Checks that the database role may use the tables that later releases added for `once`."""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from holdfast.errors import Unsuitable
from holdfast.stores.sql.dialects import get_dialect
from holdfast.stores.sql.schema.tables import generations, records

if TYPE_CHECKING:
    from sqlalchemy import Connection, Table


_NEEDED_BY: Final = {
    records: "once, complete, resolve and closures need",
    generations: "once and resolve need",
}


def can_use(connection: Connection, table: Table) -> bool | None:
    """Return whether the database role may use `table`, or None if the table does not exist. Only True is cached."""
    return (
        connection.info.get(table.name)
        or get_dialect(connection).read_access(connection)[table.name]
    )


def has_table(connection: Connection, table: Table) -> bool:
    """Return whether `table` exists, and raise `Unsuitable` if the role may not use it.

    Taking such a table for empty would hide records, or let an attempt send an outdated idempotency key.
    """
    if (access := can_use(connection, table)) is False:
        require_table(connection, table)
    return access is not None


def require_table(connection: Connection, table: Table, need: str | None = None) -> None:
    """Raise `Unsuitable` unless the connection can use `table`. `need` says what needs it, if that is not its usual calls."""
    if not can_use(connection, table):
        raise Unsuitable(
            f"{need or _NEEDED_BY[table]} the table {table.name}, which this PostgreSQL role cannot "
            "create or use; nothing was recorded. Have the owner run the SQL that `holdfast sql-schema` prints, or, if the "
            f"table exists, GRANT SELECT, INSERT, UPDATE, DELETE ON {table.name} to this role."
        )
