"""Finds the session or the connection that the option `transaction=` selects, and follows a scoped session that is replaced.

The session that is current when a call begins need not be the one that gets its rows:

    time 0  a handler is called, and its scoped session gives session 1
    time 1  the handler calls `remove()`, or runs a Celery task with `apply()`, whose `task_postrun` does
    time 2  the handler adds its row, for which the scoped session makes session 2
    time 3  the handler returns. Session 1 is closed, but the key must wait for the commit of session 2

Name the scoped session itself. With a function, the new session is missed if another thread or task has begun its transaction.
"""

from __future__ import annotations

import inspect
import sys
import weakref
from typing import Any

from sqlalchemy import Connection, Engine
from sqlalchemy.orm import Session, scoped_session, sessionmaker

from holdfast.locks.acquiring.snapshots import find_caller
from holdfast.locks.transactions.sqlalchemy.tracking import list_own_sessions
from holdfast.runtime.logs import log


class Selection:
    """What `transaction=` selects for one call of a handler, or for one block under a lock."""

    def __init__(self, given: object, first: Session | Connection, *, is_async: bool) -> None:
        """Begin with `first`, the result of `resolve_owner` for `given`."""
        self._given = given
        self._is_async = is_async
        self.is_session: bool = isinstance(first, Session)
        self._caller = weakref.ref(find_caller()) if self.is_session and callable(given) else None
        self.owners: list[Any] = [first]
        """The session or the connection, and the sessions that have replaced it. The program may still use any of them."""

    def follow(self) -> Session | None:
        """Add and return the session that has replaced the last one, if there is one.

        The session of another scope is no replacement. So only the task or thread that made the selection asks, and only a
        younger session counts: after an inner application context of Flask has ended, the outer one's is current again.
        """
        if self._caller is None or self._caller() is not find_caller():
            return None
        try:
            if not self._may_be_replaced():
                return None
            found = resolve_owner(self._given, is_async=self._is_async)
        except Exception as error:  # noqa: BLE001 - the application's own function, whose scope may have ended
            log.debug("the option transaction gives no session any more: %r", error)
            return None
        if not isinstance(found, Session) or found.hash_key <= self.owners[-1].hash_key:
            return None
        self.owners.append(found)
        return found

    def list_routed(self) -> list[Connection]:
        """Return the open connections that the sessions would get from `get_bind`, although they may not have used them yet."""
        return [it for each in self.owners if self.is_session for it in list_routed(each)]

    def _may_be_replaced(self) -> bool:
        """Return whether a new session may be in use. Otherwise asking for the current one could make one that nobody removes."""
        asyncio = sys.modules.get("sqlalchemy.ext.asyncio")
        scoped_class = (
            asyncio.async_scoped_session if asyncio and self._is_async else scoped_session
        )
        if isinstance(self._given, scoped_class):
            return bool(self._given.registry.has())
        return any(each.hash_key > self.owners[-1].hash_key for each in list_own_sessions())


def list_routed(session: Session) -> list[Connection]:
    """Return the connection that a session's own `get_bind` gives by default, if that is in a transaction.

    A test fixture for Flask-SQLAlchemy gives the sessions of all requests one connection in this way, and `bind` does not show it.
    """
    if type(session).get_bind is Session.get_bind:
        return []
    try:
        found = session.get_bind()
    except Exception as error:  # noqa: BLE001 - the application's own method, which may need a statement or a context
        log.debug("the session names no default connection: %r", error)
        return []
    return [found] if isinstance(found, Connection) and found.in_transaction() else []


def resolve_owner(given: object, *, is_async: bool) -> Session | Connection | None:
    """Return the session or the connection that `given` is, wraps or returns, or None."""
    asyncio = sys.modules.get("sqlalchemy.ext.asyncio")  # importing it would require greenlet
    if isinstance(given, sessionmaker) or (
        asyncio and isinstance(given, asyncio.async_sessionmaker)
    ):
        return None  # its new session would not be the caller's
    if inspect.ismethod(given) and isinstance(given.__self__, Engine):
        return None  # nor would the connection of `engine.connect`
    if hasattr(type(given), "cursor"):
        return None  # a driver's own connection; that of sqlite3 is callable
    found = given() if callable(given) else given
    if is_async:
        if asyncio and isinstance(found, asyncio.AsyncSession):
            found = found.sync_session
        elif asyncio and isinstance(found, asyncio.AsyncConnection):
            found = found.sync_connection
        else:
            return None
    return found if isinstance(found, Session | Connection) else None
