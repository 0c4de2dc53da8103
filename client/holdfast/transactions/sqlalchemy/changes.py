"""Tells whether a SQLAlchemy session has uncommitted changes: statements that have written, or objects that are not flushed."""

from __future__ import annotations

import functools
import inspect
import operator
import sys
import weakref
from typing import TYPE_CHECKING, Final

from sqlalchemy import Connection
from sqlalchemy.orm import Session

from holdfast.fencing.transactions import is_autocommitting
from holdfast.locking.flows import Call
from holdfast.runtime.positions import next_position
from holdfast.transactions.sqlalchemy.connections import (
    ask_if_needed,
)
from holdfast.transactions.sqlalchemy.joined_savepoints import ask_about_savepoint
from holdfast.transactions.sqlalchemy.selection import Selection, list_routed
from holdfast.transactions.sqlalchemy.statements import (
    ask_postgresql,
    find_driver_connection,
    find_last_write,
    find_watch,
)
from holdfast.transactions.sqlalchemy.tracking import (
    list_open_connections,
    list_own_sessions,
)
from holdfast.transactions.statements import NO_WRITE

if TYPE_CHECKING:
    from collections.abc import Callable

    from sqlalchemy.orm import SessionTransaction

    from holdfast.transactions.statements import (
        Write,
    )

_QUOTED_CHARACTERS_MAX: Final = 300

_reported: Final[weakref.WeakKeyDictionary[SessionTransaction, str]] = weakref.WeakKeyDictionary()
"""The transactions in which `watch_other_sessions` has found changes, and the descriptions of these changes.

They are remembered because a repeated `book` finds its own uncommitted rows, and makes no new change that could be detected.
"""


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


def ask_database_after(step: Call, named: Selection | None) -> Call:
    """Wrap an asynchronous `step` to ask the database afterwards whether it has written. The later checks cannot await that."""
    return (
        Call(_call_and_ask, (step, named), {}) if "sqlalchemy.ext.asyncio" in sys.modules else step
    )


async def _call_and_ask(step: Call, named: Selection | None) -> object:
    position = next_position()
    try:
        result = step.function(*step.args, **step.kwargs)
        if inspect.isawaitable(result):
            result = await result
    except Exception:  # a cancellation must not wait for the database
        await _ask_sessions(named, position)
        raise
    await _ask_sessions(named, position)
    return result


async def _ask_sessions(named: Selection | None, position: int) -> None:
    for each in {*(named.owners if named else ()), *list_own_sessions()}:
        if outer := sys.modules["sqlalchemy.ext.asyncio"].async_session(each):
            await outer.run_sync(_ask_connections, position)


def _ask_connections(session: Session, position: int) -> None:
    _find_write_since(session, position, may_await=True)
    for each in list_open_connections(session):
        ask_about_savepoint(session, each)


def list_unflushed(session: Session) -> list[object]:
    """Return the objects that the next flush would write, and the values of their attributes."""
    changed = (*session.new, *session.dirty, *session.deleted)
    return [value for each in changed for value in (each, *vars(each).values())]


def describe_changes(session: Session, position: int, unflushed: list[object]) -> str | None:
    """Name a change that the session has made since it was at `position` and had `unflushed`. Return None if there is none."""
    if (write := _find_write_since(session, position)) is not None:
        return (
            f"the statement {write.sql[:_QUOTED_CHARACTERS_MAX]!r}"
            if write.sql
            else "an earlier statement"
        )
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


def watch_other_sessions(named: Selection | None) -> Callable[[], str | None]:
    """Return a function that names a new uncommitted change in any of the caller's sessions except `named`, or returns None."""
    checks = {each: watch_writes(each) for each in list_own_sessions()}

    def describe_new_changes() -> str | None:
        found, known = None, named.owners if named else []
        for each in list_own_sessions():
            transaction = each.get_transaction()
            if transaction is None or each in known:
                continue
            if isinstance(each.bind, Connection) or list_routed(each):
                continue  # the connection of a test fixture keeps its writes after the session's commit
            check = checks.get(each) or functools.partial(describe_changes, each, 0, [])
            if change := _reported.get(transaction) or check():
                found = _reported[transaction] = change
        return found

    return describe_new_changes
