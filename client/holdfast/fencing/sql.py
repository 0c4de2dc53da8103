"""A SQLAlchemy guard that rejects stale fencing tokens, by checking a small table in the same transaction as your writes.

`raise_floor` must be the first statement of the transaction that it protects, on the same connection. It both checks and
locks: the row of the key stays locked until that transaction ends. So two holders of one key write one after the other, and the
higher fence wins, whichever arrives first.

    guard = SqlGuard(fences_table(metadata))
    with engine.begin() as connection:
        guard.raise_floor(connection, "payments/1234/collect", grant.fence)
        connection.execute(...)         # your own tables

A `Session` of the ORM is accepted too; the floor is raised on its connection. With an `AsyncConnection` or an `AsyncSession`:
`await connection.run_sync(guard.raise_floor, key, grant.fence)`. It runs on PostgreSQL, MySQL, MariaDB and SQLite. It needs
SQLAlchemy (`holdfast.runtime.extras.install_command("ledger")` has the command), which is why it is a module of its own.

The guard never begins, commits or retries a transaction, and deletes no rows. Its table has a row for every key that
was ever guarded. You may delete a row once your own data prevents the work from being repeated.
"""

from __future__ import annotations

import inspect
from typing import TYPE_CHECKING, Any, ClassVar, Final

from sqlalchemy import VARBINARY, BigInteger, CheckConstraint, Column, MetaData, String, Table
from sqlalchemy.dialects import mysql, postgresql, sqlite

from holdfast import wire
from holdfast.fencing import checked_fence, checked_keys, refusals_told
from holdfast.fencing.lookups import convert_to_lookup_text
from holdfast.fencing.mysql import MYSQL_DIALECTS, MysqlFenceTable
from holdfast.fencing.open_guards import record_floor
from holdfast.fencing.statements import (
    DIALECTS,
    FenceTable,
    render_statement,
    require_sqlite_version,
    unsupported_database_error,
)
from holdfast.fencing.transactions import refuse_async, require_transaction

if TYPE_CHECKING:
    from collections.abc import Callable, Mapping, Sequence

    from sqlalchemy import Connection
    from sqlalchemy.orm import Session

    from holdfast.fencing import Stale

__all__ = ["DIALECTS", "SqlGuard", "fences_table", "insert_into"]

_INSERTS: Final[Mapping[str, Callable[[Table], Any]]] = {
    "postgresql": postgresql.insert,
    "sqlite": sqlite.insert,
    **dict.fromkeys(MYSQL_DIALECTS, mysql.insert),
}
_CHECKED_TABLES: Final = "holdfast_checked_fence_tables"


def insert_into(connection: Connection, table: Table) -> Any:
    """Build an INSERT that supports ON CONFLICT, or on MySQL and MariaDB ON DUPLICATE KEY UPDATE.

    Args:
        connection: The connection that will execute the statement.
        table: The target table.

    Returns:
        The dialect's INSERT construct.

    Raises:
        NotImplementedError: The database is not one of `DIALECTS`.
    """
    name = connection.dialect.name
    if name not in _INSERTS:
        raise unsupported_database_error(name)
    return _INSERTS[name](table)


def fences_table(metadata: MetaData, name: str = "fences") -> Table:
    """Declare the table in which a guard stores the highest fence of each key.

    Args:
        metadata: The metadata to add the table to.
        name: The name of the table.

    Returns:
        A table with the columns `key` (primary key) and `fence`. On MySQL and MariaDB, `key` holds UTF-8 bytes.
    """
    # One of SQLAlchemy's own types, so that a migration that Alembic generates from this table needs no further import.
    key = String(wire.KEY_BYTES_MAX).with_variant(VARBINARY(wire.KEY_BYTES_MAX), *MYSQL_DIALECTS)
    return Table(
        name,
        metadata,
        Column("key", key, primary_key=True),
        Column("fence", BigInteger, CheckConstraint("fence >= 1"), nullable=False),
        mysql_engine="InnoDB",
        mariadb_engine="InnoDB",
    )


def _connection_of(given: Connection | Session) -> Connection:
    """Return the connection of an ORM session, or the argument itself if it is already a connection."""
    refuse_async(given)
    accessor = getattr(given, "connection", None)
    return accessor() if inspect.ismethod(accessor) else given  # type: ignore[return-value]


class SqlGuard:
    """A guard that refuses stale fences in SQLAlchemy transactions.

    Args:
        table: The result of `fences_table`, in the same database as the protected tables.
        on_refused: Called with every `Stale`.
    """

    _is_recorded: ClassVar[bool] = True

    def __init__(
        self, table: Table, *, on_refused: Callable[[Stale], object] | None = None
    ) -> None:
        self._table = table
        self._on_refused = on_refused

    def raise_floor(
        self, connection: Connection | Session, keys: str | Sequence[str], fence: int
    ) -> None:
        """Record `fence` as the highest seen for all keys, unless it is stale.

        An equal fence passes: it belongs to the same holder or, in shared mode, to another reader of the same phase.

        Args:
            connection: The connection or session whose transaction will make the protected writes.
            keys: The locked key or keys.
            fence: The fence of the grant.

        Raises:
            Stale: A key has a higher floor. No floor was changed. Deliver the message again.
            TypeError: The keys or the fence are None, as after a lost lock; deliver the message again. Or `keys` is an HTTP grant,
                or the connection is asynchronous.
            NotImplementedError: The database is not one of `DIALECTS`.
            RuntimeError: The connection is in autocommit mode.
            Unsuitable: SQLite is older than 3.35, or the MySQL table is not InnoDB or cannot store the key or the fence exactly.
        """
        fence = checked_fence(fence)
        wanted = checked_keys(keys)
        connection = _connection_of(connection)
        floors = self._fence_table_accessor(connection)
        # With an asynchronous driver, SQLAlchemy's adapter and the driver's connection each hold part of the state.
        raw = connection.connection
        parts = (raw.dbapi_connection, raw.driver_connection)
        with refusals_told(self._on_refused), require_transaction(*parts):
            place = floors.raise_floors(wanted, fence)
        if self._is_recorded:
            record_floor(place, wanted, fence, connection.get_transaction())

    def highest(self, connection: Connection | Session, key: str) -> int | None:
        """Look up the highest fence seen for a key.

        Args:
            connection: A connection or session of the protected database.
            key: The lock key.

        Returns:
            The fence, or None for an unknown key.
        """
        text = convert_to_lookup_text("key", key)
        return self._fence_table_accessor(_connection_of(connection)).highest_fence(text)

    def _fence_table_accessor(self, connection: Connection) -> FenceTable:
        dialect = connection.dialect
        if dialect.name not in DIALECTS:
            raise unsupported_database_error(dialect.name)
        if dialect.name == "sqlite":
            require_sqlite_version(dialect.loaded_dbapi)

        def execute(template: str, values: Mapping[str, object]) -> Sequence[Sequence[Any]]:
            statement, parameters = render_statement(
                template,
                values,
                table=dialect.identifier_preparer.format_table(self._table),
                paramstyle=dialect.paramstyle,
            )
            result = connection.exec_driver_sql(statement, parameters or None)
            return result.all() if result.returns_rows else ()

        if dialect.name not in MYSQL_DIALECTS:
            return FenceTable(dialect.name, execute)
        checked = connection.info.setdefault(_CHECKED_TABLES, {})
        return MysqlFenceTable(dialect.name, execute, self._table.schema, self._table.name, checked)
