"""The open transaction of a SQLAlchemy session, for `once`. It is imported only after the program has imported SQLAlchemy's ORM."""

from __future__ import annotations

import inspect
import logging
import sys
from typing import TYPE_CHECKING, Any, Final

from sqlalchemy import event, util
from sqlalchemy.orm import Session, sessionmaker

if TYPE_CHECKING:
    from collections.abc import Callable

    from sqlalchemy.orm import SessionTransaction

log: Final = logging.getLogger("holdfast")

_INFO_KEY: Final = "holdfast_commit_callbacks"

_await: Final = getattr(util, "await_", None) or util.await_only  # its name before SQLAlchemy 2.1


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


class SessionCommit:
    """The callbacks that wait for the commit of one session, by the transaction or savepoint whose rollback discards them."""

    obstacle: Final = None

    def __init__(self, session: Session) -> None:
        self.owner = session
        self._waiting: dict[SessionTransaction | None, list[Callable[[], Any]]] = {}
        self._committed: SessionTransaction | None = None
        event.listen(session, "after_commit", self._note_commit)
        event.listen(session, "after_transaction_end", self._end_transaction)

    @classmethod
    def of(cls, session: Session) -> SessionCommit:
        """Return the instance for a session, which keeps it and its two listeners for life."""
        found = session.info.get(_INFO_KEY)
        if not (isinstance(found, cls) and found.owner is session):
            found = session.info[_INFO_KEY] = cls(session)
        return found

    @property
    def sqlite_file(self) -> str | None:
        """The name of the session's default database, if it is SQLite."""
        bind = self.owner.bind
        return bind.engine.url.database if bind and bind.dialect.name == "sqlite" else None

    def call_on_commit(self, callback: Callable[[], Any]) -> None:
        """Call `callback` after the commit, unless the transaction or a savepoint that is open now rolls back."""
        self._waiting.setdefault(self._find_innermost(), []).append(callback)

    def _find_innermost(self) -> SessionTransaction | None:
        return self.owner.get_nested_transaction() or self.owner.get_transaction()

    def _note_commit(self, _: Session) -> None:
        # The event also reports the release of a savepoint.
        self._committed = self._find_innermost()

    def _end_transaction(self, _: Session, ended: SessionTransaction) -> None:
        if not (callbacks := self._waiting.pop(ended, None)):
            return
        if ended is not self._committed:
            log.info("%d keys stay in doubt: their transaction did not commit", len(callbacks))
        elif ended.parent is not None:
            self._waiting.setdefault(self._find_innermost(), []).extend(callbacks)
        else:
            for callback in callbacks:
                if inspect.isawaitable(result := callback()):
                    _await(result)  # an `AsyncSession` commits in a greenlet, which can wait
