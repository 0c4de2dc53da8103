"""Lets the transactions of SQLAlchemy's sessions keep the locks under which they have written, or changed an object.

A change that is not flushed is no statement, so it is looked for when a use ends, in each session that the use has *met*:

    the session                                                      its changes count
    the caller has begun its transaction before the grant            if they were made since the grant
    it has begun, run a statement or got an object under the lock    all, because nobody knows when they were made
"""

from __future__ import annotations

import functools
import weakref
from typing import TYPE_CHECKING, Final

from sqlalchemy.orm import Session

from holdfast.locks.transactions.sqlalchemy import loaded_objects, tracking
from holdfast.locks.transactions.sqlalchemy.listeners import ensure_listener
from holdfast.locks.transactions.sqlalchemy.sessions import SessionOnlyCommit, find_session_commit
from holdfast.locks.transactions.sqlalchemy.statements import has_written_since
from holdfast.locks.transactions.sqlalchemy.unflushed import NO_CHANGES, UnflushedChanges
from holdfast.locks.transactions.uses import UsesOfTransaction
from holdfast.runtime.positions import next_position

if TYPE_CHECKING:
    from sqlalchemy import Connection
    from sqlalchemy.orm import SessionTransaction

    from holdfast.locks.transactions.sqlalchemy.unflushed import Copy
    from holdfast.locks.transactions.uses import WatchedUse

_reporters: Final[weakref.WeakKeyDictionary[SessionTransaction, SessionReporter]] = (
    weakref.WeakKeyDictionary()
)
"""The reporter of each outermost transaction that has met a use."""

_met: Final[weakref.WeakKeyDictionary[WatchedUse, weakref.WeakSet[SessionReporter]]] = (
    weakref.WeakKeyDictionary()
)
"""The reporters that each use has met. They are weak, because one lock may outlast any number of transactions."""


class SessionReporter:
    """Reports the work of one outermost transaction of a session to the uses under which it runs."""

    def __init__(self, transaction: SessionTransaction) -> None:
        self._transaction = weakref.ref(transaction)
        self._uses = UsesOfTransaction()
        self._unflushed = UnflushedChanges()
        self._copies: weakref.WeakKeyDictionary[WatchedUse, Copy] = weakref.WeakKeyDictionary()
        """The uses that have met the transaction, each with the changes that are older than its grant."""
        find_session_commit(transaction.session).call_before_commit(self._keep_lost_locks)

    def note_grant(self, use: WatchedUse) -> None:
        """Meet a use that has just begun, and set aside the changes that were made before it."""
        if (session := self._find_session()) is not None:
            self._meet(use, self._unflushed.copy(session))

    def note_statement(self) -> None:
        """Meet the uses under which the current code runs."""
        for use in self._uses.note_statement():
            if use not in self._copies:
                self._meet(use, NO_CHANGES)

    def note_write(self, *, is_certain: bool) -> None:
        """Keep the locks that the transaction has met, for a statement that writes or, without `is_certain`, may write."""
        confirm = None if is_certain else functools.partial(self._confirm, next_position())
        self._uses.note_write(self._find_transaction, confirm)

    def note_flush(self) -> None:
        """Record that the session has flushed its changes."""
        self._unflushed.note_flush()

    def keep_if_changed(self, use: WatchedUse) -> None:
        """Keep the lock of `use` if the session has an unflushed change that was made under it."""
        session, earlier = self._find_session(), self._copies.get(use)
        if session is not None and earlier is not None and self.has_changed_since(earlier):
            del self._copies[use]
            use.keep_for(SessionOnlyCommit(session))

    def copy_changes(self) -> Copy:
        """Return the session's unflushed changes, for `has_changed_since`."""
        session = self._find_session()
        return NO_CHANGES if session is None else self._unflushed.copy(session)

    def has_changed_since(self, earlier: Copy) -> bool:
        """Return whether the session has an unflushed change that the copy `earlier` lacks."""
        if (session := self._find_session()) is None:
            return False
        has_changed = self._unflushed.has_grown(session, earlier)
        if self._unflushed.is_budget_spent:
            ensure_listener(session, "after_flush_postexec", _note_flush, wider=Session)
        return has_changed

    def _confirm(self, position: int) -> bool:
        session = self._find_session()
        connections = [] if session is None else tracking.list_open_connections(session)
        return any(has_written_since(each, position) for each in connections)

    def _meet(self, use: WatchedUse, earlier: Copy) -> None:
        self._copies[use] = earlier
        if (reporters := _met.get(use)) is None:
            reporters = _met.setdefault(use, weakref.WeakSet())
            use.call_at_end(functools.partial(_keep_if_changed, use, reporters))
        reporters.add(self)

    def _keep_lost_locks(self) -> None:
        """Let a commit inside a block find the loss of its lock before it flushes the block's changes."""
        for use in list(self._copies):
            if use.is_open and use.hold.find_loss() is not None:
                self.keep_if_changed(use)

    def _find_session(self) -> Session | None:
        """Return the session, or None if the transaction has ended."""
        transaction = self._transaction()
        if transaction is None or transaction.session.get_transaction() is not transaction:
            return None
        return transaction.session

    def _find_transaction(self) -> SessionOnlyCommit | None:
        session = self._find_session()
        return None if session is None else SessionOnlyCommit(session)


def start_watching() -> None:
    """Listen to all sessions."""
    tracking.report_locked_sessions(_note_session)
    tracking.start_watching()
    loaded_objects.start_watching()


def watch_use(use: WatchedUse) -> None:
    """Let `use`, which has just begun, meet the open transactions of its caller."""
    for transaction in tracking.list_possibly_own_transactions():
        get_reporter(transaction).note_grant(use)


def find_reporter(connection: Connection) -> SessionReporter | None:
    """Return the reporter of the session that uses `connection`, or None if no session does."""
    transaction = tracking.find_session_transaction(connection)
    return None if transaction is None else get_reporter(transaction)


def get_reporter(transaction: SessionTransaction) -> SessionReporter:
    """Return the reporter of an outermost transaction, and make it at the first call."""
    if (reporter := _reporters.get(transaction)) is None:
        reporter = _reporters[transaction] = SessionReporter(transaction)
    return reporter


def _note_session(session: Session) -> None:
    if (transaction := session.get_transaction()) is not None:
        get_reporter(transaction).note_statement()


def _note_flush(session: Session, _: object) -> None:
    transaction = session.get_transaction()
    if transaction is not None and (reporter := _reporters.get(transaction)) is not None:
        reporter.note_flush()


def _keep_if_changed(use: WatchedUse, reporters: weakref.WeakSet[SessionReporter]) -> None:
    for each in list(reporters):
        each.keep_if_changed(use)
