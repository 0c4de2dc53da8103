"""Runs prebuilt statements on SQLite's driver, because SQLAlchemy's execution costs ten times as much CPU as the statement.

There is no round trip to save, so each statement runs when it is sent.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, Final

from holdfast.runtime.native_threads import call_on_native_thread
from holdfast.stores.sql.connections.prebuilt import bind_values, find_row_maker, wrap_error
from holdfast.stores.sql.dialect.base import LOCK_SECONDS

if TYPE_CHECKING:
    import sqlite3
    from collections.abc import Callable, Mapping, Sequence

    from sqlalchemy import Connection, Executable
    from sqlalchemy.exc import DBAPIError

BUSY_MS: Final = 50
"""How long one try waits for the file. SQLite's pauses grow to 100 ms within a try, in which later writers would overtake it."""
_TRIES_LEFT: Final = range(LOCK_SECONDS * 1000 // BUSY_MS, -1, -1)


class SqlitePipeline:
    """The `Pipeline` of one SQLite connection."""

    def __init__(self, connection: sqlite3.Connection, _deadline: object) -> None:
        self._cursor = connection.cursor()
        self._cursor.execute(f"PRAGMA busy_timeout = {BUSY_MS}")
        self._row_makers: dict[str, Callable[[Sequence[Any]], Any]] = {}
        self.is_idle = True

    def send(
        self, connection: Connection, statement: Executable, values: Mapping[str, Any]
    ) -> list[Any]:
        """Run a statement and return its rows."""
        compiled, ordered = bind_values(statement, connection.dialect, None, values)
        self.is_idle = False
        driver = self._cursor.connection
        # A writer waits for the file when its transaction begins, so under gevent only that is worth a native thread.
        may_wait = not driver.in_transaction
        for tries_left in _TRIES_LEFT:
            try:
                if may_wait:
                    rows = call_on_native_thread(self._fetch_rows, compiled.text, ordered)
                else:
                    rows = self._fetch_rows(compiled.text, ordered)
                break
            except driver.Error as cause:
                if not tries_left or "database is locked" not in str(cause):
                    raise wrap_error(connection, cause, is_disconnect=False) from cause
                may_wait = True
        if not rows:
            return rows
        if compiled.text not in self._row_makers:
            self._row_makers[compiled.text] = find_row_maker(self._cursor.description)
        return list(map(self._row_makers[compiled.text], rows))

    def _fetch_rows(self, statement: str, values: Sequence[Any]) -> list[Any]:
        return self._cursor.execute(statement, values).fetchall()

    def run(self, connection: Connection, *, commits: bool = False) -> DBAPIError | None:
        """Commit if `commits`, and return the error if that fails."""
        if commits:
            try:
                call_on_native_thread(self._cursor.execute, "COMMIT")
            except self._cursor.connection.Error as cause:
                return wrap_error(connection, cause, is_disconnect=False)
            self.is_idle = True
        return None

    def clear(self) -> None:
        """Do nothing, because no statement is queued."""
