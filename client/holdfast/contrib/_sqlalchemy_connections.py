"""Detects whether the connections of a SQLAlchemy session have really committed. The session's own events do not show this.

SQLAlchemy fires a connection's commit event before sending COMMIT. The commit counts as successful if no error follows before
the connection begins another transaction or returns to its pool.
"""

from __future__ import annotations

import contextlib
import inspect
import logging
import weakref
from typing import TYPE_CHECKING, Any, Final

from sqlalchemy import event, exc, util

from holdfast.contrib._statement_watch import (
    StatementWatch,
    has_survived_failure,
    is_aborted,
    is_uncommitted,
    reports_status,
)

if TYPE_CHECKING:
    from sqlalchemy import Connection, Dialect
    from sqlalchemy.engine import ExceptionContext
    from sqlalchemy.pool import ConnectionPoolEntry, PoolResetState

    from holdfast.contrib._statement_watch import WaitingObserver

log: Final = logging.getLogger("holdfast")

_INFO_KEY: Final = "holdfast_committing_watches"

_await: Final = getattr(util, "await_", None) or util.await_only  # its name before SQLAlchemy 2.1

_listeners: Final[weakref.WeakKeyDictionary[Connection, weakref.ref[_Listeners]]] = (
    weakref.WeakKeyDictionary()
)
"""The listeners of each connection. The values are weak too, or their observers would keep an abandoned connection alive."""

_dialects: Final[weakref.WeakSet[Dialect]] = weakref.WeakSet()
"""The dialects whose engines already have this module's listeners. The copies of an engine share its dialect and pool."""


class ConnectionWatch:
    """Tracks the commits of a SQLAlchemy session's connections. A caller-supplied connection may commit after the session."""

    def __init__(self) -> None:
        self.statements: Final = StatementWatch(_await_if_needed)
        self._open: weakref.WeakSet[Connection] = weakref.WeakSet()
        self._commits_outstanding = 0
        self._ready: list[WaitingObserver] = []
        self._has_session_ended = False

    def attach(self, connection: Connection) -> None:
        """Start tracking the open transaction of `connection`, until it commits or rolls back."""
        if connection not in self._open:
            listeners = _find_listeners(connection) or _Listeners(connection)
            listeners.watches.append(self)
            self._open.add(connection)
            self._commits_outstanding += 1

    def end_after_commits(self, waiting: list[WaitingObserver]) -> None:
        """Record the end of the session's transaction, and notify the `waiting` observers once all connections have committed."""
        self._ready, self._has_session_ended = waiting, True
        if not waiting:
            for listeners in filter(None, map(_find_listeners, self._open)):
                listeners.watches = [each for each in listeners.watches if each is not self]
        self.end_if_committed()

    def has_ended(self) -> bool:
        """Return whether the transactions of the session and of its connections are over. Safe from any thread."""
        return self._has_session_ended and not any(each.in_transaction() for each in self._open)

    def note_commit(self) -> bool:
        """Record that a connection is about to commit. Return True if the session has ended and observers are still waiting."""
        self._commits_outstanding -= 1
        return bool(self._ready)

    def note_rollback(self) -> None:
        """Record a connection's rollback, and discard the `once` results that were waiting for the commit."""
        self._commits_outstanding -= 1
        self.statements.discard_after()
        self.end_if_committed()

    def end_if_committed(self) -> None:
        """Tell the observers that the transaction has ended, unless a connection has yet to commit."""
        if not self._commits_outstanding:
            ready, self._ready = self._ready, []
            for waiting in ready:
                self.statements.end(waiting)


def _await_if_needed(result: object) -> None:
    if inspect.isawaitable(result):
        try:
            _await(result)  # asyncio's sessions and connections work in a greenlet
        except exc.MissingGreenlet:
            log.warning("a key stays in doubt: end the transaction through its AsyncSession")


class _Listeners:
    """The SQLAlchemy event listeners of one connection. They are never removed, because SQLAlchemy forbids that during an event."""

    def __init__(self, connection: Connection) -> None:
        self.watches: list[ConnectionWatch] = []
        _listeners[connection] = weakref.ref(self)
        event.listen(connection, "after_cursor_execute", self._note_statement)
        for suffix in ("", "_twophase"):
            event.listen(connection, f"begin{suffix}", _note_begin)
            event.listen(connection, f"commit{suffix}", self._note_commit)
            event.listen(connection, f"rollback{suffix}", self._note_rollback)
        if connection.dialect not in _dialects:
            _dialects.add(connection.dialect)
            event.listen(connection.engine, "handle_error", _note_error)
            event.listen(connection.engine.pool, "reset", _note_return_to_pool)

    def _note_statement(self, _: Connection, __: object, statement: str, *___: object) -> None:
        for watch in self.watches:
            watch.statements.note_statement(statement)

    def _note_rollback(self, *_: object) -> None:
        watches, self.watches = self.watches, []
        for watch in watches:
            watch.note_rollback()

    def _note_commit(self, connection: Connection, *details: object) -> None:
        watches, self.watches = self.watches, []
        if not watches or find_driver_connection(connection) is None:
            return
        # A transaction in two phases, whose event has details, has been prepared and admits no statement.
        will_roll_back = not details and _will_roll_back(connection)
        for watch in watches:
            if will_roll_back:
                watch.statements.note_failure()
            if watch.note_commit():
                connection.info.setdefault(_INFO_KEY, []).append(watch)


def _find_listeners(connection: Connection) -> _Listeners | None:
    reference = _listeners.get(connection)
    return None if reference is None else reference()


def find_driver_connection(connection: Connection) -> object:
    """Return the driver's own connection, or None if `connection` is closed or lost."""
    is_lost = connection.closed or connection.invalidated
    return None if is_lost else connection.connection.driver_connection


def _will_roll_back(connection: Connection) -> bool:
    """Return whether the PostgreSQL transaction is aborted. Run a test query if the driver, such as asyncpg, cannot tell."""
    driver_connection = find_driver_connection(connection)
    if connection.dialect.name != "postgresql" or reports_status(driver_connection):
        return is_aborted(driver_connection)
    try:
        with contextlib.closing(connection.connection.cursor()) as cursor:
            cursor.execute("SELECT 1")
    except connection.dialect.loaded_dbapi.Error:
        return True
    return False


def has_unseen_write(connection: Connection) -> bool:
    """Ask PostgreSQL whether a blocking connection's transaction has written. This also finds a `COPY` that bypassed SQLAlchemy."""
    if connection.dialect.name != "postgresql" or connection.dialect.is_async:
        return False
    try:
        with contextlib.closing(connection.connection.cursor()) as cursor:
            cursor.execute("SELECT txid_current_if_assigned()")
            return any(each[0] is not None for each in cursor.fetchall())
    except (connection.dialect.loaded_dbapi.Error, exc.SQLAlchemyError):
        return True


def _note_error(context: ExceptionContext) -> None:
    connection = context.connection
    if connection is None or (listeners := _find_listeners(connection)) is None:
        return
    driver_connection = find_driver_connection(connection)
    if driver_connection is not None:
        connection.info.pop(_INFO_KEY, None)  # the commit has failed
    if not has_survived_failure(driver_connection, context.original_exception):
        for watch in listeners.watches:
            watch.statements.note_failure()


def _note_begin(connection: Connection, *_: object) -> None:
    if (driver_connection := find_driver_connection(connection)) is not None:
        _finish_commit(connection.info.pop(_INFO_KEY, []), driver_connection)


def _note_return_to_pool(
    _: object, entry: ConnectionPoolEntry | None, state: PoolResetState
) -> None:
    if entry is not None and (watches := entry.info.pop(_INFO_KEY, None)) and state.asyncio_safe:
        _finish_commit(watches, entry.driver_connection)


def _finish_commit(watches: list[ConnectionWatch], driver_connection: Any) -> None:
    # Another listener may have prevented the commit.
    if not is_uncommitted(driver_connection):
        for watch in watches:
            watch.end_if_committed()
