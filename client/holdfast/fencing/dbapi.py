"""A fence guard for connections of psycopg, PyMySQL, mysqlclient and sqlite3.

`raise_floor` must be the first statement of the transaction that it protects, on the same connection.

    guard = DbapiGuard(psycopg)
    with psycopg.connect(...) as connection, connection.transaction():
        guard.raise_floor(connection, "payments/1234/collect", grant.fence)
        connection.execute(...)         # your own tables

It takes the driver's module, which names the parameter style (PEP 249). It does not begin, commit or retry a transaction, and
refuses a connection that has none and will not begin one. In autocommit mode, PyMySQL may begin one with `BEGIN`; with mysqlclient,
turn autocommit off.
"""

from __future__ import annotations

import re
import weakref
from collections.abc import Mapping
from contextlib import closing
from typing import TYPE_CHECKING, Any, Final, Protocol

from holdfast.fencing import checked_fence, checked_keys, refusals_told
from holdfast.fencing.lookups import convert_to_lookup_text
from holdfast.fencing.mysql import MYSQL_DIALECTS, MysqlFenceTable
from holdfast.fencing.open_guards import record_floor
from holdfast.fencing.statements import (
    FenceTable,
    render_statement,
    require_sqlite_version,
    returns_rows,
    unsupported_database_error,
)
from holdfast.fencing.transactions import refuse_async, require_transaction

if TYPE_CHECKING:
    from collections.abc import Callable, Sequence

    from holdfast.fencing import Stale

__all__ = ["DRIVERS", "Connection", "Cursor", "DbapiGuard", "Driver"]

DRIVERS: Final = {
    "psycopg": "postgresql",
    "psycopg2": "postgresql",
    "sqlite3": "sqlite",
    "pymysql": "mysql",
    "MySQLdb": "mysql",
}
"""The SQL dialect of each supported DB-API driver, by module name."""

_TABLE_NAME_PATTERN: Final = re.compile(
    r"[A-Za-z_][A-Za-z0-9_]*(\.[A-Za-z_][A-Za-z0-9_]*)?", re.ASCII
)


class Driver(Protocol):
    """A DB-API (PEP 249) driver module, such as `sqlite3` or `psycopg`."""

    @property
    def __name__(self) -> str: ...
    @property
    def paramstyle(self) -> str:
        """The driver's placeholder style for SQL parameters."""


class Cursor(Protocol):
    """The DB-API cursor methods that a fence guard uses."""

    def execute(self, statement: Any, parameters: Any, /) -> object:
        """Execute a SQL statement."""

    def fetchall(self) -> list[Any]:
        """Return all rows of the last statement."""

    def close(self) -> object:
        """Close the cursor."""


class Connection(Protocol):
    """The DB-API connection method that a fence guard uses."""

    def cursor(self) -> Any:
        """Open a database cursor."""


class DbapiGuard:
    """A guard that refuses stale fences in the transactions of a DB-API connection.

    Args:
        driver: The driver module that creates the connections.
        table: The name of the fence table, optionally with its schema. `create` creates it.
        on_refused: Called with every `Stale`.

    Raises:
        NotImplementedError: The driver is not in `DRIVERS`.
        ValueError: The table name is invalid.
    """

    def __init__(
        self,
        driver: Driver,
        *,
        table: str = "fences",
        on_refused: Callable[[Stale], object] | None = None,
    ) -> None:
        dialect = DRIVERS.get(driver.__name__)
        if dialect is None:
            raise unsupported_database_error(driver.__name__)
        if not _TABLE_NAME_PATTERN.fullmatch(table):
            raise ValueError(f"a table name must be letters, digits and underscores, not {table!r}")
        self._dialect = dialect
        self._driver = driver
        self._table = table
        self._on_refused = on_refused
        self._checked: weakref.WeakKeyDictionary[object, dict[Any, int]] = (
            weakref.WeakKeyDictionary()
        )

    def create(self, connection: Connection) -> None:
        """Create the fence table if it is missing.

        Call this where you create your own tables: concurrent calls can conflict on PostgreSQL, and on MySQL it commits.

        Args:
            connection: A connection to the protected database.
        """
        self._fence_table_accessor(connection).create()

    def raise_floor(self, connection: Connection, keys: str | Sequence[str], fence: int) -> None:
        """Record `fence` as the highest seen for all keys, unless it is stale.

        An equal fence passes: it belongs to the same holder or, in shared mode, to another reader of the same phase.

        Args:
            connection: The connection whose transaction will make the protected writes.
            keys: The locked key or keys.
            fence: The fence of the grant.

        Raises:
            Stale: A key has a higher floor. No floor was changed. Deliver the message again.
            TypeError: The keys or the fence are None, as after a lost lock; deliver the message again. Or `keys` is an HTTP grant,
                or the connection is asynchronous.
            RuntimeError: The connection is in autocommit mode.
            Unsuitable: SQLite is older than 3.35, or the MySQL table is not InnoDB or cannot store the key or the fence exactly.
        """
        fence = checked_fence(fence)
        wanted = checked_keys(keys)
        with refusals_told(self._on_refused), require_transaction(connection):
            place = self._fence_table_accessor(connection).raise_floors(wanted, fence)
        record_floor(place, wanted, fence, connection)

    def highest(self, connection: Connection, key: str) -> int | None:
        """Look up the highest fence seen for a key.

        Args:
            connection: A connection to the protected database.
            key: The lock key.

        Returns:
            The fence, or None for an unknown key.
        """
        text = convert_to_lookup_text("key", key)
        return self._fence_table_accessor(connection).highest_fence(text)

    def _fence_table_accessor(self, connection: Connection) -> FenceTable:
        refuse_async(connection)
        if self._dialect == "sqlite":
            require_sqlite_version(self._driver)

        def execute(template: str, values: Mapping[str, object]) -> Sequence[Sequence[Any]]:
            statement, parameters = render_statement(
                template, values, table=self._table, paramstyle=self._driver.paramstyle
            )
            cursor: Cursor
            with closing(connection.cursor()) as cursor:
                cursor.execute(statement, parameters)
                rows = cursor.fetchall() if returns_rows(template) else ()
            # The application may have chosen a cursor that returns dicts.
            return [tuple(row.values()) if isinstance(row, Mapping) else row for row in rows]

        if self._dialect not in MYSQL_DIALECTS:
            return FenceTable(self._dialect, execute)
        schema, _, name = self._table.rpartition(".")
        own = getattr(connection, "connection", connection)  # Django's is None before its first use
        checked = {} if own is None else self._checked.setdefault(own, {})
        return MysqlFenceTable(self._dialect, execute, schema or None, name, checked)
