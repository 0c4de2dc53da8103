"""Watches the statements of SQLAlchemy's connections, and tells whether their transactions have written or failed.

Statements are seen through the dialect's events, because one listener for a `Connection` or an `Engine` would make SQLAlchemy
dispatch all their events. The rules in `transactions/frameworks.py` govern the two queries of this module.

Several tasks may share an asynchronous connection. SQLAlchemy's adapter queues their statements, so the *question* whether a
transaction has written goes through that adapter too. `finish_question` makes up for two gaps of the adapter. It does not queue
COMMIT and ROLLBACK, and on asyncpg it would hide a loss that the question has met:

    time 0  the question finds the connection lost, and the adapter forgets its transaction
    time 1  the application commits. The adapter knows of no transaction, so it sends nothing and reports success
    time 2  the application's rows are gone without an error, and the pool has a dead connection

The listeners change no statement. On MySQL and MariaDB, they may ask for a connection's isolation level, and for its counts of
changes if a session joins it in a savepoint. On PostgreSQL, Holdfast may ask whether a transaction or a savepoint has written, or
whether it has failed. With drivers that cannot report a failed transaction, such as asyncpg, it sends `SELECT 1` before the commit
of a result. SQLAlchemy's log and listeners see that query.

On asyncpg these queries follow the engine's settings for prepared statements. If one has found the connection lost there, Holdfast
also sends `SELECT 1` before the commit or the rollback, so that the application gets the error.

Trouble during such a query has nearly the same effect as during one of the application's:

* If the query aborts the transaction, as it does without the right to read `pg_locks`, its error is raised.
* A cancellation discards the connection, also for other tasks of the session. The query bypasses the session, which learns of that
  only at its next statement or commit.
* If the connection is lost, the application's next statement can raise `InterfaceError`: on asyncpg instead of its base class
  `DBAPIError`, and in Django on psycopg2 instead of `OperationalError`. A `handle_error` listener sees the driver's second error.
"""

from __future__ import annotations

import asyncio
import functools
import weakref
from typing import TYPE_CHECKING, Any, Final

from sqlalchemy import Dialect, Engine, exc, util

from holdfast.fencing.transactions import is_autocommitting
from holdfast.locks.transactions.handlers import running_handler, running_handlers
from holdfast.locks.transactions.sqlalchemy.listeners import (
    SharedListeners,
    listen_at_one_of,
    mutex,
)
from holdfast.locks.transactions.sqlalchemy.mysql_snapshots import report_snapshot
from holdfast.locks.transactions.sqlalchemy.mysql_streams import note_execution
from holdfast.locks.transactions.statements import (
    EARLIER_WRITE,
    StatementWatch,
    fetch_rows,
    has_aborted_transaction,
    has_postgresql_written,
    has_survived_failure,
    is_aborted,
    is_uncommitted,
    judge_write,
    read_text,
    reports_status,
)
from holdfast.locks.transactions.uses import has_open_uses
from holdfast.runtime.background import find_running_task
from holdfast.runtime.logs import log
from holdfast.runtime.positions import next_position
from holdfast.stores.own_engines import own_dialects

if TYPE_CHECKING:
    from collections.abc import Callable

    from sqlalchemy import Connection, RootTransaction
    from sqlalchemy.engine import ExceptionContext
    from sqlalchemy.orm import SessionTransaction

    from holdfast.locks.transactions.statements import Write

_UNREAD_STATEMENTS_MAX: Final = 32
_TEST_QUERY: Final = "SELECT 1"
_STATEMENT_EVENTS: Final = ("do_execute", "do_executemany", "do_execute_no_params")
_MYSQL_DIALECTS: Final = ("mysql", "mariadb")

# SQLAlchemy 2.0 has only the second name.
await_in_greenlet: Final = getattr(util, "await_", None) or util.await_only

_dialect_listeners: Final = SharedListeners(Dialect)

_locked_statement_listeners: Final[set[Callable[[Connection, object], None]]] = set()
"""The functions that are told of each statement under a lock. Their modules depend on this one."""

_is_watching = False

_statements: Final[dict[weakref.ref[Connection], _TransactionWatch]] = {}
"""The tracker of the latest transaction of each connection that a session has used.

Each key removes itself. A `WeakKeyDictionary` would add function calls to every statement of the process.
"""


class _TransactionWatch(StatementWatch):
    """The tracker of one transaction. It reads statements only on demand, because most transactions never meet a Holdfast call."""

    def __init__(self, connection: Connection, transaction: RootTransaction | None) -> None:
        if _dialect_listeners.postponed:
            _watch_dialect(connection)
        name = connection.dialect.name
        sqlite = find_driver_connection(connection) if name == "sqlite" else None
        super().__init__("mysql" if name in _MYSQL_DIALECTS else name, sqlite)
        self.transaction: Final = transaction and weakref.ref(transaction)
        self.unread: Final[list[tuple[object, weakref.ref[object]]]] = []
        """The statements and their execution contexts. A statement is added before it runs, and removed if it fails."""
        self.session_transactions: list[weakref.ref[SessionTransaction]] = []
        """The outermost transactions of the sessions that use the connection, with the latest user last. Some may have ended."""
        self.session_transaction_id = 0
        """The `id` of the session's transaction that has last begun to use the connection."""
        self.activity_before_session = 0
        """The value of `last_activity` at that time."""
        self.savepoint_of_session = 0
        """The position of the savepoint in which that session has joined the caller's transaction, or 0 if none was seen."""
        self.disconnect: Exception | None = None
        """The driver's error with which `ask_postgresql` has found the connection lost. The application has yet to get it."""
        self.is_forgotten = False
        """Whether asyncpg's adapter has forgotten the transaction, because the question has found the connection lost."""
        self.answered: asyncio.Event | None = None
        """While a task's question is on its way, the event that is set afterwards."""
        self.answered_until = 0
        """The position at which the last question that has an answer was sent."""
        self.answered_tasks: Final[set[object]] = set()
        """The tasks that have got an answer in their current turn on the event loop."""
        self.last_task: weakref.ref[asyncio.Task[Any]] | None = None
        """The task that has sent the latest statement on an asynchronous connection."""
        self.is_ending = False
        """Whether COMMIT or ROLLBACK is about to be sent. A later question would begin a new transaction."""


def watch_statements(on_error: Callable[[ExceptionContext], Any]) -> None:
    """Start watching the statements of all engines, and let `on_error` handle their errors. Later calls do nothing."""
    global _is_watching  # noqa: PLW0603 - the listeners belong to the process
    with mutex.get():
        if _is_watching:
            return
        _is_watching = True
        for name in _STATEMENT_EVENTS:
            _dialect_listeners.add(name, _announce_statement)
        _dialect_listeners.add("handle_error", on_error)
        if any(each in _dialect_listeners.postponed for each in _STATEMENT_EVENTS):
            # An engine that no session uses can write under a lock too, also in a transaction that is already open.
            listen_at_one_of(_watch_dialect, (Engine, "begin"), (Engine, "engine_connect"))
            _dialect_listeners.extend_to_existing()


def report_locked_statements(listener: Callable[[Connection, object], None]) -> None:
    """Call `listener` before each statement of the application that runs under a lock."""
    _locked_statement_listeners.add(listener)


def _watch_dialect(connection: Connection) -> None:
    _dialect_listeners.extend_to(connection.dialect)


def _announce_statement(_: object, statement: object, *details: Any) -> None:
    """Note a statement that a dialect is about to run."""
    if (context := details[-1]) is None or weakref.ref(context.dialect) in own_dialects:
        return
    connection = context.root_connection
    if running_handlers and (handler := running_handler.get()) is not None:
        for each in handler.list_watches():
            each.note_connection(connection)
    if has_open_uses():
        for listener in _locked_statement_listeners:
            listener(connection, statement)
    if weakref.ref(connection) in _statements:
        watch = find_watch(connection, unread_max=_UNREAD_STATEMENTS_MAX)
        watch.unread.append((statement, weakref.ref(context)))
        if connection.dialect.is_async and (task := find_running_task()) is not None:
            watch.last_task = weakref.ref(task)
    if connection.dialect.name in _MYSQL_DIALECTS:
        report_snapshot(connection, statement)
        note_execution(connection, context)


def find_watch(
    connection: Connection, *, may_have_written: bool = True, unread_max: int = 0
) -> _TransactionWatch:
    """Return the tracker of the connection's transaction. `may_have_written` applies if the connection was not watched so far."""
    watch = _statements.get(weakref.ref(connection))
    transaction = connection.get_transaction()
    if watch is None or (watch.transaction and watch.transaction()) is not transaction:
        is_unknown = watch is None and may_have_written
        watch = _TransactionWatch(connection, transaction)
        _statements[weakref.ref(connection, _statements.pop)] = watch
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
    watch = find_watch(connection)
    if not may_ask and watch.answered_tasks and find_running_task() in watch.answered_tasks:
        return watch.last_write
    ask = functools.partial(ask_postgresql, connection) if may_ask else None
    return watch.find_last_write(find_driver_connection(connection), ask)


def judge_statement(connection: Connection, statement: object) -> bool | None:
    """Return whether a statement that is about to run leaves a write to be committed, or None if its text does not tell."""
    name = connection.dialect.name
    sql = (
        statement
        if type(statement) is str
        else read_text(statement, find_driver_connection(connection))
    )
    is_write = judge_write(sql, "mysql" if name in _MYSQL_DIALECTS else name)
    return False if is_write is False or commits_each_statement(connection) else is_write


def commits_each_statement(connection: Connection) -> bool:
    """Return whether `connection` is in autocommit mode, and has run no BEGIN. SQLAlchemy reports a transaction there too."""
    driver_connection = find_driver_connection(connection)
    if driver_connection is None or connection.dialect.driver != "asyncpg":
        return is_autocommitting(driver_connection)
    # asyncpg has no such mode; its adapter has.
    adapter = connection.connection.dbapi_connection
    return is_autocommitting(adapter) and not driver_connection.is_in_transaction()


def has_written_since(connection: Connection, position: int) -> bool:
    """Return whether the transaction may have written after `position`. Only a blocking connection that is not busy is asked."""
    driver_connection = find_driver_connection(connection)
    is_ready = is_uncommitted(driver_connection) or not reports_status(driver_connection)
    may_ask = is_ready and not connection.dialect.is_async
    return find_last_write(connection, may_ask=may_ask).position > position


def roll_back_driver(connection: Connection) -> None:
    """Undo the writes of a transaction whose commit is refused. SQLAlchemy sends no ROLLBACK after an exception from `commit`.

    The connection is discarded only if this fails, because that would destroy a SQLite database in memory.
    """
    if find_driver_connection(connection) is None:
        return
    try:
        connection.dialect.do_rollback(connection.connection)
    except BaseException as error:
        _discard_connection(connection, error)
        if not isinstance(error, Exception):
            raise
        log.debug("the connection of a refused commit is discarded: %r", error)


def needs_question(connection: Connection) -> bool:
    """Return whether `connection` is asynchronous, and only PostgreSQL can tell whether its latest statements have written."""
    if not (connection.dialect.is_async and connection.dialect.name == "postgresql"):
        return False
    watch = find_watch(connection)
    return watch.has_open_guess and not watch.is_ending


def await_answer(connection: Connection) -> None:
    """Wait for the answer to a question that was sent after all earlier statements. Tasks share the one that is on its way.

    Statements that were sent meanwhile belong to other tasks, which may keep sending them. So for the rest of the caller's turn on
    the event loop, `find_last_write` disregards those that only may write.

    The caller must have arranged that `finish_question` runs before the transaction ends.
    """
    called_at = next_position()
    while (watch := find_watch(connection)).answered_until < called_at:
        if not needs_question(connection):
            return
        if watch.answered is not None:
            await_in_greenlet(watch.answered.wait())
            continue
        answered = watch.answered = asyncio.Event()
        sent_at = next_position()
        try:
            find_last_write(connection, may_ask=True)
            watch.answered_until = sent_at
        finally:
            watch.answered = None
            answered.set()
    watch.answered_tasks.add(task := find_running_task())
    asyncio.get_running_loop().call_soon(watch.answered_tasks.discard, task)


def finish_question(connection: Connection) -> None:
    """Before COMMIT or ROLLBACK, wait for another task's question, and raise the error of a loss that the adapter would hide.

    SQLAlchemy sends neither statement after an exception, so the connection is discarded then.
    """
    if (watch := _statements.get(weakref.ref(connection))) is None:
        return
    watch.is_ending = True
    try:
        if watch.answered is not None:
            await_in_greenlet(watch.answered.wait())
        is_forgotten, watch.is_forgotten = watch.is_forgotten, False
        if is_forgotten and find_driver_connection(connection) is not None:
            # This fails as COMMIT or ROLLBACK would have.
            connection.exec_driver_sql(_TEST_QUERY).close()
    except BaseException as error:
        _discard_connection(connection, error)
        raise


def ask_postgresql(
    connection: Connection, question: Callable[..., bool] = has_postgresql_written
) -> bool:
    """Ask PostgreSQL whether the connection's transaction has written. This also finds a `COPY` that bypassed SQLAlchemy.

    The query uses a DB-API cursor, so that a lost connection fails the application's next statement, and not the Holdfast call.
    A transaction that was already aborted, or whose connection is lost, counts as one that has written.
    """
    if find_driver_connection(connection) is None:
        return True
    dbapi_connection = connection.connection.dbapi_connection
    try:
        return question(functools.partial(fetch_rows, dbapi_connection))
    except Exception as error:
        if find_driver_connection(connection) is None:
            return True  # another task's statement has discarded the connection
        if _is_disconnect(error, connection):
            _remember_disconnect(error, connection)
        elif not isinstance(error, connection.dialect.loaded_dbapi.Error):
            _discard_connection(connection, error)  # the query may still run, as after a timeout
            raise
        elif has_aborted_transaction(error):
            raise _wrap_error(error, connection) from error
        return True
    except BaseException as interruption:
        _discard_connection(connection, interruption)  # as SQLAlchemy does
        raise


def _is_disconnect(error: Any, connection: Connection) -> bool:
    """Return whether `error` is that of a lost connection. asyncpg's adapter leaves some of these errors untranslated."""
    dialect = connection.dialect
    may_tell = isinstance(error, dialect.loaded_dbapi.Error) or dialect.driver == "asyncpg"
    return may_tell and dialect.is_disconnect(error, connection.connection, None)


def _discard_connection(connection: Connection, reason: BaseException) -> None:
    if not connection.closed:  # another task may have closed it
        connection.invalidate(reason)


def _remember_disconnect(error: Exception, connection: Connection) -> None:
    """Keep the first error of a lost connection. Later ones lack the server's reason, and psycopg2 gives them another class."""
    dialect, watch = connection.dialect, find_watch(connection)
    watch.is_forgotten = dialect.driver == "asyncpg"
    if watch.disconnect is None and isinstance(error, dialect.loaded_dbapi.Error):
        # A traceback could keep the connection alive. The cause is asyncpg's own error.
        error.__context__ = None
        if error.__cause__ is not None:
            error.__cause__.__traceback__ = None
        watch.disconnect = error.with_traceback(None)


def restore_disconnect(context: ExceptionContext, connection: Connection) -> BaseException | None:
    """Return the exception that the application would get if `ask_postgresql` had not met the lost connection first, or None."""
    if (watch := _statements.get(weakref.ref(connection))) is None:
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
        connection.exec_driver_sql(_TEST_QUERY).close()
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
    if (watch := _statements.get(weakref.ref(connection))) is None:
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
