"""Batching of SQL statements into one round trip to MySQL or MariaDB, as one query with several statements.

The server stops at the first statement that fails, so the COMMIT at the end runs only if all have succeeded.

Invariant: a failure counts as a rollback only if the server has reported it for a statement before the COMMIT. If the connection
breaks, the server may have run them all.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, Final

import pymysql
from pymysql.constants import FIELD_TYPE

from holdfast.stores.sql.connections.driver_errors import is_read_only
from holdfast.stores.sql.connections.pipeline import list_changed_rows
from holdfast.stores.sql.connections.prebuilt import (
    QueuedStatement,
    bind_values,
    find_row_maker,
    wrap_error,
)
from holdfast.stores.sql.mysql.engine import BEGIN_READ, END_OF_TRANSACTION

if TYPE_CHECKING:
    from collections.abc import Mapping, Sequence

    from sqlalchemy import Connection, Executable
    from sqlalchemy.exc import DBAPIError

    from holdfast.stores.sql.connections.deadlines import SocketWatch

_COMMIT: Final = ["COMMIT", END_OF_TRANSACTION]


class MysqlPipeline:
    """The `Pipeline` of one PyMySQL connection."""

    def __init__(self, connection: pymysql.Connection[Any], deadline: SocketWatch) -> None:
        self.is_idle = True
        self._cursor = connection.cursor()
        self._deadline = deadline
        self._queue: list[QueuedStatement] = []

    def send(
        self, connection: Connection, statement: Executable, values: Mapping[str, Any]
    ) -> QueuedStatement:
        """Queue a statement and return its rows lazily: reading them sends all queued statements."""
        queued = QueuedStatement(
            self, connection, *bind_values(statement, connection.dialect, None, values)
        )
        self._queue.append(queued)
        self.is_idle = False
        return queued

    def may_be_closed(self) -> bool:
        """Return whether the server has sent something to this idle connection, as it does when it closes it."""
        return self._deadline.is_readable()

    def clear(self) -> None:
        """Drop the statements of an abandoned transaction."""
        self._queue, self.is_idle = [], True

    def run(self, connection: Connection, *, commits: bool = False) -> DBAPIError | None:
        """Send all queued statements, followed by COMMIT if `commits`. See `Pipeline.run`."""
        queue, self._queue = self._queue, []
        if not queue and (self.is_idle or not commits):
            return None
        ending = _COMMIT if commits else []
        if commits and _is_one_query(queue):
            # It needs no settings: it never waits for the client, and has one snapshot at any isolation level.
            queue = queue[-1:]
            ending = ["COMMIT"]
        cursor, answered = self._cursor, 0
        texts = [each.compiled.text for each in queue] + ending
        try:
            with self._deadline:
                cursor.execute(";".join(texts), [value for each in queue for value in each.values])
                for queued in queue:
                    queued.rows = _load_rows(cursor)
                    answered += 1
                    cursor.nextset()
                if commits:
                    answered += 1
                    cursor.nextset()
        except pymysql.Error as cause:
            dialect: Any = connection.dialect
            is_lost = not cursor.connection.open or dialect.is_disconnect(cause, None, None)
            # After a failure behind the COMMIT, the connection still has the transaction's settings, so discard it.
            is_lost |= answered > len(queue)
            error = wrap_error(connection, cause, is_disconnect=is_lost or is_read_only(cause))
            if commits and (is_lost or answered == len(queue)):
                return error
            raise error from cause
        except BaseException as interruption:
            connection.invalidate(interruption)  # its results are unread
            raise
        self.is_idle = commits
        return None


def _is_one_query(queue: Sequence[QueuedStatement]) -> bool:
    """Return whether `queue` has only the settings that begin a read-only transaction, and one query."""
    return len(queue) > 1 and queue[-2].compiled.text == BEGIN_READ.text


def _load_rows(cursor: Any) -> list[Any]:
    """Convert the result of a statement to named tuples. A VARBINARY column is `ExactText`, and is decoded."""
    columns = cursor.description
    if columns is None:
        return list_changed_rows(cursor.rowcount)
    return [
        find_row_maker(columns)(
            [
                value.decode()
                if type(value) is bytes and column[1] == FIELD_TYPE.VAR_STRING
                else value
                for value, column in zip(row, columns, strict=True)
            ]
        )
        for row in cursor.fetchall()
    ]
