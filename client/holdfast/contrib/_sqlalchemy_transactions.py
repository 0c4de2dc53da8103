"""The open transaction of a SQLAlchemy session, for `once`. It is imported only after the program has imported SQLAlchemy's ORM."""

from __future__ import annotations

import functools
import logging
import sys
import weakref
from typing import TYPE_CHECKING, Any, Final

from sqlalchemy import Connection, event
from sqlalchemy.orm import Session, sessionmaker

from holdfast.contrib._sqlalchemy_connections import ConnectionWatch

if TYPE_CHECKING:
    from collections.abc import Callable

    from sqlalchemy.orm import SessionTransaction

    from holdfast.contrib._statement_watch import WaitingCallback

log: Final = logging.getLogger("holdfast")

_INFO_KEY: Final = "holdfast_commit_callbacks"

_connections: Final[weakref.WeakKeyDictionary[SessionTransaction, weakref.WeakSet[Connection]]] = (
    weakref.WeakKeyDictionary()
)
"""The connections of each outermost transaction that has begun since `track_connections`. A session does not list them."""


@functools.cache
def track_connections() -> None:
    """Begin to record the connections of all sessions, which may take theirs before a call."""
    event.listen(Session, "after_transaction_create", _note_transaction)
    event.listen(Session, "after_begin", _note_connection)


def _note_transaction(_: Session, transaction: SessionTransaction) -> None:
    if transaction.parent is None:
        _connections[transaction] = weakref.WeakSet()


def _note_connection(_: Session, transaction: SessionTransaction, connection: Connection) -> None:
    if (known := _connections.get(transaction)) is not None:
        known.add(connection)


def resolve_session(given: object, *, is_async: bool) -> Session | None:
    """Return the session that `given` is or returns; for an `AsyncSession`, the one below it. Return None for anything else."""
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
    """Return whether a session has a transaction, or is bound to a connection that has one."""
    bind = session.bind
    return session.in_transaction() or (isinstance(bind, Connection) and bind.in_transaction())


class SessionCommit:
    """The callbacks that wait for the commit of one session, by the transaction or savepoint whose rollback discards them."""

    obstacle: Final = None
    is_awaitable: Final = True

    def __init__(self, session: Session) -> None:
        self._session = session
        self._waiting: dict[SessionTransaction | None, list[WaitingCallback]] = {}
        self._committed: SessionTransaction | None = None
        self._watch: ConnectionWatch | None = None
        track_connections()
        event.listen(session, "after_begin", self._watch_connection)
        event.listen(session, "before_commit", self._watch_untracked_connection)
        event.listen(session, "after_commit", self._note_commit)
        event.listen(session, "after_transaction_end", self._end_transaction)

    @classmethod
    def of(cls, session: Session) -> SessionCommit:
        """Return the instance for a session, which keeps it and its listeners for life."""
        found = session.info.get(_INFO_KEY)
        if not (isinstance(found, cls) and found._session is session):  # noqa: SLF001 - this class
            found = session.info[_INFO_KEY] = cls(session)
        return found

    @property
    def owner(self) -> Session | Connection:
        """The session, or the connection to which it is bound, whose transaction may span several sessions."""
        bind = self._session.bind
        return bind if isinstance(bind, Connection) else self._session

    @property
    def sqlite_file(self) -> str | None:
        """The name of the session's default database, if it is SQLite."""
        bind = self._session.bind
        return bind.engine.url.database if bind and bind.dialect.name == "sqlite" else None

    def call_on_commit(self, callback: Callable[[], Any]) -> None:
        """Call `callback` after the commit, unless the transaction or a savepoint that is open now rolls back."""
        watch, outermost = self._watch or ConnectionWatch(), self._session.get_transaction()
        waiting = watch.statements.add(callback)
        if isinstance(owner := self.owner, Connection) and owner.in_transaction():
            watch.attach(owner)
        if outermost is None:
            watch.call_after_commits([waiting])
            return
        self._watch = watch
        for connection in _connections.get(outermost, ()):
            watch.attach(connection)
        self._waiting.setdefault(self._find_innermost(), []).append(waiting)

    def _find_innermost(self) -> SessionTransaction | None:
        return self._session.get_nested_transaction() or self._session.get_transaction()

    def _watch_connection(self, _: Session, __: SessionTransaction, connection: Connection) -> None:
        if self._watch is not None:
            self._watch.attach(connection)

    def _watch_untracked_connection(self, session: Session) -> None:
        if self._watch and session.bind and session.get_transaction() not in _connections:
            self._watch.attach(session.connection())

    def _note_commit(self, _: Session) -> None:
        # The event also reports the release of a savepoint.
        self._committed = self._find_innermost()

    def _end_transaction(self, _: Session, ended: SessionTransaction) -> None:
        callbacks = self._waiting.pop(ended, [])
        if callbacks and ended is not self._committed:
            log.info("%d keys stay in doubt: their transaction did not commit", len(callbacks))
            callbacks = []
        if ended.parent is None:
            watch, self._watch = self._watch, None
            if watch is not None:
                watch.call_after_commits(callbacks)
        elif callbacks:
            self._waiting.setdefault(self._find_innermost(), []).extend(callbacks)
