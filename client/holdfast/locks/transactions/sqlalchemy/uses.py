"""Tells the open uses of locks about the statements of SQLAlchemy's connections. This module needs only SQLAlchemy Core.

A write makes the transaction of the session that uses the connection keep the lock, or else that of the connection itself. In
autocommit mode nothing is left to commit, so a write keeps nothing. `session_uses.py` adds the changes that are not flushed, and is
loaded only if the program has imported the ORM.
"""

from __future__ import annotations

import functools
import sys
import weakref
from typing import TYPE_CHECKING, Final, Protocol

from holdfast.locks.transactions.sqlalchemy.connection_commits import ConnectionCommit
from holdfast.locks.transactions.sqlalchemy.connections import note_error
from holdfast.locks.transactions.sqlalchemy.statements import (
    find_last_write,
    has_written_since,
    judge_statement,
    report_locked_statements,
    watch_statements,
)
from holdfast.locks.transactions.uses import UsesOfTransaction
from holdfast.runtime.positions import next_position

if TYPE_CHECKING:
    from sqlalchemy import Connection

    from holdfast.locks.transactions.statements import KeepingTransaction
    from holdfast.locks.transactions.uses import WatchedUse

_ORM: Final = "sqlalchemy.orm"


class _Reporter(Protocol):
    """Reports the work of one transaction to the uses under which it runs."""

    def note_statement(self) -> None: ...
    def note_write(self, *, is_certain: bool) -> None: ...


class _Sessions(Protocol):
    """The module `session_uses.py`."""

    def watch_use(self, use: WatchedUse) -> None: ...
    def find_reporter(self, connection: Connection) -> _Reporter | None: ...


class _ConnectionReporter:
    """Reports the transaction of a connection that no session uses."""

    def __init__(self, connection: Connection) -> None:
        self._connection = weakref.ref(connection)
        self._uses = UsesOfTransaction()

    def note_statement(self) -> None:
        self._uses.note_statement()

    def note_write(self, *, is_certain: bool) -> None:
        confirm = None if is_certain else functools.partial(self._confirm, next_position())
        self._uses.note_write(self._find_transaction, confirm)

    def _confirm(self, position: int) -> bool:
        connection = self._connection()
        return connection is not None and has_written_since(connection, position)

    def _find_transaction(self) -> KeepingTransaction | None:
        connection = self._connection()
        return None if connection is None else ConnectionCommit(connection)


_reporters: Final[weakref.WeakKeyDictionary[object, _ConnectionReporter]] = (
    weakref.WeakKeyDictionary()
)
"""The reporter of each connection's transaction that has run a statement under a lock."""


def start_watching() -> None:
    """Listen to the statements of all engines, and to all sessions if the ORM is imported. Every acquire calls this."""
    _watch_engines()
    if _ORM in sys.modules:
        _watch_sessions()


def watch_use(use: WatchedUse) -> None:
    """Let the sessions that have unflushed changes at the end of `use` keep its lock."""
    if _ORM in sys.modules:
        _watch_sessions().watch_use(use)


@functools.cache
def _watch_engines() -> None:
    report_locked_statements(_report_statement)
    watch_statements(note_error)


@functools.cache
def _watch_sessions() -> _Sessions:
    from holdfast.locks.transactions.sqlalchemy import session_uses

    session_uses.start_watching()
    return session_uses


def _report_statement(connection: Connection, statement: object) -> None:
    """Report a statement that is about to run under a lock."""
    if (transaction := connection.get_transaction()) is None:
        return  # a listener is preparing the connection
    reporter = _watch_sessions().find_reporter(connection) if _ORM in sys.modules else None
    if reporter is None and (reporter := _reporters.get(transaction)) is None:
        reporter = _reporters[transaction] = _ConnectionReporter(connection)
    reporter.note_statement()
    is_write = judge_statement(connection, statement)
    if is_write is None:
        find_last_write(
            connection, may_ask=False
        )  # the earlier statements get their positions first
    if is_write is not False:
        reporter.note_write(is_certain=bool(is_write))
