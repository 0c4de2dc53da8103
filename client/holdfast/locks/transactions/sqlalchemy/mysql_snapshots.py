"""Reports the statements of SQLAlchemy's connections to MySQL and MariaDB to `transactions/snapshot_watch.py`."""

from __future__ import annotations

import functools
from typing import TYPE_CHECKING, Final

from holdfast.locks.transactions.snapshot_watch import SnapshotWatch, fetch_level
from holdfast.locks.transactions.statements import read_mysql_code, read_text

if TYPE_CHECKING:
    from sqlalchemy import Connection

_INFO_KEY: Final = "holdfast_snapshot_watch"

_DISCONNECTS: Final = frozenset((1053, 1927, 2006, 2013, 2055, 4031))
"""The MySQL errors of a lost connection."""


def report_snapshot(connection: Connection, statement: object) -> None:
    """Report the snapshot that `statement` takes, if any. Call this just before it runs on a connection to MySQL or MariaDB.

    Raises:
        Unsuitable: The statement would read under a lock from a snapshot that is older than the grant.
    """
    if (transaction := connection.get_transaction()) is None:
        return
    if (watch := connection.info.get(_INFO_KEY)) is None:
        watch = connection.info[_INFO_KEY] = SnapshotWatch(connection.default_isolation_level)
    option = connection.get_execution_options().get("isolation_level")
    ask_level = functools.partial(_ask_level, connection)
    watch.note_statement(read_text(statement, None), transaction, option, ask_level)


def _ask_level(connection: Connection) -> str | None:
    """Return the connection's level, or None if MySQL refuses the question.

    The error of a lost connection is raised, in place of the error that the application's statement would have met.
    """
    try:
        return fetch_level(connection.connection.dbapi_connection)
    except connection.dialect.loaded_dbapi.Error as error:
        if read_mysql_code(error) in _DISCONNECTS:
            raise
        return None
