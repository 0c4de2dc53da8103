"""Tells whether anything was written in the savepoint in which a session has joined the transaction of the caller's connection.

A result may outlast the rollback of that savepoint only if the database confirms that it is empty. The statements do not show that:

    time 0  the session sets its savepoint, and the handler inserts a row on the driver's own cursor
    time 1  the handler returns. As far as SQLAlchemy shows, the session has only read
    time 2  the session closes, which rolls the savepoint back, and the caller commits its connection

PostgreSQL knows which savepoints have written. SQLite and MySQL count a connection's changes, so two counts are compared.
"""

from __future__ import annotations

import functools
import weakref
from typing import TYPE_CHECKING, Any, Final

from sqlalchemy import exc

from holdfast.locks.transactions.sqlalchemy.connections import take_turn_to_ask
from holdfast.locks.transactions.sqlalchemy.statements import (
    ask_postgresql,
    find_driver_connection,
    find_watch,
)
from holdfast.locks.transactions.statements import count_changes, has_savepoint_written
from holdfast.runtime.logs import log

if TYPE_CHECKING:
    from collections.abc import Callable

    from sqlalchemy import Connection
    from sqlalchemy.orm import Session

# `Handler_write` would also count the temporary tables of queries.
_MYSQL_COUNTS: Final = "SHOW SESSION STATUS WHERE Variable_name REGEXP '^Com_(insert|update|delete|replace|load|call_procedure)'"

_counts_at_savepoint: Final[weakref.WeakKeyDictionary[Connection, int | None]] = (
    weakref.WeakKeyDictionary()
)
_found_empty: Final[weakref.WeakKeyDictionary[Connection, int]] = weakref.WeakKeyDictionary()
"""For an asynchronous connection, the position of the savepoint that was empty at the last question, or 0."""


def note_savepoint(connection: Connection) -> None:
    """Record the count of changes of a connection on which a session has just set its savepoint."""
    _counts_at_savepoint[connection] = _count(connection)


def find_savepoint(session: Session, connection: Connection) -> int:
    """Return the position of the savepoint in which the session's transaction has joined `connection`, or 0."""
    watch = find_watch(connection)
    is_last_user = watch.session_transaction_id == id(session.get_transaction())
    return watch.savepoint_of_session if is_last_user else 0


def is_savepoint_empty(session: Session, connection: Connection) -> bool:
    """Return whether the session's savepoint certainly has no write. An asynchronous server must have been asked before."""
    if _must_await(connection):
        return _found_empty.get(connection) == find_savepoint(session, connection)
    return not _may_have_written(session, connection)


def ask_about_savepoint(session: Session, connection: Connection) -> None:
    """Get the answer for `is_savepoint_empty` from an asynchronous server, if the session's statements there have only read."""
    watch, position = find_watch(connection), find_savepoint(session, connection)
    if (
        position
        and _must_await(connection)
        and watch.last_activity <= watch.activity_before_session
    ):
        with take_turn_to_ask(connection) as may_ask:
            is_empty = may_ask and not _may_have_written(session, connection)
        _found_empty[connection] = position if is_empty else 0


def _must_await(connection: Connection) -> bool:
    return connection.dialect.is_async and connection.dialect.name != "sqlite"


def _may_have_written(session: Session, connection: Connection) -> bool:
    if connection.dialect.name == "postgresql":
        # In this mode, a session sets its savepoint only inside one of the caller.
        depth = 2 if session.join_transaction_mode == "conditional_savepoint" else 1
        return ask_postgresql(connection, functools.partial(has_savepoint_written, depth=depth))
    before = _counts_at_savepoint.get(connection)
    return before is None or before != _count(connection)


def _count(connection: Connection) -> int | None:
    """Return a number that rises with each write of a connection to SQLite or MySQL, or None if there is none."""
    if connection.dialect.name == "sqlite":
        return count_changes(find_driver_connection(connection))
    if connection.dialect.name not in ("mysql", "mariadb"):
        return None
    counts: list[int] = []

    def read_counts(fetch_rows: Callable[[str], Any]) -> bool:
        counts.extend(int(value) for _, value in fetch_rows(_MYSQL_COUNTS))
        return False

    try:
        ask_postgresql(connection, read_counts)  # its care for a lost connection suits any database
    except exc.DBAPIError as error:  # MySQL's transaction survives this
        log.debug("the database does not count the writes of a connection: %r", error)
    return sum(counts) if counts else None
