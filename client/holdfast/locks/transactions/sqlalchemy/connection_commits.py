"""The transaction of a SQLAlchemy connection, as one that can keep a lock. This module needs only SQLAlchemy Core."""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from holdfast.locks.transactions.sqlalchemy.connections import watch_for_lock
from holdfast.stores.sqlite_paths import find_sqlite_file

if TYPE_CHECKING:
    from collections.abc import Callable, Sequence

    from sqlalchemy import Connection, Engine

    from holdfast.locks.transactions.statements import LockObserver


def find_file(bind: Engine | Connection | None) -> str | None:
    """Return the file path of the database of `bind`, or None if that is no file of SQLite."""
    if bind is None or bind.dialect.name != "sqlite":
        return None
    return find_sqlite_file(bind.engine.url.database or "")


class ConnectionCommit:
    """The open transaction of a connection that a lock names, or that has written under a lock without a session."""

    obstacle: Final = None

    def __init__(self, connection: Connection, sessions: Sequence[object] = ()) -> None:
        """Describe the transaction. `sessions` use the connection, and may have taken keys before they had it."""
        self._connection = connection
        self.owners: Final[tuple[object, ...]] = (connection, *sessions)
        self.is_async: Final[bool] = connection.dialect.is_async

    @property
    def sqlite_file(self) -> str | None:
        """The file path of the connection's database, or None if that database is not SQLite."""
        return find_file(self._connection)

    def observe_end(self, observer: LockObserver) -> Callable[[], bool]:
        """Notify `observer` when the transaction has ended. Return a poll for the end, because no event follows a commit."""
        return watch_for_lock(self._connection, observer).has_ended
