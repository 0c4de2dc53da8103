"""Watches the statements of SQLAlchemy's connections, and detects whether the connections of a session have really committed.

Statements are seen through the dialect's events. One listener for a `Connection` or an `Engine` would make SQLAlchemy dispatch all
their events, so only a connection for whose commit a result waits gets such listeners.

SQLAlchemy fires a connection's commit event before sending COMMIT. The commit counts as successful if no error follows before
the connection begins another transaction or returns to its pool. A lock need not wait for that proof: it ends when SQLAlchemy
drops the transaction's object. If the program keeps that object, or the release must be awaited, the lock polls instead.
"""

from __future__ import annotations

import contextlib
import functools
import inspect
import threading
import weakref
from typing import TYPE_CHECKING, Any, Final

from sqlalchemy import Dialect, Engine, Pool, exc, util

from holdfast.contrib._sqlalchemy_events import (
    SharedListeners,
    ensure_listener,
    listen_at_one_of,
    listen_to_object,
)
from holdfast.contrib._statement_watch import (
    EARLIER_WRITE,
    SnapshotWatch,
    StatementWatch,
    WaitingObserver,
    has_postgresql_written,
    has_survived_failure,
    is_aborted,
    is_uncommitted,
    reports_status,
)
from holdfast.runtime.logs import log

if TYPE_CHECKING:
    from sqlalchemy import Connection, RootTransaction
    from sqlalchemy.engine import ExceptionContext
    from sqlalchemy.pool import ConnectionPoolEntry, PoolResetState

    from holdfast.contrib._sqlalchemy_events import Listener
    from holdfast.contrib._statement_watch import LockObserver, TransactionObserver, Write


_INFO_KEY: Final = "holdfast_committing_watches"
_UNREAD_STATEMENTS_MAX: Final = 32
_SNAPSHOT_KEY: Final = "holdfast_snapshot_watch"
_STATEMENT_EVENTS: Final = ("do_execute", "do_executemany", "do_execute_no_params")
_DATABASES: Final = {"postgresql": "postgresql", "mysql": "mysql", "mariadb": "mysql"}

_await: Final = getattr(util, "await_", None) or util.await_only  # its name before SQLAlchemy 2.1

_listeners: Final[weakref.WeakKeyDictionary[Connection, weakref.ref[_Listeners]]] = (
    weakref.WeakKeyDictionary()
)
"""The listeners of each connection. The values are weak too, or their observers would keep an abandoned connection alive."""

_dialect_listeners: Final = SharedListeners(Dialect)

_statements: Final[weakref.WeakKeyDictionary[Connection, _TransactionWatch]] = (
    weakref.WeakKeyDictionary()
)
"""The tracker of the latest transaction of each connection that a session has used."""


class _TransactionWatch(StatementWatch):
    """The tracker of one transaction. It reads statements only on demand, because most transactions never meet a Holdfast call."""

    def __init__(self, connection: Connection) -> None:
        _watch_dialect(connection)
        name, transaction = connection.dialect.name, connection.get_transaction()
        sqlite = find_driver_connection(connection) if name == "sqlite" else None
        super().__init__(_DATABASES.get(name, name), sqlite)
        self.transaction: Final = transaction and weakref.ref(transaction)
        self.unread: Final[list[tuple[object, weakref.ref[object]]]] = []
        """The statements and their execution contexts. A statement is added before it runs, and removed if it fails."""


def watch_statements() -> None:
    """Start watching the statements and the errors of all engines. Call this once."""
    for name in _STATEMENT_EVENTS:
        _dialect_listeners.add(name, _announce_statement)
    _dialect_listeners.add("handle_error", _note_error)
    if any(map(_dialect_listeners.is_postponed, _STATEMENT_EVENTS)):
        # An engine that no session uses can take snapshots too.
        listen_at_one_of(_watch_dialect, (Engine, "begin"), (Engine, "engine_connect"))


def _watch_dialect(connection: Connection) -> None:
    _dialect_listeners.extend_to(connection.dialect)


def _announce_statement(_: object, statement: object, *details: Any) -> None:
    """Note a statement that a dialect is about to run."""
    if (context := details[-1]) is None:
        return
    connection = context.root_connection
    if connection in _statements:
        find_watch(connection, unread_max=_UNREAD_STATEMENTS_MAX).unread.append(
            (statement, weakref.ref(context))
        )
    if (dialect := connection.dialect).name in _DATABASES and connection.get_transaction():
        pooled = connection.connection
        if (watch := pooled.info.get(_SNAPSHOT_KEY)) is None:
            watch = pooled.info[_SNAPSHOT_KEY] = SnapshotWatch(
                _DATABASES[dialect.name],
                connection.default_isolation_level,
                dialect.loaded_dbapi.Error,
            )
        level = connection.get_execution_options().get("isolation_level")
        watch.note_statement(statement, level, pooled.dbapi_connection, connection.get_transaction)


def find_watch(
    connection: Connection, *, may_have_written: bool = True, unread_max: int = 0
) -> _TransactionWatch:
    """Return the tracker of the connection's transaction. `may_have_written` applies if the connection was not watched so far."""
    watch = _statements.get(connection)
    if (
        watch is None
        or (watch.transaction and watch.transaction()) is not connection.get_transaction()
    ):
        is_unknown = watch is None and may_have_written
        watch = _statements[connection] = _TransactionWatch(connection)
        if is_unknown:
            watch.last_write = EARLIER_WRITE
    elif watch.unread[unread_max:]:
        while watch.unread:
            watch.note_statement(watch.unread.pop(0)[0], find_driver_connection(connection))
    return watch


def find_last_write(connection: Connection, *, may_await: bool = False) -> Write:
    """Return the latest write in the connection's transaction. An asynchronous connection is asked only with `may_await`."""
    can_ask = may_await or not connection.dialect.is_async
    ask = functools.partial(ask_postgresql, connection) if can_ask else None
    return find_watch(connection).find_last_write(find_driver_connection(connection), ask)


def ask_postgresql(connection: Connection) -> bool:
    """Ask PostgreSQL whether the connection's transaction has written. This also finds a `COPY` that bypassed SQLAlchemy."""
    return find_driver_connection(connection) is None or has_postgresql_written(
        connection.connection, connection.dialect.loaded_dbapi.Error
    )


class ConnectionWatch:
    """Tracks the commits of a SQLAlchemy session's connections. A caller-supplied connection may commit after the session."""

    def __init__(self) -> None:
        self._open: weakref.WeakKeyDictionary[Connection, StatementWatch] = (
            weakref.WeakKeyDictionary()
        )
        self._waiting: weakref.WeakSet[WaitingObserver] = weakref.WeakSet()
        self._commits_outstanding = 0
        self._ready: list[WaitingObserver] = []
        self._locks: list[LockObserver] = []
        self._transactions: list[weakref.ref[RootTransaction]] = []
        self._has_session_ended = False

    def attach(self, connection: Connection) -> None:
        """Start tracking the open transaction of `connection`, until it commits or rolls back."""
        if connection not in self._open:
            listeners = _find_listeners(connection) or _Listeners(connection)
            listeners.watches.append(self)
            self._open[connection] = statements = find_watch(connection)
            self._commits_outstanding += 1
            transaction = connection.get_transaction()
            if transaction is not None:
                self._transactions.append(weakref.ref(transaction))
            for waiting in self._waiting:
                statements.add(waiting)

    def add(self, observer: TransactionObserver) -> WaitingObserver:
        """Let `observer` wait for all connections, also those attached later. The caller must keep the returned handle alive."""
        waiting = WaitingObserver(observer, _await_if_needed)
        self._waiting.add(waiting)
        for statements in self._open.values():
            statements.add(waiting)
            if statements.last_failure:
                statements.note_failure()
        return waiting

    def add_lock(self, lock: LockObserver) -> None:
        """Let `lock` wait for the session and all connections. No statement or savepoint affects it."""
        self._locks.append(lock)

    def discard_locks(self) -> None:
        """Tell the locks that their transaction has not committed."""
        for lock in self._locks:
            lock.discard()

    def end_after_commits(self, waiting: list[WaitingObserver]) -> None:
        """Record the end of the session's transaction, and notify the `waiting` observers once all connections have committed."""
        self._ready, self._has_session_ended = waiting, True
        if not (waiting or self._locks):
            for listeners in filter(None, map(_find_listeners, self._open)):
                listeners.watches = [each for each in listeners.watches if each is not self]
        self.end_if_committed()

    def has_ended(self) -> bool:
        """Return whether the transactions of the session and of its connections are over. Safe from any thread."""
        transactions = [each() for each in self._transactions]
        return self._has_session_ended and not any(it and it.is_active for it in transactions)

    def note_commit(self, connection: Connection) -> bool:
        """Record that a connection is about to commit. Return True if the session has ended and observers are still waiting."""
        self._commits_outstanding -= 1
        if not self._has_session_ended:
            return False
        transaction = connection.get_transaction()
        if self._locks and transaction is not None and not connection.dialect.is_async:
            on_drop = functools.partial(self._follow_drop, threading.get_ident())
            self._transactions.append(weakref.ref(transaction, on_drop))
        for lock in self._locks:
            lock.expect_end(self._is_end_unreported)
        return bool(self._ready or self._locks)

    def _is_end_unreported(self) -> bool:
        return bool(self._locks) and self.has_ended()

    def _follow_drop(self, committing_thread: int, _: object) -> None:
        # On another thread this is the garbage collector, which must not wait.
        if threading.get_ident() == committing_thread and self.has_ended():
            self._end_locks()

    def _end_locks(self) -> None:
        locks = self._locks
        self._locks = []
        for lock in locks:
            _await_if_needed(lock.end())

    def note_rollback(self, connection: Connection) -> None:
        """Record a connection's rollback, and discard the `once` results that were waiting for the commit."""
        self._commits_outstanding -= 1
        self._open[connection].discard_after()
        self.discard_locks()
        self.end_if_committed()

    def end_if_committed(self) -> None:
        """Tell the observers that the transaction has ended, unless a connection has yet to commit."""
        if self._has_session_ended and not self._commits_outstanding:
            ready, self._ready = self._ready, []
            for waiting in ready:
                waiting.end()
            self._end_locks()


def watch_for_lock(connection: Connection, lock: LockObserver) -> ConnectionWatch:
    """Let `lock` wait for the transaction of a connection without a session. All such locks share the returned watch."""
    listeners = _find_listeners(connection) or _Listeners(connection)
    if listeners.lock_watch not in listeners.watches:
        listeners.lock_watch = ConnectionWatch()
    watch = listeners.lock_watch
    watch.attach(connection)
    watch.add_lock(lock)
    watch.end_after_commits([])
    return watch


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
        self.lock_watch = ConnectionWatch()
        _listeners[connection] = weakref.ref(self)
        methods: dict[str, Listener] = {}
        for suffix in ("_twophase", ""):
            methods[f"rollback{suffix}"] = self._note_rollback
            methods[f"commit{suffix}"] = self._note_commit
            methods[f"begin{suffix}"] = self._note_begin
        methods["after_cursor_execute"] = self._read_statements
        listen_to_object(connection, methods, wider=connection.engine)
        ensure_listener(connection.engine.pool, "reset", _note_return_to_pool, wider=Pool)

    def _read_statements(self, connection: Connection, *_: object) -> None:
        find_watch(connection)

    def _note_begin(self, connection: Connection, *_: object) -> None:
        if (driver_connection := find_driver_connection(connection)) is not None:
            _finish_commit(connection.info.pop(_INFO_KEY, []), driver_connection)

    def _note_rollback(self, connection: Connection, *_: object) -> None:
        watches, self.watches = self.watches, []
        for watch in watches:
            watch.note_rollback(connection)

    def _note_commit(self, connection: Connection, *details: object) -> None:
        watches, self.watches = self.watches, []
        if not watches or find_driver_connection(connection) is None:
            return
        # A transaction in two phases, whose event has details, has been prepared and admits no statement.
        if not details and _will_roll_back(connection):
            find_watch(connection).note_failure()
        for watch in watches:
            if watch.note_commit(connection):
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


def _note_error(context: ExceptionContext) -> None:
    """Forget a failed statement, and remember the failure if it may have rolled the transaction back."""
    if (connection := context.connection) is None or connection not in _statements:
        return
    unread, failed = _statements[connection].unread, context.execution_context
    if context.statement is not None and failed and unread and unread[-1][1]() is failed:
        unread.pop()
    driver_connection, listeners = find_driver_connection(connection), _find_listeners(connection)
    if driver_connection is not None:
        for watch in connection.info.pop(_INFO_KEY, []):  # the commit has failed
            watch.discard_locks()
    # A driver that reports the transaction's status can still do so at the commit.
    is_needed = (listeners and listeners.watches) or not reports_status(driver_connection)
    if is_needed and not has_survived_failure(driver_connection, context.original_exception):
        find_watch(connection).note_failure()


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
