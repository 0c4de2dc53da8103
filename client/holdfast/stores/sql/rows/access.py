"""Checks that the database role may use the tables that later releases added for `once`."""

from __future__ import annotations

from typing import TYPE_CHECKING

from holdfast.errors import Unsuitable
from holdfast.stores.sql.dialects import get_dialect
from holdfast.stores.sql.schema.tables import generations, records

if TYPE_CHECKING:
    from sqlalchemy import Connection, Table


def can_use_records_table(connection: Connection) -> bool:
    """Return whether the connection can use the `holdfast_records` table."""
    return bool(_read_access(connection, records))


def can_use_added_tables(connection: Connection) -> bool:
    """Return whether the connection can use both `holdfast_records` and `holdfast_generations`."""
    return bool(_read_access(connection, records) and _read_access(connection, generations))


def require_records_table(connection: Connection) -> None:
    """Raise `Unsuitable` unless the connection can use the `holdfast_records` table."""
    if not can_use_records_table(connection):
        raise _build_access_error("once, complete, resolve and closures need", records)


def has_records_table(connection: Connection) -> bool:
    """Return whether `holdfast_records` exists. Raise `Unsuitable` if the role may not use it."""
    if (access := _read_access(connection, records)) is False:
        require_records_table(connection)
    return access is not None


def has_generations_table(connection: Connection) -> bool:
    """Return whether `holdfast_generations`, the table of idempotency key versions, exists.

    Raise `Unsuitable` if the role may not use it, because an attempt could then send an outdated idempotency key.
    """
    if (access := _read_access(connection, generations)) is False:
        raise _build_access_error("once and resolve need", generations)
    return access is not None


def require_generations_table(connection: Connection) -> None:
    """Raise `Unsuitable` unless the connection can use the `holdfast_generations` table."""
    if not _read_access(connection, generations):
        raise _build_access_error("a new idempotency key needs", generations)


def _read_access(connection: Connection, table: Table) -> bool | None:
    """Return whether the database role may use `table`, or None if the table does not exist. Only True is cached."""
    return (
        connection.info.get(table.name)
        or get_dialect(connection).read_access(connection)[table.name]
    )


def _build_access_error(need: str, table: Table) -> Unsuitable:
    return Unsuitable(
        f"{need} the table {table.name}, which this PostgreSQL role cannot "
        "create or use; nothing was recorded. Have the owner run the SQL that `holdfast sql-schema` prints, or, if the "
        f"table exists, GRANT SELECT, INSERT, UPDATE, DELETE ON {table.name} to this role."
    )
