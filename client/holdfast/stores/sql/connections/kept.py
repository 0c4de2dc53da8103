"""The idle connections that stay out of the pool between transactions, because a checkout costs as much CPU as a statement.

Invariants:
* A connection is reused only under the check of the tables under which it was kept, and only if no connection was lost since.
* Whoever uses a connection has removed it from the list in one atomic step. So a signal handler cannot use it too.
* Application threads may borrow only one particular connection. The store's threads replace whatever is borrowed, so without that
  rule the connections would grow until none is left for renewals.
"""

from __future__ import annotations

import threading
import weakref
from typing import TYPE_CHECKING, Protocol

from sqlalchemy.exc import DBAPIError

from holdfast.runtime.logs import log

if TYPE_CHECKING:
    from collections.abc import Callable

    from sqlalchemy import Connection

    from holdfast.stores.sql.dialects.base import Dialect


class TableCheck(Protocol):
    """A check of the store's tables."""

    @property
    def lost_connections(self) -> int:
        """The value of `KeptConnections.lost` at the check."""


class KeptConnections:
    """The kept connections of one client, each with the check of the tables under which it was last used."""

    def __init__(self, dialect: Dialect) -> None:
        self.lost = 0
        """The number of connections that the client has lost so far."""
        self._dialect = dialect
        self._idle: list[tuple[Connection, TableCheck]] = []
        self._returning = threading.Lock()
        # Weak, so that a connection which an interrupted borrower drops is collected, and another one takes its role.
        self._find_lendable: Callable[[], Connection | None] = lambda: None

    def __len__(self) -> int:
        return len(self._idle)

    def count_loss(self, *_: object) -> None:
        """Note that a connection was lost, after which none of the present ones is reused."""
        self.lost += 1

    def keep(self, connection: Connection, check: TableCheck) -> None:
        """Add a connection whose transaction has ended."""
        self._dialect.set_aside(connection)
        lendable = self._find_lendable()
        if lendable is None or lendable.closed:
            self._find_lendable = weakref.ref(connection)
        self._idle.append((connection, check))

    def take(self, check: TableCheck | None) -> Connection | None:
        """Return a connection that was kept under `check`, or None. Those that it meets of other checks go back to the pool."""
        while self._idle:
            try:
                connection, kept_under = self._idle.pop()
            except IndexError:  # another thread was faster
                break
            if kept_under.lost_connections != self.lost:
                connection.detach()  # it is probably broken too, and its pool may have been replaced
            elif kept_under is check and self._dialect.try_reuse(connection):
                return connection
            close_connection(connection)
        return None

    def borrow(self, check: TableCheck) -> Connection | None:
        """Return the connection for application threads, if it is idle and was kept under `check`. This takes no mutex."""
        connection = self._find_lendable()
        if connection is None or check.lost_connections != self.lost:
            return None
        try:
            self._idle.remove((connection, check))
        except ValueError:
            return None
        return connection

    def return_all(self) -> None:
        """Return all idle connections to the pool."""
        with self._returning:
            self.take(None)


def close_connection(connection: Connection) -> None:
    """Roll back and return a connection to the pool. If the connection is lost meanwhile, the server rolls back."""
    try:
        connection.close()
    except DBAPIError as error:
        log.debug("a connection was lost before its rollback: %s", error.orig)
        connection.close()  # the first call has only discarded the transaction
