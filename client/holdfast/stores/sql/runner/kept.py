"""The idle connections that stay out of the pool between transactions, because a checkout costs as much CPU as a statement.

Invariants:
* A connection is reused only under the check of the tables under which it was kept, and only if no connection was lost since.
* A connection is taken or borrowed under a claim, which is made in one atomic step. So a signal handler cannot use it too.
* A borrowed connection stays listed here, and `return_all` reclaims abandoned loans. So an interrupted borrower cannot lose it.
* Application threads may borrow only one particular connection. The store's threads replace whatever is borrowed, so without that
  rule the connections would grow until none is left for renewals.
"""

from __future__ import annotations

import threading
from dataclasses import dataclass
from typing import TYPE_CHECKING, Protocol, cast

from sqlalchemy.exc import DBAPIError

from holdfast.runtime.logs import log
from holdfast.stores.sql.connections.pipeline import get_pipeline

if TYPE_CHECKING:
    from sqlalchemy import Connection

    from holdfast.stores.sql.connections.prebuilt import BatchPipeline
    from holdfast.stores.sql.dialect.base import Dialect


class TableCheck(Protocol):
    """A check of the store's tables."""

    @property
    def lost_connections(self) -> int:
        """The number of connections that the client had lost when it checked the tables."""


@dataclass(slots=True, eq=False)
class Loan:
    """One use of a kept PostgreSQL connection by a thread of the application."""

    connection: Connection
    is_abandoned: bool = False
    """Whether the borrower has left the connection and its claim to `KeptConnections.reclaim`."""

    @property
    def pipeline(self) -> BatchPipeline:
        """The pipeline of the connection. A connection without one is never kept."""
        return cast("BatchPipeline", get_pipeline(self.connection))


class KeptConnections:
    """The kept connections of one client, each with the check of the tables under which it was last used."""

    def __init__(self, dialect: Dialect) -> None:
        self.lost = 0
        """The number of connections that the client has lost so far."""
        self._dialect = dialect
        self._checks: dict[Connection, TableCheck] = {}
        """The kept connections, with the latest one last."""
        self._claims: dict[Connection, object] = {}
        self._returning = threading.Lock()
        self._reclaiming = threading.Lock()
        self._lendable: Connection | None = None

    def __len__(self) -> int:
        return len(self._checks)

    def count_loss(self, *_: object) -> None:
        """Note that a connection was lost, after which none of the present ones is reused."""
        self.lost += 1

    def keep(self, connection: Connection, check: TableCheck) -> None:
        """Add a connection whose transaction has ended."""
        self._dialect.set_aside(connection)
        if self._lendable is None or self._lendable.closed:
            self._lendable = connection
        self._checks[connection] = check

    def take(self, check: TableCheck | None) -> Connection | None:
        """Return a connection that was kept under `check`, or None. Those that it meets of other checks go back to the pool."""
        for connection in iter(self._find_latest_unclaimed, None):
            kept_under = self._remove_unless_claimed(connection)
            if kept_under is None:
                continue
            if kept_under.lost_connections != self.lost:
                connection.detach()  # it is probably broken too, or its pool has been closed
            elif kept_under is check and self._dialect.try_reuse(connection):
                return connection
            close_connection(connection)
        return None

    def _find_latest_unclaimed(self) -> Connection | None:
        for connection in reversed(self._checks.copy()):
            if connection not in self._claims:
                return connection
        return None

    def _remove_unless_claimed(self, connection: Connection) -> TableCheck | None:
        """Stop keeping `connection` and return its check, or return None if another thread was faster."""
        claim = object()
        if self._claims.setdefault(connection, claim) is not claim:
            return None
        check = self._checks.pop(connection, None)
        self._claims.pop(connection, None)
        return check

    def return_all(self) -> None:
        """Return all idle connections to the pool, and reclaim abandoned ones without waiting for the server."""
        with self._returning:
            for claim in self._claims.copy().values():
                if isinstance(claim, Loan) and claim.is_abandoned:
                    self.reclaim(claim, may_wait=False)
            self.take(None)

    def reclaim(self, loan: Loan, *, may_wait: bool) -> None:
        """End an abandoned loan, unless that has been done. `may_wait` saves a connection whose response is only late."""
        connection = loan.connection
        with self._reclaiming:
            if self._claims.get(connection) is not loan:
                return
            check = self._checks.pop(connection, None)
            del self._claims[connection]
        if check is None:  # the loan never began
            return
        try:
            loan.pipeline.finish_abandoned(connection, may_wait=may_wait)
        finally:
            if check.lost_connections != self.lost and not connection.invalidated:
                connection.detach()  # as in `take`
            close_connection(connection)

    # -- on a thread of the application, without a mutex

    def offer_loan(self) -> Loan | None:
        """Return a loan of the connection for application threads, if there is one. This claims nothing yet."""
        connection = self._lendable
        return None if connection is None else Loan(connection)

    def begin_loan(self, loan: Loan, check: TableCheck) -> bool:
        """Return whether the connection is idle under `check`, and may now be used. Call `end_loan` in either case."""
        if self._claims.setdefault(loan.connection, loan) is not loan:
            return False
        return self._checks.get(loan.connection) is check and check.lost_connections == self.lost

    def end_loan(self, loan: Loan) -> None:
        """Let others use the connection again, or abandon the loan if its batch is unfinished."""
        connection = loan.connection
        if self._claims.get(connection) is not loan:
            return
        if connection in self._checks and not loan.pipeline.is_ready:
            loan.is_abandoned = True
        else:
            del self._claims[connection]


def close_connection(connection: Connection) -> None:
    """Roll back and return a connection to the pool. If the connection is lost meanwhile, the server rolls back."""
    try:
        connection.close()
    except DBAPIError as error:
        log.debug("a connection was lost before its rollback: %s", error.orig)
        connection.close()  # the first call has only discarded the transaction
