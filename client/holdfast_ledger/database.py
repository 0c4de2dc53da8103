"""Transactions, timeouts and retries for the ledger's database.

A transaction can fail in three ways:

* `work` raises, or its connection breaks before COMMIT was sent: nothing took effect, on any database.
* The database refuses the COMMIT (a serialization failure, a constraint): nothing took effect.
* COMMIT was sent and its response is lost: `CommitUnknown`. It is not retried here; the caller repeats the call.

Only the first two are retried, and only for a temporary cause: a deadlock, a serialization failure, a connection that the server
or a pooler had closed meanwhile. A retry therefore never applies a write twice.

Every round trip to a server has a deadline, after which the connection counts as broken. With the default `lock_wait_ms`:

    time  0 s  the server hangs during a statement
    time 15 s  the deadline ends the first try, and the second opens a new connection, perhaps to a new primary
    time 30 s  the second try has failed too, at the latest. No try starts after 20 s, so the call raises
"""

from __future__ import annotations

import math
from typing import TYPE_CHECKING, Final

from sqlalchemy.exc import DBAPIError

from holdfast.errors import Unsuitable
from holdfast.runtime import forks
from holdfast.runtime.clock import BootClock
from holdfast.runtime.root_spans import suppress_root_spans
from holdfast.stores.sql.connections import deadlines, driver_errors
from holdfast.stores.sql.schema import namespaces
from holdfast.stores.sql.sqlite.engine import has_met_full_disk, read_file_path
from holdfast_ledger.backends import BACKENDS, Timeouts
from holdfast_ledger.connection_line import ConnectionLine
from holdfast_ledger.errors import CommitUnknown
from holdfast_ledger.location import Target, locate

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable

    from sqlalchemy import Connection, Engine, RootTransaction, Table

LOCK_WAIT_MS: Final = 10_000
"""Default timeout for a database lock; a ledger transaction normally takes milliseconds.

A server also aborts a transaction that is idle for this long, so that a frozen worker cannot block other writers.
"""

BRIEF_WAIT_MS: Final = 1000
"""The timeout for a lock that may never come, or for which other writers queue. MySQL has no shorter one."""

RESPONSE_MARGIN_SECONDS: Final = 5.0
"""How much longer than the timeout for a lock the ledger waits for a response, before it takes the server for hung."""

SCAN_SECONDS: Final = 1800.0
"""The deadline for each statement that reads a whole table."""

ATTEMPTS_MAX: Final = 5
"""Maximum tries of a transaction whose connection breaks."""

DEADLOCKS_MAX: Final = 100
"""Maximum tries of a transaction that is rolled back in favor of another.

Writers lock in a fixed order. But if InnoDB rolls back a new row, all writers that wait for it deadlock, and only one goes on.
"""

CONNECT_TIMEOUT_SECONDS: Final = 10
"""Timeout for connecting to a server; the operating system's default is minutes."""

TCP_TIMEOUT_MS: Final = 15_000
"""Timeout for unacknowledged TCP data; without it a dead connection is noticed only after hours."""

HAS_TIMES_OPTION: Final = "holdfast_has_times"
"""The name of the execution option that tells a transaction whether the tables have the columns for times."""

OWN_LOCK_REMEDY: Final = "call the ledger before that transaction begins, or after its commit"
_LOCK_TIMEOUT_ADVICE: Final = (
    "another transaction has kept a lock for too long, perhaps that of a stalled worker. This call changed nothing, so deliver "
    f"the message again. If the transaction is the caller's own, as after a fence guard, {OWN_LOCK_REMEDY}"
)


class Database:
    """A thread-safe, fork-safe runner of ledger transactions, with timeouts and retries."""

    def __init__(self, target: Target, *, lock_wait_ms: int = LOCK_WAIT_MS) -> None:
        """Create the engine for a SQLite path, a SQLAlchemy URL or an engine, without connecting; text without `://` is a path.

        Raises:
            NotImplementedError: The database is not SQLite, PostgreSQL, MySQL or MariaDB.
            ValueError: The address is invalid.
            ModuleNotFoundError: The driver is not installed.
            TypeError: `target` names no database.
            UnsafeFile: A relative SQLite path leads to no file.
        """
        location = locate(target)
        self.dialect: Final = location.dialect
        if self.dialect not in BACKENDS:
            raise NotImplementedError(
                f"the ledger runs on {', '.join(BACKENDS)}, not on {self.dialect}"
            )
        self.lock_wait_ms: Final = lock_wait_ms
        self.has_times = False
        response_seconds = lock_wait_ms / 1000 + RESPONSE_MARGIN_SECONDS
        self._retry_seconds = response_seconds + RESPONSE_MARGIN_SECONDS
        timeouts = Timeouts(lock_wait_ms, response_seconds, CONNECT_TIMEOUT_SECONDS, TCP_TIMEOUT_MS)
        self._backend: Final = BACKENDS[self.dialect](location.address, location.engine, timeouts)
        location.refuse_missing_relative_file()
        self._line: Final = ConnectionLine(self._backend.max_connections)
        forks.register_for_fork_reset(self)

    @property
    def engine(self) -> Engine:
        """The SQLAlchemy engine. In a forked child, the engine never reuses the parent's connections."""
        forks.count_forks()
        return self._backend.engine

    def _reset_after_fork(self) -> None:
        _replace_inherited_pool(self._backend.engine)

    def close(self) -> None:
        """Close every connection of this process."""
        self.engine.dispose()

    def prepare(self) -> Table:
        """Find, create or migrate the ledger's tables, and return the table that stores each key's highest fencing token.

        Raises `Unsuitable` if the PostgreSQL schema is ambiguous, or if the tables cannot be used or created.
        """
        try:
            fences = self.write_txn(self._backend.prepare)
        except DBAPIError as error:
            if (denial := self._explain_denial(error)) is None:
                raise
            raise Unsuitable(denial) from error
        self._backend.note_prepared()
        return fences

    def require_durable_commits(self, connection: Connection) -> None:
        """Raise `Unsuitable` if a crash of the server could lose the transaction of `connection` after its commit."""
        self._backend.require_durable_commits(connection)

    def _explain_denial(self, error: DBAPIError) -> str | None:
        if driver_errors.get_sqlstate(error) != namespaces.DENIED_STATE:
            return None
        return self._backend.explain_denial(driver_errors.describe_driver_error(error))

    def require_exact_ids(self, connection: Connection, ids: Iterable[str | None]) -> None:
        """Raise `ValueError` if the database would change the spelling of an id, which could then meet another id's rows."""
        if cause := self._backend.explain_respelling(connection, [each for each in ids if each]):
            raise ValueError(f"the ledger's database cannot store this id or key: {cause}")

    def write_txn[Result](self, work: Callable[[Connection], Result]) -> Result:
        """Run `work` in one transaction and commit it. `work` may run several times, of which one takes effect.

        Raises what `work` raises, with no effect; the driver's error (as SQLAlchemy wraps it), with no effect; `CommitUnknown`.
        """
        return self._run_with_retries(work, is_read_only=False)

    def read_txn[Result](self, work: Callable[[Connection], Result]) -> Result:
        """Run `work` in a read transaction whose statements all see the same snapshot."""
        return self._run_with_retries(work, is_read_only=True)

    def scan_txn[Result](self, work: Callable[[Connection], Result]) -> Result:
        """Run `work` like `read_txn`, with the long deadline for statements that read a whole table."""
        # Set after the transaction has begun, so that a server that already hangs is noticed as early as in other calls.
        options = {deadlines.DEADLINE_OPTION: SCAN_SECONDS}

        def scan(connection: Connection) -> Result:
            self._backend.prepare_scan(connection)
            return work(connection.execution_options(**options))

        return self.read_txn(scan)

    def brief_txn(self, work: Callable[[Connection], object]) -> None:
        """Run `work` like `write_txn`, but wait at most `BRIEF_WAIT_MS` for each lock."""

        def build(ms: int) -> str:
            return self._backend.SET_LOCK_WAIT.format(ms=ms, seconds=max(math.ceil(ms / 1000), 1))

        def hurry(connection: Connection) -> None:
            connection.exec_driver_sql(build(min(BRIEF_WAIT_MS, self.lock_wait_ms)))
            try:
                work(connection)
            finally:
                # PostgreSQL's setting ends with the transaction.
                if self.dialect != "postgresql" and not connection.invalidated:
                    connection.exec_driver_sql(build(self.lock_wait_ms))

        # On SQLite, a transaction that begins as a writer would wait before the timeout is set.
        self._run_with_retries(hurry, is_read_only=self.dialect == "sqlite")

    def _run_with_retries[Result](
        self, work: Callable[[Connection], Result], *, is_read_only: bool
    ) -> Result:
        last_start = BootClock.now() + self._retry_seconds
        disconnects = deadlocks = 0
        while True:
            try:
                return self._run_transaction(work, is_read_only=is_read_only)
            except DBAPIError as error:
                if error.connection_invalidated:
                    disconnects += 1
                elif driver_errors.get_sqlstate(error) in driver_errors.DEADLOCK_STATES:
                    deadlocks += 1
                else:
                    if (advice := self._find_advice(error)) is not None:
                        error.add_detail(advice)
                    raise
                if (
                    disconnects == ATTEMPTS_MAX
                    or deadlocks == DEADLOCKS_MAX
                    or BootClock.now() > last_start
                ):
                    raise

    def _find_advice(self, error: DBAPIError) -> str | None:
        """Return the cause or the remedy that the driver's message lacks, or None."""
        if (denial := self._explain_denial(error)) is not None:
            return denial
        if driver_errors.is_invalid_option(error):
            return "the address takes schema=, max_connections= and libpq's parameters"
        if self.dialect == "sqlite" and has_met_full_disk(error, self.engine.url):
            return f"the disk of {read_file_path(self.engine.url)} is full; free some space"
        return _LOCK_TIMEOUT_ADVICE if is_lock_timeout(error) else None

    def _run_transaction[Result](
        self, work: Callable[[Connection], Result], *, is_read_only: bool
    ) -> Result:
        options = self._backend.build_options(is_read_only=is_read_only)
        options[HAS_TIMES_OPTION] = self.has_times
        with suppress_root_spans(), self._line.take_turn(), self.engine.connect() as bare:
            connection = bare.execution_options(**options)
            transaction = connection.begin()
            try:
                result = work(connection)
            except BaseException:
                transaction.rollback()
                raise
            _commit_or_raise_unknown(transaction)
            return result


def is_lock_timeout(error: DBAPIError) -> bool:
    """Return whether a statement has waited in vain for a lock."""
    return driver_errors.get_sqlstate(error) == "55P03" or "database is locked" in str(error.orig)


def _commit_or_raise_unknown(transaction: RootTransaction) -> None:
    try:
        transaction.commit()
    except DBAPIError as error:
        if driver_errors.is_commit_rolled_back(error):
            raise
        raise CommitUnknown(
            "the response to the commit was lost; retry with the same arguments"
        ) from error


def _replace_inherited_pool(engine: Engine) -> None:
    """Give an engine an empty pool in a forked child, without touching the parent's connections.

    An in-memory database keeps its connection, because the fork has copied the database with it.
    """
    if engine.dialect.name != "sqlite" or read_file_path(engine.url) is not None:
        forks.prevent_garbage_collection(engine.pool)
        engine.dispose(close=False)
