"""Checks that the database role may use the tables that later releases added."""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from holdfast.errors import Unsuitable
from holdfast.stores.sql.dialect import get_dialect
from holdfast.stores.sql.schema.tables import EXTENSIONS, generations, records

if TYPE_CHECKING:
    from sqlalchemy import Column, Connection, Table


_NEEDED_BY: Final = {
    records: "once, complete, resolve and closures need",
    generations: "once and resolve need",
}


def can_use(connection: Connection, added: Table | Column[str]) -> bool | None:
    """Return whether the database role may use an added table or column, or None if it does not exist. Only True is cached."""
    return (
        connection.info.get(added.name)
        or get_dialect(connection).read_access(connection)[added.name]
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


def can_share(connection: Connection) -> bool:
    """Return whether the role may use the column and the table of shared locks. Only True is cached."""
    if all(map(connection.info.get, EXTENSIONS)):
        return True
    access = get_dialect(connection).read_access(connection)
    return all(access[name] for name in EXTENSIONS)


def require_sharing(connection: Connection) -> None:
    """Raise `Unsuitable` unless the connection can use shared locks."""
    if not can_share(connection):
        raise Unsuitable(
            "shared locks and semaphores need the table holdfast_shares and the column holdfast_locks.hold_details, which this "
            "database role cannot create or use; nothing was changed. Have the owner run the SQL that `holdfast sql-schema` "
            "prints with `--role NAME`, and with `--mysql` for MySQL or MariaDB."
        )
