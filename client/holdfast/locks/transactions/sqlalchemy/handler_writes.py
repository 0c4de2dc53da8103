"""Finds the open transactions in which a handler has written, whoever has begun them. This module needs only SQLAlchemy Core.

A write belongs to the session that uses its connection, or else to the connection. `handler_sessions.py` adds what needs the ORM.

A session may work on a connection of the caller. Its commit then stores nothing, so the result waits for the connection. The
exception is a commit inside the handler while pytest runs a test: that connection is a fixture's, and never commits.

Under a fixture that binds every session to one connection:

* A later request on that connection can take the same keys again, and a duplicate call of a handler returns the first result.
  Holdfast finds the connection in the session's `bind` or `binds`, or by calling its `get_bind()` without arguments.
* A result is lost if the session closes after a statement that may write and was not committed. The database cannot tell that
  statement from the test's earlier writes, so end such a request with `commit()`. On PostgreSQL, a read after the handler's
  `commit()` has the same effect if the fixture has both `create_savepoint` and a `begin_nested()` of its own. It needs only the
  first.
* A request on another thread gets `NotAcquired` for a key from an earlier call's option `lock`, unless its lock names the session.
"""

from __future__ import annotations

import functools
import sys
import weakref
from typing import TYPE_CHECKING, Any, Final

from sqlalchemy import util

from holdfast.locks.transactions.handlers import RunningHandler, WrittenTransaction, is_in_test
from holdfast.locks.transactions.sqlalchemy.connection_commits import ConnectionCommit
from holdfast.locks.transactions.sqlalchemy.connections import ask_if_needed, watch_for_result
from holdfast.locks.transactions.sqlalchemy.statements import (
    commits_each_statement,
    find_driver_connection,
    find_last_write,
    find_watch,
    needs_question,
)
from holdfast.locks.transactions.statements import FAILED_STATEMENT_MESSAGE, is_aborted
from holdfast.runtime.positions import next_position

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable, Iterator, Sequence

    from sqlalchemy import Connection

    from holdfast.locks.transactions.sqlalchemy.handler_sessions import HandlerSessions
    from holdfast.locks.transactions.statements import ResultObserver

ENDED_CONNECTIONS_MAX: Final = 128
"""The number of connections by which a short list may grow before those without a transaction are dropped."""

_abandoned: Final[weakref.WeakKeyDictionary[object, str]] = weakref.WeakKeyDictionary()
"""The transactions in which `describe_abandoned_change` has found changes, and the descriptions of these changes.

They are remembered because a repeated `book` finds its own uncommitted rows, and makes no new change that could be detected.
"""


class ConnectionResult(ConnectionCommit):
    """The open transaction of a connection in which a handler has written."""

    has_only_read: Final = False

    def describe_failure(self) -> str | None:
        """Return why the transaction seems unable to store anything more, with the remedy, or None."""
        connection = self._connection
        is_failed = find_watch(connection).last_failure or connection.invalidated
        if is_failed or is_aborted(find_driver_connection(connection)):
            return FAILED_STATEMENT_MESSAGE
        return None

    def observe(self, observer: ResultObserver) -> Callable[[], bool]:
        """Notify `observer` when the transaction ends. Return a poll for that end."""
        return watch_for_result({self._connection: 0}, observer).has_ended


class HandlerWrites:
    """The connections and sessions that the user's functions of one call have used."""

    def __init__(self, arguments: Iterable[object]) -> None:
        """Prepare to watch. The `arguments` of the call may be sessions that another thread has begun, or their objects."""
        self._arguments = arguments
        # The references are strong, because the garbage collector would roll a forgotten transaction back unseen.
        self._positions: dict[Connection, int] = {}
        """The connections, each with the position before its first statement under the handler."""
        self._joined: set[Connection] = set()
        """The connections whose latest statement was that of a session."""
        self._prune_at = ENDED_CONNECTIONS_MAX
        self._sessions: HandlerSessions | None = None

    def watch(self) -> RunningHandler:
        """Return a context in which the statements and the sessions are watched."""
        self._load_sessions()
        return RunningHandler(self)

    def _load_sessions(self) -> HandlerSessions | None:
        if self._sessions is None and "sqlalchemy.orm" in sys.modules:
            self._sessions = _import_sessions()(self._arguments)
        return self._sessions

    def note_connection(self, connection: Connection) -> None:
        """Record that `connection` is about to run a statement."""
        if not connection.in_transaction():  # a listener is preparing the connection
            return
        if connection not in self._positions:
            self._drop_ended_connections()
            find_last_write(connection, may_ask=False)  # the earlier statements get their positions
            self._positions[connection] = next_position()
        if (sessions := self._load_sessions()) is not None and sessions.note_user_of(connection):
            self._joined.add(connection)
        else:
            self._joined.discard(connection)

    def _drop_ended_connections(self) -> None:
        if len(self._positions) < self._prune_at:
            return
        for each in list(self._positions):
            if each.closed:
                self._positions.pop(each, None)
                self._joined.discard(each)
        self._prune_at = ENDED_CONNECTIONS_MAX + 2 * len(self._positions)

    def note_session(self, session: Any) -> None:
        """Record that `session` has begun a transaction or got an object."""
        if (sessions := self._load_sessions()) is not None:
            sessions.note_session(session)

    def _list_uncommitted(self) -> list[Connection]:
        connections = [each for each in list(self._positions) if each.in_transaction()]
        return [each for each in connections if not commits_each_statement(each)]

    async def ask_databases(self) -> None:
        """Ask asynchronous connections whether they have written, unless their statements tell."""
        for each in self._list_uncommitted():
            if (
                needs_question(each)
                and find_watch(each).last_write.position < self._positions[each]
            ):
                await util.greenlet_spawn(ask_if_needed, each)
        if self._sessions is not None:
            await self._sessions.ask_about_savepoints()

    def list_written(self, named: Sequence[Any]) -> list[WrittenTransaction]:
        """Return the open transactions with uncommitted writes, except those of the sessions `named`. This may ask a database."""
        sessions = self._sessions
        covered = sessions.list_connections_of(named) if sessions else []
        found, changes = [], {}
        for connection in self._list_uncommitted():
            if connection in covered or (change := self._describe_write(connection)) is None:
                continue
            if sessions is not None and (session := sessions.find_writer(connection)) is not None:
                changes[session] = change
                continue
            is_joined = connection in self._joined
            if not (is_joined and is_in_test()):
                is_left = functools.partial(bool, is_joined)
                result = ConnectionResult(connection)
                found.append(WrittenTransaction(result, change, is_joined, is_left))
        return found + (sessions.list_written(changes, named) if sessions else [])

    def _describe_write(self, connection: Connection) -> str | None:
        position, write = self._positions[connection], find_watch(connection).last_write
        if write.position < position:
            write = find_last_write(connection, may_ask=not connection.dialect.is_async)
        return write.describe() if write.position > position else None

    def describe_abandoned_change(self, named: Sequence[Any]) -> str | None:
        """Name a write that no joined session has made, also an earlier one that this method has named in the same transaction."""
        for each in self.list_written(named):
            if not each.is_joined:
                owner: Any = each.transaction.owners[0]
                return _abandoned.setdefault(owner.get_transaction() or owner, each.change)
        used = [*self._positions, *(self._sessions.list_met() if self._sessions else ())]
        transactions = (each.get_transaction() for each in used if each not in named)
        return next((_abandoned[it] for it in transactions if it and it in _abandoned), None)

    def end_written(self, *, commits: bool) -> Iterator[object]:
        """Commit or roll back the written transactions, except a joined connection's. Yield the results, to be awaited."""
        for each in self.list_written(()):
            if each.is_joined and isinstance(each.transaction, ConnectionResult):
                continue
            owner: Any = each.transaction.owners[0]
            end = owner.commit if commits else owner.rollback
            yield util.greenlet_spawn(end) if each.transaction.is_async else end()

    def list_new_sessions(self) -> list[Any]:
        """Return the caller's sessions whose open transactions have no work from before the call."""
        return [] if self._sessions is None else self._sessions.list_new()


@functools.cache
def _import_sessions() -> type[HandlerSessions]:
    from holdfast.locks.transactions.sqlalchemy.handler_sessions import HandlerSessions

    return HandlerSessions
