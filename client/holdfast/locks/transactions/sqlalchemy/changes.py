"""Tells whether a SQLAlchemy session has uncommitted changes: statements that have written, or objects that are not flushed."""

from __future__ import annotations

import functools
import operator
import sys
from typing import TYPE_CHECKING

from sqlalchemy import Connection
from sqlalchemy.orm import Session

from holdfast.fencing.transactions import is_autocommitting
from holdfast.locks.transactions.sqlalchemy.connections import (
    ask_if_needed,
)
from holdfast.locks.transactions.sqlalchemy.joined_savepoints import ask_about_savepoint
from holdfast.locks.transactions.sqlalchemy.selection import Selection, list_routed
from holdfast.locks.transactions.sqlalchemy.statements import (
    ask_postgresql,
    find_driver_connection,
    find_last_write,
    find_watch,
)
from holdfast.locks.transactions.sqlalchemy.tracking import (
    list_open_connections,
)
from holdfast.locks.transactions.statements import NO_WRITE
from holdfast.runtime.positions import next_position

if TYPE_CHECKING:
    from collections.abc import Callable

    from holdfast.locks.transactions.statements import (
        Write,
    )


def _list_uncommitted(session: Session) -> list[Connection]:
    """Return the open connections of a session, without those whose driver has committed each statement."""
    connections = list_open_connections(session)
    return [each for each in connections if not is_autocommitting(find_driver_connection(each))]


def _find_write_since(session: Session, position: int, *, may_await: bool = False) -> Write | None:
    """Return an uncommitted write that the session has made since `position`, or None.

    The database is asked only if no statement's text decides that, and through an asynchronous connection only with `may_await`.
    """
    connections = _list_uncommitted(session)
    writes = [find_watch(each).last_write for each in connections]
    if max(writes, default=NO_WRITE).position <= position:
        if may_await:
            for each in connections:
                ask_if_needed(each)
        writes = [find_last_write(each, may_ask=not each.dialect.is_async) for each in connections]
    return next((each for each in writes if each.position > position), None)


def has_hidden_write(connection: Connection) -> bool:
    """Return whether PostgreSQL reports a write that no statement has shown, such as a `COPY`. Only a blocking driver is asked."""
    dialect = connection.dialect
    return dialect.name == "postgresql" and not dialect.is_async and ask_postgresql(connection)


async def ask_sessions(named: Selection, position: int) -> None:
    """Ask the asynchronous connections of the named sessions whether they have written since `position`."""
    for each in named.owners:
        if outer := sys.modules["sqlalchemy.ext.asyncio"].async_session(each):
            await outer.run_sync(_find_write_since, position, may_await=True)
            await outer.run_sync(ask_about_savepoints)


def ask_about_savepoints(session: Session) -> None:
    """Ask whether the savepoints are empty in which an asynchronous session has joined the caller's transactions."""
    for each in list_open_connections(session):
        ask_about_savepoint(session, each)


def list_unflushed(session: Session) -> list[object]:
    """Return the objects that the next flush would write, and the values of their attributes."""
    changed = (*session.new, *session.dirty, *session.deleted)
    return [value for each in changed for value in (each, *vars(each).values())]


def describe_changes(session: Session, position: int, unflushed: list[object]) -> str | None:
    """Name a change that the session has made since it was at `position` and had `unflushed`. Return None if there is none."""
    if (write := _find_write_since(session, position)) is not None:
        return write.describe()
    after = list_unflushed(session)
    is_same = len(after) == len(unflushed) and all(map(operator.is_, after, unflushed, strict=True))
    return "an object that is not flushed" if after and not is_same else None


def watch_writes(session: Session) -> Callable[[], str | None]:
    """Return a function that names an uncommitted change that the session has made since this call, or returns None."""
    # Statements get their positions when they are read, so the earlier ones must be read first.
    for each in _list_uncommitted(session):
        find_last_write(each, may_ask=False)
    for each in list_routed(session):
        find_watch(each, may_have_written=False)  # the session may not have used it yet
    return functools.partial(describe_changes, session, next_position(), list_unflushed(session))


def watch_replacement(session: Session, position: int) -> Callable[[], str | None]:
    """Return the function of `watch_writes` for a session that was made after `position`."""
    return functools.partial(describe_changes, session, position, [])


def may_have_changes(session: Session) -> bool:
    """Return whether a session has an unflushed object, or an uncommitted statement that may have written. This runs no query."""
    writes = (find_last_write(each, may_ask=False) for each in _list_uncommitted(session))
    return bool(list_unflushed(session)) or any(each != NO_WRITE for each in writes)
