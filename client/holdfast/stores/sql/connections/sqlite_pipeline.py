"""Runs prebuilt statements on SQLite's driver, because SQLAlchemy's execution costs ten times as much CPU as the statement.

There is no round trip to save, so each statement runs when it is sent.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from holdfast.stores.sql.connections.engines import begin_sqlite_transaction
from holdfast.stores.sql.connections.prebuilt import bind_values, find_row_maker, wrap_error

if TYPE_CHECKING:
    import sqlite3
    from collections.abc import Mapping

    from sqlalchemy import Connection, Executable
    from sqlalchemy.exc import DBAPIError


class SqlitePipeline:
    """The `Pipeline` of one SQLite connection."""

    def __init__(self, connection: sqlite3.Connection, _deadline: object) -> None:
        self._cursor = connection.cursor()
        self.is_idle = True

    begin = staticmethod(begin_sqlite_transaction)

    def send(
        self, connection: Connection, statement: Executable, values: Mapping[str, Any]
    ) -> list[Any]:
        """Run a statement and return its rows."""
        compiled, ordered = bind_values(statement, connection.dialect, None, values)
        self.is_idle = False
        try:
            rows = self._cursor.execute(compiled.text.decode(), ordered).fetchall()
        except self._cursor.connection.Error as cause:
            raise wrap_error(connection, cause, is_disconnect=False) from cause
        return rows and list(map(find_row_maker(self._cursor.description), rows))

    def run(self, connection: Connection, *, commits: bool = False) -> DBAPIError | None:
        """Commit if `commits`, and return the error if that fails."""
        if commits:
            try:
                self._cursor.execute("COMMIT")
            except self._cursor.connection.Error as cause:
                return wrap_error(connection, cause, is_disconnect=False)
            self.is_idle = True
        return None

    def clear(self) -> None:
        """Do nothing, because no statement is queued."""
