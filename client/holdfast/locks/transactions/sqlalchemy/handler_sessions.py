"""Finds the sessions in which a handler has left changes that are not committed. This module is imported only after the ORM.

A change that is not flushed is no statement, so it is looked for in each session that the handler has *met*:

    the session                                                             its changes count
    the caller has begun it, or it or one of its objects is an argument     if they were made since the call began
    it has begun, run a statement or got an object under the handler        all, because nobody knows when they were made
"""

from __future__ import annotations

import functools
import sys
import weakref
from typing import TYPE_CHECKING, Final, NamedTuple

from sqlalchemy import Connection, inspect
from sqlalchemy.orm import InstanceState, Session, SessionTransactionOrigin

from holdfast.locks.transactions.handlers import (
    WrittenTransaction,
    find_sqlalchemy_owner,
    is_in_test,
)
from holdfast.locks.transactions.sqlalchemy import tracking
from holdfast.locks.transactions.sqlalchemy.changes import ask_about_savepoints, may_have_changes
from holdfast.locks.transactions.sqlalchemy.joined_savepoints import find_savepoint
from holdfast.locks.transactions.sqlalchemy.session_uses import get_reporter
from holdfast.locks.transactions.sqlalchemy.sessions import find_session_commit
from holdfast.locks.transactions.sqlalchemy.statements import find_watch
from holdfast.locks.transactions.sqlalchemy.unflushed import NO_CHANGES

if TYPE_CHECKING:
    from collections.abc import Iterable, Mapping, Sequence

    from sqlalchemy.orm import SessionTransaction

    from holdfast.locks.transactions.sqlalchemy.unflushed import Copy

ENDED_TRANSACTIONS_MAX: Final = 128
"""The number of transactions by which a short list may grow before the ended ones are dropped."""


class _Meeting(NamedTuple):
    """The state of a session's transaction when the handler first met it."""

    unflushed: Copy
    was_active: bool
    had_no_work: bool


class HandlerSessions:
    """The transactions of sessions that the user's functions of one call have met."""

    def __init__(self, arguments: Iterable[object]) -> None:
        """Meet the open transactions of the caller, and those that its `arguments` lead to."""
        tracking.start_watching()  # the handler may have imported the ORM just now
        self._met: dict[SessionTransaction, _Meeting] = {}
        self._prune_at = ENDED_TRANSACTIONS_MAX
        given = (each.get_transaction() for each in filter(None, map(_find_session, arguments)))
        for each in (*tracking.list_possibly_own_transactions(), *filter(None, given)):
            if each not in self._met:
                is_implicit = each.origin is SessionTransactionOrigin.AUTOBEGIN
                unflushed = get_reporter(each).copy_changes()
                had_no_work = is_implicit and not (unflushed or may_have_changes(each.session))
                self._met[each] = _Meeting(unflushed, each.is_active, had_no_work)

    def note_session(self, session: Session) -> None:
        """Meet the transaction of a session that the handler uses."""
        if (transaction := session.get_transaction()) is None or transaction in self._met:
            return
        if len(self._met) >= self._prune_at:
            for each in list(self._met):
                if not _is_open(each):
                    self._met.pop(each, None)
            self._prune_at = ENDED_TRANSACTIONS_MAX + 2 * len(self._met)
        self._met[transaction] = _Meeting(NO_CHANGES, transaction.is_active, had_no_work=True)

    def note_user_of(self, connection: Connection) -> bool:
        """Meet the session that uses `connection`. Return False if none does."""
        if (transaction := tracking.find_session_transaction(connection)) is not None:
            self.note_session(transaction.session)
        return transaction is not None

    def list_met(self) -> list[Session]:
        """Return the sessions whose open transactions the handler has met."""
        return [each.session for each in list(self._met) if _is_open(each)]

    def list_new(self) -> list[Session]:
        """Return the caller's sessions whose open transactions have no work from before the call."""
        own = tracking.list_own_sessions()
        met = [each for each, meeting in self._met.items() if meeting.had_no_work]
        return [each.session for each in met if _is_open(each) and each.session in own]

    def list_connections_of(self, sessions: Sequence[Session]) -> list[Connection]:
        """Return the open connections of `sessions`."""
        return [it for each in sessions for it in tracking.list_open_connections(each)]

    def find_writer(self, connection: Connection) -> Session | None:
        """Return the session whose open transaction may have written on `connection`, or None if the writes are older."""
        if (transaction := tracking.find_session_transaction(connection)) is None:
            return None
        session, watch = transaction.session, find_watch(connection)
        has_only_read = (
            watch.session_transaction_id == id(transaction)
            and watch.last_activity <= watch.activity_before_session
        )
        # The session's watcher knows whether a result outlasts its savepoint.
        is_needed = find_savepoint(session, connection) and not is_in_test()
        return session if is_needed or not has_only_read else None

    async def ask_about_savepoints(self) -> None:
        """Ask asynchronous servers about the savepoints in which sessions have joined the caller's transaction."""
        asyncio = sys.modules.get("sqlalchemy.ext.asyncio")
        for each in self.list_met():
            if asyncio and (outer := asyncio.async_session(each)):
                await outer.run_sync(ask_about_savepoints)

    def list_written(
        self, statements: Mapping[Session, str], named: Sequence[Session]
    ) -> list[WrittenTransaction]:
        """Return the transactions of the sessions in `statements`, and of those with new unflushed changes, except `named`."""
        changes = dict(statements)
        for transaction, meeting in list(self._met.items()):
            session = transaction.session
            if not _is_open(transaction) or session in changes or session in named:
                continue
            if meeting.was_active and not transaction.is_active:
                changes[session] = "a flush or a commit that has failed"
            elif get_reporter(transaction).has_changed_since(meeting.unflushed):
                changes[session] = "an object that is not flushed"
        return [_describe(session, change) for session, change in changes.items()]


def _describe(session: Session, change: str) -> WrittenTransaction:
    commit, transaction = find_session_commit(session), session.get_transaction()
    is_joined = any(isinstance(each, Connection) for each in commit.list_callers_connections())
    is_left = functools.partial(
        _has_ended, None if transaction is None else weakref.ref(transaction)
    )
    return WrittenTransaction(commit, change, is_joined, is_left)


def _is_open(transaction: SessionTransaction) -> bool:
    return transaction.session.get_transaction() is transaction


def _has_ended(reference: weakref.ref[SessionTransaction] | None) -> bool:
    transaction = None if reference is None else reference()
    return transaction is None or not _is_open(transaction)


def _find_session(argument: object) -> Session | None:
    """Return the session that an argument is or belongs to, or None."""
    if isinstance(owner := find_sqlalchemy_owner(argument), Session):
        return owner
    is_mapped = inspect(type(argument), raiseerr=False) is not None
    state = inspect(argument, raiseerr=False) if is_mapped else None
    return state.session if isinstance(state, InstanceState) else None
