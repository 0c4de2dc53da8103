"""The database of a SQL store: its connections, its preparation, and the running of one transaction.

Invariants:
* No connection: `NotSent`. A transaction that fails before its COMMIT is rolled back and took no effect. It is repeated (a
  conflict with another), refused as `overloaded` (locked, a deadlock), or `NotSent`. If the COMMIT fails, the outcome is unknown:
  `NoResponse`, except if the database reports a rollback.
* The tables are checked whenever the store is at a new place: another file under the same path, a restarted server, or a server
  after a failover. A new file has lost data, and the others may have (`losses.py`).
"""

from __future__ import annotations

import logging
import threading
from typing import TYPE_CHECKING, Any, Final, TypeVar, TypeVarTuple

from sqlalchemy.engine import make_url
from sqlalchemy.exc import DBAPIError, IntegrityError, InvalidRequestError, SQLAlchemyError
from sqlalchemy.exc import TimeoutError as PoolTimeoutError

from holdfast.connection.transport import NoResponse, NotSent
from holdfast.stores import base
from holdfast.stores.base import Refusal
from holdfast.stores.sql import (
    engines,
    migration,
    pipeline,
    poolers,
    records,
    schema,
)
from holdfast.stores.sql.engines import READ_ONLY_OPTION
from holdfast.stores.sql.losses import LossDetector
from holdfast.stores.waiting import WaiterWakeups
from holdfast.wire import Code

if TYPE_CHECKING:
    from collections.abc import Callable

    from sqlalchemy import URL, Connection, Engine

    from holdfast.runtime.clock import Clock
    from holdfast.stores.store_address import StoreAddress

log = logging.getLogger("holdfast")

T = TypeVar("T")
Arguments = TypeVarTuple("Arguments")

CONNECT_SECONDS: Final = 2
LOCK_SECONDS: Final = 3
"""How long a transaction waits for a database lock. Transactions are short, so a timeout indicates a fault."""
STATEMENT_SECONDS: Final = 5
IDLE_TIMEOUT_SECONDS: Final = 5
"""The timeout for unacknowledged TCP data and for idle transactions."""
SETTINGS: Final = {
    "lock_timeout": f"{LOCK_SECONDS}s",
    "statement_timeout": f"{STATEMENT_SECONDS}s",
    "idle_in_transaction_session_timeout": f"{IDLE_TIMEOUT_SECONDS}s",
}
TRANSACTION_ATTEMPTS_MAX: Final = 3
"""The maximum number of attempts per transaction. An insert conflict normally needs a single retry."""
TRANSIENT_SQLSTATES: Final = frozenset({"40001", "40P01", "55P03", "57014"})
"""The retryable PostgreSQL SQLSTATEs: serialization failure, deadlock, lock not available and statement canceled."""


class _SchemaNotChecked(Exception):
    """The connection leads to a server or file whose schema has not been checked yet."""

    def __init__(self, database_id: object) -> None:
        super().__init__()
        self.database_id = database_id


class DiskFull(Refusal):
    """A transaction was refused because the database's disk is full."""


class Database:
    """The connections of one client to PostgreSQL or SQLite."""

    def __init__(self, address: StoreAddress, pool_size: Callable[[str], int]) -> None:
        """Create the engine without connecting. `pool_size` gives the number of connections for a dialect."""
        url = make_url(address.url)
        self._address = address
        self._shown = address.shown
        self._pool_size = pool_size(url.get_backend_name())
        self._arguments = engines.default_libpq_parameters(
            url, connect_seconds=CONNECT_SECONDS, silence_ms=IDLE_TIMEOUT_SECONDS * 1000
        )
        is_postgres = url.get_backend_name() == "postgresql"
        self.engine: Engine = (
            self._open_postgres(url, self._arguments) if is_postgres else self._open_sqlite(url)
        )
        self._database_id: object = None
        self._preparing = threading.Lock()
        self._losses = LossDetector(address.shown, address.fence_floor)

    def create_listener(self, wakes: WaiterWakeups, clock: Clock) -> Any:
        """Create a notification listener with the engine's settings, or None without psycopg."""
        engine, direct = self.engine, self._address.direct
        if engine.driver != "psycopg":
            return None
        from holdfast.stores.sql.listener import NotificationListener

        arguments = {**engine.dialect.create_connect_args(engine.url)[1], **self._arguments}
        if direct is not None:
            arguments["host"] = direct.host
            arguments["port"] = direct.port or arguments.get("port")
            arguments["dbname"] = direct.database or arguments.get("dbname")
        return NotificationListener(arguments, wakes, clock)

    # -- connections

    def _open_postgres(self, url: URL, arguments: dict[str, Any]) -> Engine:
        options: dict[str, Any] = {}
        if url.get_driver_name() == "psycopg":
            options["use_native_hstore"] = False  # saves a catalog query per connection
        engine = engines.open_postgres(url, arguments, **self._pool_options(), **options)
        poolers.apply_connection_settings(engine, SETTINGS)
        pipeline.enable_pipelines(engine)
        self._identify_database: Callable[[Connection], object] = poolers.get_server_start_time
        return engine

    def _open_sqlite(self, url: URL) -> Engine:
        self._identify_database = engines.get_file_identity
        return engines.open_sqlite(
            url,
            lock_ms=LOCK_SECONDS * 1000,
            refuse=lambda why: Refusal(Code.CONFLICT, why, field="endpoints"),
            on_replaced=lambda: log.warning(
                "%s was removed or replaced; locks that were held in it may be lost", self._shown
            ),
            **self._pool_options(),
        )

    def _pool_options(self) -> dict[str, Any]:
        return {"pool_size": self._pool_size, "pool_timeout": CONNECT_SECONDS}

    # -- on a thread

    def transact(
        self,
        work: Callable[[Connection, *Arguments], T],
        *args: *Arguments,
        read_only: bool = False,
    ) -> T:
        """Run `work` in a transaction, retrying after an insert conflict or after preparing the schema."""
        for _ in range(TRANSACTION_ATTEMPTS_MAX):
            try:
                return self._run_transaction_once(lambda c: work(c, *args), read_only=read_only)
            except _SchemaNotChecked as unchecked:
                with self._preparing:
                    if self._database_id != unchecked.database_id:
                        self._database_id = self._run_transaction_once(
                            self._prepare_database, prepares=True
                        )
            except IntegrityError as error:
                log.debug("retrying the transaction after a conflict: %s", error.orig)
        raise base.overloaded_refusal(
            f"the transaction conflicted with others {TRANSACTION_ATTEMPTS_MAX} times; retry"
        )

    def _prepare_database(self, connection: Connection) -> object:
        """Prepare the schema and token counter of a newly seen server or file, and return its identity."""
        database_id = self._identify_database(connection)
        is_new = schema.prepare_database(connection)
        migration.create_records_table(connection)
        self._losses.check(connection, database_id, is_new=is_new)
        records.date_doubts_of_earlier_releases(connection)
        return database_id

    def _run_transaction_once(
        self, work: Callable[[Connection], T], *, read_only: bool = False, prepares: bool = False
    ) -> T:
        try:
            connection = self.engine.connect().execution_options(**{READ_ONLY_OPTION: read_only})
        except (DBAPIError, PoolTimeoutError, InvalidRequestError, OSError) as error:
            reason = engines.diagnose_open_failure(self.engine.url)
            raise NotSent(
                f"{self._shown} cannot be reached: {reason or _describe_driver_error(error)}",
                is_lasting=reason is not None or engines.is_configuration_error(error),
            ) from error
        with connection:
            try:
                transaction = connection.begin()
                if not prepares and self._identify_database(connection) != self._database_id:
                    raise _SchemaNotChecked(self._identify_database(connection))
                outcome = work(connection)
                commit_error = pipeline.send_commit(connection)
            except IntegrityError:
                raise  # leaving the block rolls back
            except DBAPIError as error:
                raise self._classify_error(error) from error
            try:
                if commit_error is not None:
                    raise commit_error
                transaction.commit()
            except SQLAlchemyError as error:
                if isinstance(error, DBAPIError) and engines.is_commit_rolled_back(error):
                    raise self._classify_error(error) from error
                raise NoResponse(
                    f"{self._shown}, in the middle of COMMIT: {_describe_driver_error(error)}"
                ) from error
            return outcome

    def _classify_error(self, error: DBAPIError) -> Exception:
        """Convert the error of a rolled-back transaction to a `Refusal` or `NotSent`."""
        if engines.is_disk_full(error):
            full = f"the disk of {self._shown} is full: {_describe_driver_error(error)}"
            return DiskFull(Code.OVERLOADED, full, retry_after_ms=base.RETRY_AFTER_MS, lasting=True)
        if _is_transient(error):
            return base.overloaded_refusal(_describe_driver_error(error))
        reason = engines.diagnose_open_failure(self.engine.url)
        return NotSent(
            f"{self._shown}: {reason or _describe_driver_error(error)}",
            is_lasting=reason is not None,
        )


def _is_transient(error: DBAPIError) -> bool:
    state = getattr(error.orig, "sqlstate", None)
    return state in TRANSIENT_SQLSTATES or "database is locked" in str(error.orig)


def _describe_driver_error(error: Exception) -> str:
    """Return the driver's error message on one line, without SQLAlchemy's additions."""
    original = getattr(error, "orig", None) or error
    return " ".join(str(original).split()) or type(original).__name__
