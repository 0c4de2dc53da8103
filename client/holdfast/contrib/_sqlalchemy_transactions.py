"""Lets `once` wait for a SQLAlchemy session to commit. This module is imported only after the program has imported the ORM."""

from __future__ import annotations

import functools
import operator
import sys
import threading
import weakref
from contextvars import ContextVar
from typing import TYPE_CHECKING, Any, Final

from sqlalchemy import Connection, Engine, event
from sqlalchemy.orm import Session, SessionTransactionOrigin, sessionmaker

from holdfast.blocking.calling_task import find_running_task
from holdfast.contrib._sqlalchemy_connections import (
    ConnectionWatch,
    find_driver_connection,
    has_unseen_write,
)
from holdfast.contrib._statement_watch import (
    BEFORE_ALL,
    StatementWatch,
    has_survived_failure,
    next_position,
    reports_status,
)

if TYPE_CHECKING:
    from collections.abc import Callable

    from sqlalchemy.engine import ExceptionContext
    from sqlalchemy.orm import SessionTransaction

    from holdfast.contrib._statement_watch import TransactionObserver, WaitingObserver

_INFO_KEY: Final = "holdfast_commit_callbacks"

_connections: Final[weakref.WeakKeyDictionary[Session, weakref.WeakSet[Connection]]] = (
    weakref.WeakKeyDictionary()
)
"""The connections that each session has used since `track_connections`. A session does not list them."""

_tracked: Final[weakref.WeakSet[SessionTransaction]] = weakref.WeakSet()
"""The outermost transactions that have begun since `track_connections`, whose connections are therefore all known."""

_statements: Final[weakref.WeakKeyDictionary[Connection, StatementWatch]] = (
    weakref.WeakKeyDictionary()
)
"""The statement tracker of the current transaction of each connection that a session has used."""

_begun: Final[ContextVar[tuple[object, weakref.WeakSet[SessionTransaction]]]] = ContextVar(
    "holdfast_begun_transactions"
)
"""A task or thread, and the outermost transactions that it has begun in this context. A pool's thread serves many contexts."""

_reported: Final[weakref.WeakSet[SessionTransaction]] = weakref.WeakSet()
"""The transactions in which `watch_other_sessions` has found changes.

They are remembered because a repeated `book` finds its own uncommitted rows, and makes no new change that could be detected.
"""


@functools.cache
def track_connections() -> None:
    """Start recording the connections and writes of all SQLAlchemy sessions, as a transaction may begin before a `once` call."""
    event.listen(Session, "after_transaction_create", _note_transaction)
    event.listen(Session, "after_begin", _note_connection)
    event.listen(Engine, "handle_error", _note_failure)


def _note_transaction(_: Session, transaction: SessionTransaction) -> None:
    if transaction.parent is None:
        _tracked.add(transaction)
        _find_own_transactions().add(transaction)


def _find_own_transactions() -> weakref.WeakSet[SessionTransaction]:
    caller = weakref.ref(find_running_task() or threading.current_thread())
    if (found := _begun.get(None)) is None or found[0] != caller:
        _begun.set(found := (caller, weakref.WeakSet()))
    return found[1]


def list_own_sessions() -> list[Session]:
    """Return the SQLAlchemy sessions with an open transaction that this task or thread began while tracking was enabled."""
    track_connections()
    begun = _find_own_transactions()
    return [each.session for each in begun if each.session.get_transaction() is each]


def _note_connection(session: Session, _: SessionTransaction, connection: Connection) -> None:
    _connections.setdefault(session, weakref.WeakSet()).add(connection)
    _watch_statements(connection, is_given=connection in _list_binds(session))


def _watch_statements(connection: Connection, *, is_given: bool) -> StatementWatch:
    if connection not in _statements:
        _statements[connection] = watch = StatementWatch()
        watch.last_write = BEFORE_ALL if is_given else 0
        event.listen(connection, "after_cursor_execute", _note_statement)
        event.listen(connection, "begin", _forget_statements)
    return _statements[connection]


def _note_statement(connection: Connection, _: object, statement: str, *__: object) -> None:
    _statements[connection].note_statement(statement)


def _note_failure(context: ExceptionContext) -> None:
    """Remember a failure that may have rolled the transaction back, unless the driver can still report that at the commit."""
    if (connection := context.connection) is not None and connection in _statements:
        driver_connection = find_driver_connection(connection)
        if not (
            reports_status(driver_connection)
            or has_survived_failure(driver_connection, context.original_exception)
        ):
            _statements[connection].note_failure()


def _forget_statements(connection: Connection) -> None:
    _statements[connection] = StatementWatch()


def _list_binds(session: Session) -> list[Any]:
    """Return the engines and connections to which a session is bound. `Session.binds` is public from SQLAlchemy 2.1 on."""
    return [each for each in (session.bind, *getattr(session, "binds", {}).values()) if each]


def _list_open_connections(session: Session) -> list[Connection]:
    known = {*_connections.get(session, ()), *_list_binds(session)}
    return [each for each in known if isinstance(each, Connection) and each.in_transaction()]


def _find_last_write(session: Session) -> int:
    watches = [_watch_statements(each, is_given=True) for each in _list_open_connections(session)]
    return max((each.last_write for each in watches), default=0)


def _list_unflushed(session: Session) -> list[object]:
    """Return the objects that the next flush would write, and the values of their attributes."""
    changed = (*session.new, *session.dirty, *session.deleted)
    return [value for each in changed for value in (each, *vars(each).values())]


def watch_writes(session: Session) -> Callable[[], bool]:
    """Return a function that tells whether the session has made uncommitted changes since this call."""
    _find_last_write(session)  # begins to watch the connections that the session was given
    position, before = next_position(), _list_unflushed(session)

    def has_written() -> bool:
        after = _list_unflushed(session)
        is_same = len(after) == len(before) and all(map(operator.is_, after, before))
        return _find_last_write(session) > position or bool(after and not is_same)

    return has_written


def watch_other_sessions(named: Session | None) -> Callable[[], bool]:
    """Return a function that checks the caller's SQLAlchemy sessions, except `named`, for uncommitted changes since this call."""
    checks = {each: watch_writes(each) for each in list_own_sessions()}

    def has_written(session: Session) -> bool:
        # The connection of a test fixture keeps its writes after the session's commit.
        if session is named or isinstance(session.bind, Connection):
            return False
        if session.get_transaction() in _reported:
            return True
        if session in checks:
            return checks[session]()
        return bool(_find_last_write(session) or _list_unflushed(session))

    def has_any_written() -> bool:
        found = [each.get_transaction() for each in list_own_sessions() if has_written(each)]
        _reported.update(filter(None, found))
        return bool(found)

    return has_any_written


def is_free_to_commit(session: Session) -> bool:
    """Return whether Holdfast may commit `session`: it has no transaction, or only an implicit one that has written nothing."""
    return not is_in_transaction(session) or SessionCommit.of(session).has_only_read


def end_transaction(session: Session, *, commits: bool) -> Any:
    """Commit or roll back a session. If an `AsyncSession` wraps the session, return the coroutine that does so."""
    asyncio = sys.modules.get("sqlalchemy.ext.asyncio")
    outer = (asyncio and asyncio.async_session(session)) or session
    return outer.commit() if commits else outer.rollback()


def resolve_session(given: object, *, is_async: bool) -> Session | None:
    """Extract the `Session` from `given`, which may be a session, an `AsyncSession` or a callable. Return None if there is none."""
    track_connections()
    asyncio = sys.modules.get("sqlalchemy.ext.asyncio")  # importing it would require greenlet
    if isinstance(given, sessionmaker) or (
        asyncio and isinstance(given, asyncio.async_sessionmaker)
    ):
        return None  # its new session would not be the caller's
    found = given() if callable(given) else given
    if is_async:
        return found.sync_session if asyncio and isinstance(found, asyncio.AsyncSession) else None
    return found if isinstance(found, Session) else None


def is_in_transaction(session: Session) -> bool:
    """Return whether a session or one of its connections has a transaction."""
    return session.in_transaction() or bool(_list_open_connections(session))


class SessionCommit:
    """Watches a SQLAlchemy session, and notifies waiting `once` calls of commits and rollbacks, including savepoint rollbacks."""

    obstacle: Final = None
    is_awaitable: Final = True

    def __init__(self, session: Session) -> None:
        self._session = session
        self._waiting: dict[SessionTransaction | None, list[WaitingObserver]] = {}
        self._committed: SessionTransaction | None = None
        self._watch: ConnectionWatch | None = None
        event.listen(session, "after_begin", self._watch_connection)
        event.listen(session, "before_commit", self._watch_untracked_connections)
        event.listen(session, "after_commit", self._note_commit)
        event.listen(session, "after_rollback", self._end_discarded)
        event.listen(session, "after_transaction_end", self._end_transaction)

    @classmethod
    def of(cls, session: Session) -> SessionCommit:
        """Return the session's `SessionCommit`, which is created at first use and lives as long as the session."""
        found = session.info.get(_INFO_KEY)
        if not (isinstance(found, cls) and found._session is session):  # noqa: SLF001 - this class
            found = session.info[_INFO_KEY] = cls(session)
        return found

    @property
    def owners(self) -> tuple[object, ...]:
        """The objects that identify this transaction: the session, and its open connections, which other sessions may share."""
        return self._session, *_list_open_connections(self._session)

    @property
    def has_only_read(self) -> bool:
        """Whether the transaction began implicitly with a read, such as the refresh of an attribute, and has written nothing."""
        session, outermost = self._session, self._session.get_transaction()
        return (
            outermost is not None
            and outermost in _tracked
            and outermost.origin is SessionTransactionOrigin.AUTOBEGIN
            and not session.in_nested_transaction()
            and not (_find_last_write(session) or _list_unflushed(session))
            and not any(map(has_unseen_write, _list_open_connections(session)))
        )

    @property
    def sqlite_file(self) -> str | None:
        """The file path of the session's default database, or None if that database is not SQLite."""
        bind = self._session.bind
        return bind.engine.url.database if bind and bind.dialect.name == "sqlite" else None

    def observe(self, observer: TransactionObserver) -> Callable[[], bool]:
        """Notify `observer` when the transaction ends. Return a function that polls for the end, in case no event is fired."""
        watch = self._watch or ConnectionWatch()
        waiting = watch.statements.add(observer)
        for connection in _list_open_connections(self._session):
            watch.attach(connection)
            if connection in _statements and _statements[connection].has_failed:
                watch.statements.note_failure()
        if self._session.get_transaction() is None:
            watch.end_after_commits([waiting])
        else:
            self._watch = watch
            self._waiting.setdefault(self._find_innermost(), []).append(waiting)
        return watch.has_ended

    def _find_innermost(self) -> SessionTransaction | None:
        return self._session.get_nested_transaction() or self._session.get_transaction()

    def _watch_connection(self, _: Session, __: SessionTransaction, connection: Connection) -> None:
        if self._watch is not None:
            self._watch.attach(connection)

    def _watch_untracked_connections(self, session: Session) -> None:
        if self._watch and session.get_transaction() not in _tracked:
            for bind in _list_binds(session):
                self._watch.attach(session.connection(bind_arguments={"bind": bind}))

    def _note_commit(self, _: Session) -> None:
        # The event also reports the release of a savepoint.
        self._committed = self._find_innermost()

    def _end_discarded(self, _: Session) -> None:
        """Notify the observers whose writes a failed flush has rolled back, before the session's own transaction ends."""
        for each in [each for waiting in self._waiting.values() for each in waiting]:
            if each.is_discarded and self._watch is not None:
                self._watch.statements.end(each)

    def _end_transaction(self, _: Session, ended: SessionTransaction) -> None:
        if (watch := self._watch) is None:
            return
        waiting = self._waiting.pop(ended, [])
        kept, undone = (waiting, []) if ended is self._committed else ([], waiting)
        for each in undone:
            each.discard()
        if ended.parent is None:
            self._watch = None
            watch.end_after_commits(kept)
        elif kept:
            self._waiting.setdefault(self._find_innermost(), []).extend(kept)
        for each in undone:
            watch.statements.end(each)
