"""Watches the statements of SQLAlchemy's connections, and tells whether their transactions have written or failed.

Statements are seen through the dialect's events, because one listener for a `Connection` or an `Engine` would make SQLAlchemy
dispatch all their events. The rules in `transactions/frameworks.py` govern the two queries of this module.
"""

from __future__ import annotations

import functools
import sys
import weakref
from typing import TYPE_CHECKING, Any, Final

from sqlalchemy import Dialect, Engine, exc

from holdfast.runtime.logs import log
from holdfast.transactions.sqlalchemy.listeners import SharedListeners, listen_at_one_of
from holdfast.transactions.sqlalchemy.mysql_snapshots import report_snapshot
from holdfast.transactions.statements import (
    EARLIER_WRITE,
    StatementWatch,
    fetch_rows,
    has_aborted_transaction,
    has_postgresql_written,
    has_survived_failure,
    is_aborted,
    reports_status,
)

if TYPE_CHECKING:
    from collections.abc import Callable

    from sqlalchemy import Connection
    from sqlalchemy.engine import ExceptionContext

    from holdfast.transactions.statements import Write

_UNREAD_STATEMENTS_MAX: Final = 32
_STATEMENT_EVENTS: Final = ("do_execute", "do_executemany", "do_execute_no_params")
_MYSQL_DIALECTS: Final = ("mysql", "mariadb")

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
        super().__init__("mysql" if name in _MYSQL_DIALECTS else name, sqlite)
        self.transaction: Final = transaction and weakref.ref(transaction)
        self.unread: Final[list[tuple[object, weakref.ref[object]]]] = []
        """The statements and their execution contexts. A statement is added before it runs, and removed if it fails."""
        self.disconnect: Exception | None = None
        """The driver's error with which `ask_postgresql` has found the connection lost. The application has yet to get it."""


def watch_statements(on_error: Callable[[ExceptionContext], Any]) -> None:
    """Start watching the statements of all engines, and let `on_error` handle their errors. Call this once."""
    for name in _STATEMENT_EVENTS:
        _dialect_listeners.add(name, _announce_statement)
    _dialect_listeners.add("handle_error", on_error)
    if any(map(_dialect_listeners.is_postponed, _STATEMENT_EVENTS)):
        # An engine that no session uses can take snapshots on MySQL too.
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
    if connection.dialect.name in _MYSQL_DIALECTS:
        report_snapshot(connection, statement)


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


def find_driver_connection(connection: Connection) -> Any:
    """Return the driver's own connection, or None if `connection` is closed or lost."""
    is_lost = connection.closed or connection.invalidated
    return None if is_lost else connection.connection.driver_connection


def find_last_write(connection: Connection, *, may_ask: bool) -> Write:
    """Return the latest write in the connection's transaction. Without `may_ask`, a statement that may have written counts."""
    ask = functools.partial(ask_postgresql, connection) if may_ask else None
    return find_watch(connection).find_last_write(find_driver_connection(connection), ask)


def ask_postgresql(connection: Connection) -> bool:
    """Ask PostgreSQL whether the connection's transaction has written. This also finds a `COPY` that bypassed SQLAlchemy.

    The query bypasses SQLAlchemy, so that a lost connection fails the application's next statement, and not the Holdfast call.
    A transaction that was already aborted, or whose connection is lost, counts as one that has written.
    """
    if find_driver_connection(connection) is None:
        return True
    finds_row, errors = _prepare_query(connection)
    try:
        return has_postgresql_written(finds_row)
    except errors as error:
        if has_aborted_transaction(error):
            raise _wrap_error(error, connection) from error
        _remember_disconnect(error, connection)
        return True
    except BaseException as interruption:
        connection.invalidate(interruption)  # as SQLAlchemy does, because the query may still run
        raise


def _prepare_query(
    connection: Connection,
) -> tuple[Callable[[str], object], tuple[type[Exception], ...]]:
    """Return a function that tells whether a query finds a row, and the classes of the errors that it may raise."""
    dbapi_connection: Any = connection.connection.dbapi_connection
    if connection.dialect.driver != "asyncpg":
        errors = (connection.dialect.loaded_dbapi.Error,)
        return functools.partial(fetch_rows, dbapi_connection), errors

    # SQLAlchemy's adapter forgets its transaction when it meets a lost connection, and would then skip the COMMIT in silence.
    def finds_row(query: str) -> bool:
        return bool(dbapi_connection.run_async(lambda it: it.execute(query)) != "SELECT 0")

    asyncpg = sys.modules["asyncpg"]
    return finds_row, (asyncpg.PostgresError, asyncpg.InterfaceError, ConnectionError)


def _remember_disconnect(error: Exception, connection: Connection) -> None:
    """Keep the first error of a lost connection. Later ones lack the server's reason, and psycopg2 gives them another class."""
    dialect, watch = connection.dialect, find_watch(connection)
    if watch.disconnect is not None or not isinstance(error, dialect.loaded_dbapi.Error):
        return
    if dialect.is_disconnect(error, connection.connection, None):
        error.__context__ = None  # like the traceback, it could keep the connection alive
        watch.disconnect = error.with_traceback(None)


def restore_disconnect(context: ExceptionContext, connection: Connection) -> BaseException | None:
    """Return the exception that the application would get if `ask_postgresql` had not met the lost connection first, or None."""
    if (watch := _statements.get(connection)) is None:
        return None
    first, watch.disconnect = watch.disconnect, None
    is_from_driver = isinstance(context.sqlalchemy_exception, exc.DBAPIError)
    if first is None or not is_from_driver or getattr(context, "chained_exception", None):
        return None
    return _wrap_error(first, connection, context)


def _wrap_error(
    error: Exception, connection: Connection, context: ExceptionContext | None = None
) -> BaseException:
    """Return SQLAlchemy's exception for a driver's `error`, as an error of the statement in `context`."""
    return exc.DBAPIError.instance(
        context.statement if context else None,
        context.parameters if context else None,
        error,
        connection.dialect.loaded_dbapi.Error,
        hide_parameters=connection.engine.hide_parameters,
        connection_invalidated=context is not None and context.is_disconnect,
        dialect=connection.dialect,
    )


def note_failure_before_commit(connection: Connection) -> None:
    """Record a failure if PostgreSQL has aborted the transaction, so that COMMIT is going to roll it back.

    A driver that cannot tell, such as asyncpg, gets a test query. It goes through SQLAlchemy, which discards the connection if that
    is lost or the query is cancelled. Only then is the exception raised, in place of the one that COMMIT would have met.
    """
    watch, driver_connection = find_watch(connection), find_driver_connection(connection)
    if is_aborted(driver_connection):
        watch.note_failure()
    is_told = connection.dialect.name != "postgresql" or reports_status(driver_connection)
    if is_told or watch.last_failure:
        return
    try:
        connection.exec_driver_sql("SELECT 1").close()
    except Exception as error:
        if connection.invalidated:
            raise
        if isinstance(error.__cause__, connection.dialect.loaded_dbapi.Error):
            watch.note_failure()
        else:
            log.debug("a listener has refused the test query before a commit: %r", error)
    except BaseException as interruption:
        connection.invalidate(interruption)  # in case it has struck outside the driver
        raise


def note_failed_statement(
    context: ExceptionContext, connection: Connection, *, is_observed: bool
) -> None:
    """Forget a failed statement, and remember the failure if it may have rolled the transaction back."""
    if (watch := _statements.get(connection)) is None:
        return
    watch.note_activity()
    unread, failed = watch.unread, context.execution_context
    if context.statement is not None and failed and unread and unread[-1][1]() is failed:
        unread.pop()
    error, driver_connection = context.original_exception, find_driver_connection(connection)
    if not (context.is_disconnect or isinstance(error, connection.dialect.loaded_dbapi.Error)):
        return  # the database has refused nothing
    # A driver that reports the transaction's status can still do so at the commit.
    is_needed = is_observed or not reports_status(driver_connection)
    if is_needed and not has_survived_failure(driver_connection, error):
        find_watch(connection).note_failure()
