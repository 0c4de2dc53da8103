"""Reports the snapshots of SQLAlchemy's connections to MySQL and MariaDB to `locking/snapshots.py`, which warns of old ones.

Only this combination is watched, because only there a transaction keeps one snapshot by default. PostgreSQL and Django default to
READ COMMITTED.
"""

from __future__ import annotations

import re
import weakref
from typing import TYPE_CHECKING, Final

from holdfast.locking import snapshots
from holdfast.transactions.statements import fetch_rows, read_mysql_code, read_text, strip_quotes

if TYPE_CHECKING:
    from sqlalchemy import Connection, RootTransaction

_INFO_KEY: Final = "holdfast_snapshot_watch"

_DISCONNECTS: Final = frozenset((1053, 1927, 2006, 2013, 2055, 4031))
"""The MySQL errors of a lost connection."""

_LEVEL_QUESTION: Final = (
    "SHOW VARIABLES WHERE Variable_name IN ('autocommit', 'transaction_isolation', 'tx_isolation')"
)
_SNAPSHOT_LEVEL: Final = "repeatable"
"""The first word of the level that keeps one snapshot. At SERIALIZABLE, every read of MySQL locks the newest rows."""

_SET_LEVEL: Final = re.compile(
    r"\s*set\s+(?:transaction\s[^;]*?level\s+(?P<level>\w+)|[^;]*?isolation)", re.IGNORECASE
)
"""Matches a statement that sets the isolation level. Without the group `level`, it may affect later transactions too."""
_TAKES_SNAPSHOT: Final = re.compile(
    r"[\s(]*(?:select|with)\b(?=.*\bfrom\b)(?!.*\b(?:for\s+(?:update|share)|share\s+mode)\b)",
    re.DOTALL,
)


def report_snapshot(connection: Connection, statement: object) -> None:
    """Report the snapshot that `statement` takes, if any. Call this just before it runs on a connection to MySQL or MariaDB."""
    if (transaction := connection.get_transaction()) is None:
        return
    if (watch := connection.info.get(_INFO_KEY)) is None:
        watch = connection.info[_INFO_KEY] = SnapshotWatch(connection.default_isolation_level)
    watch.note_statement(read_text(statement, None), connection, transaction)


class SnapshotWatch:
    """Follows the isolation level and the snapshot of one pooled connection."""

    def __init__(self, declared_level: str | None) -> None:
        """Start following. Unless `declared_level` rules snapshots out, the database is asked at the first read."""
        self._usual_level = None if _may_keep_snapshot(declared_level) else declared_level
        self._chooser: weakref.ref[snapshots.DatabaseTransaction] | None = None
        self._chosen_level = ""  # by a statement of the transaction `_chooser`
        self._reader: weakref.ref[snapshots.DatabaseTransaction] | None = None

    def note_statement(
        self, sql: str, connection: Connection, transaction: RootTransaction
    ) -> None:
        """Note a statement that is about to run in the open `transaction` of `connection`."""
        if match := _SET_LEVEL.match(sql):
            if match["level"]:
                self._chooser, self._chosen_level = weakref.ref(transaction), match["level"]
            else:
                self._usual_level = None
            return
        level = self._find_known_level(connection)
        if not _may_keep_snapshot(level) or snapshots.is_active(self._reader):
            return
        if not _TAKES_SNAPSHOT.match(strip_quotes(sql)):
            return
        if level is None:
            level = self._usual_level = _ask_level(connection)
        if level is not None and _may_keep_snapshot(level):
            self._reader = weakref.ref(transaction)
            snapshots.note_snapshot(transaction)

    def _find_known_level(self, connection: Connection) -> str | None:
        """Return the level of the open transaction, or None if the database must be asked."""
        if snapshots.is_active(self._chooser):
            return self._chosen_level
        return connection.get_execution_options().get("isolation_level") or self._usual_level


def _may_keep_snapshot(level: str | None) -> bool:
    """Return whether `level` is unknown, or is the one that keeps a snapshot."""
    return level is None or level.lower().startswith(_SNAPSHOT_LEVEL)


def _ask_level(connection: Connection) -> str | None:
    """Return the connection's level, "autocommit", or None if MySQL refuses the question, which takes no snapshot.

    The error of a lost connection is raised, in place of the error that the application's statement would have met.
    """
    dbapi_connection = connection.connection.dbapi_connection
    try:
        answer = str(fetch_rows(dbapi_connection, _LEVEL_QUESTION)).lower()
    except connection.dialect.loaded_dbapi.Error as error:
        if read_mysql_code(error) in _DISCONNECTS:
            raise
        return None
    if "'on'" in answer or getattr(dbapi_connection, "autocommit", None) is True:
        return "autocommit"
    return _SNAPSHOT_LEVEL if _SNAPSHOT_LEVEL in answer else "other"
