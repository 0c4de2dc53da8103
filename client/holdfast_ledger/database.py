"""Transactions, timeouts and retries for the ledger's database.

A transaction can fail in three ways:

* `work` raises, or its connection breaks before COMMIT was sent: nothing took effect, on either database.
* The database refuses the COMMIT (a serialization failure, a constraint): nothing took effect.
* COMMIT was sent and its response is lost: `CommitUnknown`. It is not retried here; the caller repeats the call.

Only the first two are retried, and only for a temporary cause: a deadlock, a serialization failure, a connection that the server
or a pooler had closed meanwhile. A retry therefore never applies a write twice.
"""

from __future__ import annotations

from dataclasses import replace
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final, TypeVar

from sqlalchemy import URL, event, text
from sqlalchemy.engine import make_url
from sqlalchemy.exc import DBAPIError

from holdfast.errors import Unsuitable
from holdfast.fencing.statements import DIALECTS
from holdfast.runtime import forks
from holdfast.stores.address import normalize_sql_url, split_postgres_url, unpack_sqlalchemy_object
from holdfast.stores.sql.connections import borrowing, deadlines, driver_errors, engines, poolers
from holdfast.stores.sql.schema import namespaces
from holdfast.stores.store_address import SqlEngine, SqlUrl
from holdfast_ledger.errors import CommitUnknown, UnsafeFile
from holdfast_ledger.migration import choose_ledger_schema, prepare_tables

if TYPE_CHECKING:
    from collections.abc import Callable

    from sqlalchemy import Connection, Engine, RootTransaction, Table

LOCK_WAIT_MS: Final = 10_000
"""Default timeout for a database lock; a ledger transaction normally takes milliseconds.

PostgreSQL also aborts a transaction that is idle for this long, so that a frozen worker cannot block other writers.
"""

ATTEMPTS_MAX: Final = 5
"""Maximum attempts per transaction; ledger writers lock in a fixed order, so deadlocks are rare."""

POOL_SIZE: Final = 4
"""Size of the connection pool; SQLite has a single writer, and a PostgreSQL worker needs one or two connections."""

CONNECT_TIMEOUT_SECONDS: Final = 10
"""Timeout for connecting to PostgreSQL; the operating system's default is minutes."""

TCP_TIMEOUT_MS: Final = 15_000
"""Timeout for unacknowledged TCP data; without it a dead connection is noticed only after hours."""

_APPLY_SETTINGS: Final = text(
    "SELECT set_config('lock_timeout', :wait, true), "
    "set_config('idle_in_transaction_session_timeout', :wait, true), "
    + poolers.build_synchronous_commit(is_local=True)
)

_TRANSIENT_SQLSTATES: Final = frozenset({"40001", "40P01"})
"""The retryable PostgreSQL SQLSTATEs: serialization failure and deadlock."""

Result = TypeVar("Result")

Target = str | Path | SqlUrl | SqlEngine
"""The ways to name a ledger's database: a SQLite path, or a SQLAlchemy URL or engine."""


class Database:
    """A thread-safe, fork-safe runner of ledger transactions, with timeouts and retries."""

    def __init__(self, target: Target, *, lock_wait_ms: int = LOCK_WAIT_MS) -> None:
        """Create the engine for a SQLite path, a SQLAlchemy URL or an engine, without connecting; text without `://` is a path.

        Raises:
            NotImplementedError: The database is neither SQLite nor PostgreSQL.
            ValueError: The driver is asynchronous, or the address is invalid.
            ModuleNotFoundError: The driver is not installed.
            TypeError: `target` names no database.
        """
        given = None
        self._named_schema: str | None = None
        self._placement: namespaces.Placement | None = None
        if isinstance(target, SqlUrl | SqlEngine):
            target, given = unpack_sqlalchemy_object(target)
        elif not isinstance(target, str | Path):
            raise TypeError(
                f"the ledger needs a path, an address as text, or a SQLAlchemy engine or URL, not {type(target).__name__}"
            )
        if target == ":memory:":
            target = "sqlite:///:memory:"
        elif isinstance(target, str) and "://" not in target:
            target = Path(target)
        if isinstance(target, Path):
            url = URL.create("sqlite", database=str(target.absolute()))
        else:
            target = normalize_sql_url(target)
            if target.startswith("postgresql"):
                target, self._named_schema = split_postgres_url(target)
            url = make_url(target)
        self.dialect: Final[str] = url.get_backend_name()
        if self.dialect not in DIALECTS:
            raise NotImplementedError(
                f"the ledger runs on sqlite and postgresql, not on {self.dialect}"
            )
        engines.require_driver(url)
        open_engine = _open_postgresql if self.dialect == "postgresql" else _open_sqlite
        self._engine: Final[Engine] = open_engine(url, lock_wait_ms)
        if given is not None:
            borrowing.connect_like(self._engine, given)
        forks.register_for_fork_reset(self)

    @property
    def engine(self) -> Engine:
        """The SQLAlchemy engine. In a forked child, the engine never reuses the parent's connections."""
        forks.count_forks()
        return self._engine

    def _reset_after_fork(self) -> None:
        engines.replace_inherited_pool(self._engine)

    def close(self) -> None:
        """Close every connection of this process."""
        self.engine.dispose()

    def prepare(self) -> Table:
        """Find, create or migrate the ledger's tables, and return the table that stores each key's highest fencing token.

        Raises `Unsuitable` if the PostgreSQL schema is ambiguous, or if the role may not use or create the tables.
        """

        def work(connection: Connection) -> Table:
            if self.dialect == "postgresql":
                self._placement = choose_ledger_schema(connection, self._named_schema)
            return prepare_tables(connection, self._placement)

        try:
            fences = self.write_txn(work)
        except DBAPIError as error:
            if (denial := self._explain_denial(error)) is None:
                raise
            raise Unsuitable(denial) from error
        if self._placement is not None:
            self._placement = replace(self._placement, exists=True)
        return fences

    def _explain_denial(self, error: DBAPIError) -> str | None:
        if self._placement is None or driver_errors.get_sqlstate(error) != namespaces.DENIED_STATE:
            return None
        return self._placement.explain_denial(driver_errors.describe_driver_error(error))

    def write_txn(self, work: Callable[[Connection], Result]) -> Result:
        """Run `work` in one transaction and commit it. `work` may run several times, of which one takes effect.

        Raises what `work` raises, with no effect; the driver's error (as SQLAlchemy wraps it), with no effect; `CommitUnknown`.
        """
        return self._run_with_retries({}, work)

    def read_txn(self, work: Callable[[Connection], Result]) -> Result:
        """Run `work` in a read transaction whose statements all see the same snapshot."""
        options: dict[str, Any] = {engines.READ_ONLY_OPTION: True}
        if self.dialect == "postgresql":
            # READ COMMITTED would take a new snapshot per statement; SQLite keeps one by default.
            options |= {"isolation_level": "REPEATABLE READ", "postgresql_readonly": True}
        return self._run_with_retries(options, work)

    def _run_with_retries(
        self, options: dict[str, Any], work: Callable[[Connection], Result]
    ) -> Result:
        for attempt in range(1, ATTEMPTS_MAX + 1):
            try:
                return self._run_transaction(options, work)
            except DBAPIError as error:
                if attempt == ATTEMPTS_MAX or not _is_transient(error):
                    if (denial := self._explain_denial(error)) is not None:
                        error.add_detail(denial)
                    raise
        raise AssertionError("the last attempt returns or raises")

    def _run_transaction(
        self, options: dict[str, Any], work: Callable[[Connection], Result]
    ) -> Result:
        if self._placement is not None:
            options = options | {"schema_translate_map": {None: self._placement.schema}}
        with self.engine.connect() as bare:
            connection = bare.execution_options(**options)
            transaction = connection.begin()
            try:
                result = work(connection)
            except BaseException:
                transaction.rollback()
                raise
            _commit_or_raise_unknown(transaction)
            return result


def _commit_or_raise_unknown(transaction: RootTransaction) -> None:
    try:
        transaction.commit()
    except DBAPIError as error:
        if driver_errors.is_commit_rolled_back(error):
            raise
        raise CommitUnknown(
            "the response to the commit was lost; retry with the same arguments"
        ) from error


def _is_transient(error: DBAPIError) -> bool:
    """Return whether a database error is safe to retry: a closed connection, deadlock or serialization failure."""
    return error.connection_invalidated or driver_errors.get_sqlstate(error) in _TRANSIENT_SQLSTATES


def _open_postgresql(url: URL, lock_wait_ms: int) -> Engine:
    arguments = engines.default_libpq_parameters(
        url, connect_seconds=CONNECT_TIMEOUT_SECONDS, silence_ms=TCP_TIMEOUT_MS
    )
    if url.get_driver_name() == "psycopg" and "prepare_threshold" not in url.query:
        # Prepared statements belong to a session, and a pooler in front may give the next transaction another one.
        arguments["prepare_threshold"] = None
    engine = engines.open_postgres(
        url, arguments, deadlines.Watchdog(lock_wait_ms / 1000 + 5), pool_size=POOL_SIZE
    )

    @event.listens_for(engine, "begin")
    def on_begin(connection: Connection) -> None:
        # Per transaction, because a pooler may share the session.
        connection.execute(_APPLY_SETTINGS, {"wait": f"{lock_wait_ms}ms"})

    return engine


def _open_sqlite(url: URL, lock_wait_ms: int) -> Engine:
    return engines.open_sqlite(
        url, lock_ms=lock_wait_ms, refuse=UnsafeFile, on_replaced=None, pool_size=POOL_SIZE
    )
