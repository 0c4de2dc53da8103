"""What differs between the ledger's databases, in one class for each. The rules of the books are written once, elsewhere."""

from __future__ import annotations

import socket
from abc import ABC, abstractmethod
from dataclasses import replace
from pathlib import Path
from typing import TYPE_CHECKING, Any, ClassVar, Final, NamedTuple, NoReturn

from sqlalchemy import URL, event, func, insert, select, text, tuple_
from sqlalchemy.engine import make_url
from sqlalchemy.exc import OperationalError

from holdfast.fencing.sql import insert_into
from holdfast.stores.address import (
    check_mysql_url,
    refuse_connection_limit,
    split_assume_safe,
    split_connection_limit,
    split_postgres_url,
)
from holdfast.stores.sql.connections import deadlines, engines
from holdfast.stores.sql.mysql.flushing import require_flushed_commits
from holdfast.stores.sql.postgresql import encodings, poolers
from holdfast.stores.sql.postgresql.borrowing import connect_like
from holdfast.stores.sql.postgresql.engine import (
    connect_to_address,
    default_libpq_parameters,
    open_postgres,
)
from holdfast.stores.sql.sqlite.engine import open_sqlite, require_same_file
from holdfast_ledger.errors import UnsafeFile
from holdfast_ledger.migration import choose_ledger_schema, prepare_tables
from holdfast_ledger.mysql_tables import prepare_mysql_tables
from holdfast_ledger.schema import LOCK_CLASS, fences, payment_locks

if TYPE_CHECKING:
    from collections.abc import Collection, Mapping, Sequence

    from sqlalchemy import Column, Connection, Dialect, Engine, Select, Table, TextClause
    from sqlalchemy.engine import ExceptionContext

    from holdfast.stores.sql.schema.namespaces import Placement

POOL_SIZE: Final = 4
"""Size of the connection pool; SQLite has a single writer, and a worker needs one or two connections to a server."""

_MYSQL_DEADLOCK: Final = 1213


class Timeouts(NamedTuple):
    """The limits on waiting for a database lock, a response, a new connection and a TCP acknowledgement."""

    lock_wait_ms: int
    response_seconds: float
    connect_seconds: int
    tcp_ms: int


class Backend(ABC):
    """One kind of database. Its constructor creates `engine`, which connects like the application's engine `given`, if any."""

    engine: Engine
    max_connections: int | None = None
    SET_LOCK_WAIT: ClassVar[str]
    """The statement that sets how long a connection waits for a lock, in `ms` or whole `seconds`."""

    @abstractmethod
    def __init__(self, address: str | Path, given: Engine | None, timeouts: Timeouts) -> None: ...

    @abstractmethod
    def prepare(self, connection: Connection) -> Table:
        """Find, create or migrate the ledger's tables, and return the fence table."""

    def note_prepared(self) -> None:  # noqa: B027 - optional
        """Record that the transaction of `prepare` has committed."""

    def require_durable_commits(self, connection: Connection) -> None:  # noqa: B027 - optional
        """Raise `Unsuitable` if a crash of the server could lose this transaction after its commit."""

    def prepare_scan(self, connection: Connection) -> None:  # noqa: B027 - optional
        """Prepare a transaction for statements that read and join whole tables."""

    def build_options(self, *, is_read_only: bool) -> dict[str, Any]:
        """Return the execution options of a transaction. All statements of a read-only one see the same snapshot."""
        return {engines.READ_ONLY_OPTION: is_read_only}

    def explain_denial(self, message: str) -> str | None:
        """Return the remedy for the driver's `message` about a missing privilege, or None if there is none."""
        return None

    def explain_respelling(self, connection: Connection, ids: Collection[str]) -> str | None:
        """Return the cause and the remedy if the database cannot store one of `ids` as it is spelled, or else None."""
        return None

    @staticmethod
    def seek(
        connection: Connection,
        ordered: Select[Any],
        index: Sequence[Column[Any]],
        position: Sequence[object],
    ) -> Select[Any]:
        """Restrict a statement that is ordered by the columns of `index` to the rows after `position`, without reading others."""
        return ordered.where(tuple_(*index) > tuple(position))

    @staticmethod
    @abstractmethod
    def lock_payment(connection: Connection, payment: str) -> None:
        """Block other writers of `payment` until the transaction ends. `schema.LOCK_CLASS` shows why fences are not enough."""

    @staticmethod
    def insert_if_absent(connection: Connection, table: Table, row: Mapping[str, str]) -> bool:
        """Insert `row` unless it conflicts with a unique key, and return whether it was inserted."""
        statement = insert_into(connection, table).values(row).on_conflict_do_nothing()
        return connection.execute(statement.returning(*table.primary_key)).first() is not None

    @staticmethod
    def raise_for_hidden_row(connection: Connection) -> NoReturn:
        """Fail the transaction, because a query lacks a row that an insert has just met. The ledger never deletes a row."""
        raise AssertionError("an insert conflicted with a row that is not there")


class SqliteBackend(Backend):
    """A ledger in a SQLite file."""

    SET_LOCK_WAIT = "PRAGMA busy_timeout = {ms}"

    def __init__(self, address: str | Path, given: Engine | None, timeouts: Timeouts) -> None:
        if isinstance(address, str):
            refuse_connection_limit(address)
        url = (
            URL.create("sqlite", database=str(address))
            if isinstance(address, Path)
            else make_url(address)
        )
        engines.require_driver(url)
        self.engine = open_sqlite(
            url,
            lock_ms=timeouts.lock_wait_ms,
            refuse=UnsafeFile,
            on_replaced=None,
            creation_refusal=None,
            pool_size=POOL_SIZE,
        )
        if given is not None:
            require_same_file(self.engine, given)

    def prepare(self, connection: Connection) -> Table:
        """Create or migrate the tables, and return the fence table."""
        return prepare_tables(connection, None)

    @staticmethod
    def lock_payment(connection: Connection, payment: str) -> None:
        """Do nothing, because SQLite has one writer at a time."""


class PostgresBackend(Backend):
    """A ledger in one schema of a PostgreSQL database."""

    SET_LOCK_WAIT = "SET LOCAL lock_timeout = {ms}"

    def __init__(self, address: str | Path, given: Engine | None, timeouts: Timeouts) -> None:
        address, self.max_connections = split_connection_limit(str(address), least=1)
        pool_options = _build_pool_options(self.max_connections)
        address, self._named_schema = split_postgres_url(address)
        self._placement: Placement | None = None
        url = make_url(address)
        engines.require_driver(url)
        arguments = default_libpq_parameters(
            url, connect_seconds=timeouts.connect_seconds, silence_ms=timeouts.tcp_ms
        )
        # Under gevent, the driver waits on the caller's thread, like the application's own queries. If it yielded instead, one
        # of those could wait in C for a row that the ledger has locked, and the ledger's greenlet could not commit.
        enforcer = deadlines.DeadlineEnforcer(timeouts.response_seconds)
        self.engine = open_postgres(url, arguments, enforcer, **pool_options)
        if given is not None:
            connect_like(self.engine, given)
        elif url.get_driver_name() == "pg8000":
            _watch_pg8000(self.engine, enforcer, timeouts.connect_seconds)
        else:
            connect_to_address(self.engine, enforcer.call_driver)

        settings = _build_postgres_settings(timeouts.lock_wait_ms)

        @event.listens_for(self.engine, "begin")
        def on_begin(connection: Connection) -> None:
            connection.execute(settings)  # per transaction, because a pooler may share the session

    def prepare(self, connection: Connection) -> Table:
        """Choose the schema, create or migrate the tables in it, and return the fence table."""
        self._placement = choose_ledger_schema(connection, self._named_schema)
        return prepare_tables(connection, self._placement)

    def note_prepared(self) -> None:
        """Record that the schema has the tables now, which changes the explanation of a denial."""
        if self._placement is not None:
            self._placement = replace(self._placement, exists=True)

    def build_options(self, *, is_read_only: bool) -> dict[str, Any]:
        """Return the execution options of a transaction, which direct its statements to the ledger's schema."""
        options = super().build_options(is_read_only=is_read_only)
        if is_read_only:
            options |= {"isolation_level": "REPEATABLE READ", "postgresql_readonly": True}
        if self._placement is not None:
            options["schema_translate_map"] = {None: self._placement.schema}
        return options

    def prepare_scan(self, connection: Connection) -> None:
        """Forbid nested loops. Until the tables have been analyzed, the planner would compare each booking with each entry."""
        connection.exec_driver_sql("SET LOCAL enable_nestloop = off")

    def explain_denial(self, message: str) -> str | None:
        """Return the grants that the role lacks, or None before the schema has been chosen."""
        return None if self._placement is None else self._placement.explain_denial(message)

    def explain_respelling(self, connection: Connection, ids: Collection[str]) -> str | None:
        """Ask the server, if its encoding or that of the connection is not UTF-8."""
        return encodings.explain_respelling(connection, ids)

    @staticmethod
    def seek(
        connection: Connection,
        ordered: Select[Any],
        index: Sequence[Column[Any]],
        position: Sequence[object],
    ) -> Select[Any]:
        """Also insist on the indexes. Statistics lag behind the newest rows, so the planner would sort them all for each page."""
        connection.exec_driver_sql(
            "SELECT set_config('enable_sort', 'off', true), set_config('enable_seqscan', 'off', true)"
        )
        return Backend.seek(connection, ordered, index, position)

    @staticmethod
    def lock_payment(connection: Connection, payment: str) -> None:
        """Take an advisory lock. A row lock would need the UPDATE privilege, which the role of an append-only ledger may lack."""
        connection.execute(select(func.pg_advisory_xact_lock(LOCK_CLASS, func.hashtext(payment))))


class MysqlBackend(Backend):
    """A ledger in a MySQL or MariaDB database."""

    SET_LOCK_WAIT = "SET innodb_lock_wait_timeout = {seconds}, lock_wait_timeout = {seconds}"

    def __init__(self, address: str | Path, given: Engine | None, timeouts: Timeouts) -> None:
        address, self.max_connections = split_connection_limit(str(address), least=1)
        pool_options = _build_pool_options(self.max_connections)
        address, is_assumed_safe = split_assume_safe(address)
        url = make_url(check_mysql_url(address, given))
        engines.require_driver(url)
        from holdfast.stores.sql.mysql.engine import open_mysql  # lazy: PyMySQL is an extra

        wait_seconds = max(timeouts.lock_wait_ms / 1000, 1)  # the server counts whole seconds
        self.engine = open_mysql(
            url,
            given,
            deadlines.DeadlineEnforcer(timeouts.response_seconds),
            connect_seconds=timeouts.connect_seconds,
            lock_seconds=wait_seconds,
            idle_seconds=wait_seconds,
            is_assumed_safe=is_assumed_safe,
            **pool_options,
        )

    def prepare(self, connection: Connection) -> Table:
        """Verify the tables and create the missing ones, and return the fence table."""
        self.require_durable_commits(
            connection
        )  # a refusal of the first booking would come after its charge
        prepare_mysql_tables(connection)
        return fences

    def require_durable_commits(self, connection: Connection) -> None:
        """Refuse a server that does not flush each commit. Its settings can change, so each call reads them again."""
        require_flushed_commits(connection, "a crash could lose the ledger's bookings")

    def explain_denial(self, message: str) -> str:
        """Return the command that creates the tables and grants an account access to them."""
        return (
            f"this account may not create or use the ledger's tables ({message}); have an administrator run the script of "
            "`holdfast sql-schema --mysql --ledger --role ACCOUNT` in this database"
        )

    @staticmethod
    def seek(
        connection: Connection,
        ordered: Select[Any],
        index: Sequence[Column[Any]],
        position: Sequence[object],
    ) -> Select[Any]:
        """Compare column by column, because these servers use no index for a comparison of tuples."""
        follows = index[-1] > position[-1]
        for column, value in zip(index[-2::-1], position[-2::-1], strict=True):
            follows = (column > value) | ((column == value) & follows)
        return ordered.where(follows)

    @staticmethod
    def lock_payment(connection: Connection, payment: str) -> None:
        """Lock the payment's row in `payment_locks`. The server's named locks would outlast the transaction."""
        statement = insert_into(connection, payment_locks).values(payment=payment)
        connection.execute(statement.on_duplicate_key_update(payment=payment_locks.c.payment))
        locked = select(payment_locks).where(payment_locks.c.payment == payment)
        if connection.execute(locked).first() is None:
            MysqlBackend.raise_for_hidden_row(connection)

    @staticmethod
    def insert_if_absent(connection: Connection, table: Table, row: Mapping[str, str]) -> bool:
        """Insert `row` with IGNORE. An upsert would need the UPDATE privilege, and make all bookings queue for `revenue`."""
        return connection.execute(insert(table).values(row).prefix_with("IGNORE")).rowcount == 1

    @staticmethod
    def raise_for_hidden_row(connection: Connection) -> NoReturn:
        """Raise the error of a deadlock, after which the transaction is repeated.

        MariaDB unlocks a row that a transaction has inserted just before it shows that commit:

            time 0  the first booking of a payment inserts its row in `payment_locks`, and commits
            time 1  a second booking locks that row, but its queries see neither the row nor the first booking
            time 2  if it went on, it would apply the rules to a payment without bookings
        """
        driver = connection.dialect.loaded_dbapi
        cause = driver.OperationalError(
            _MYSQL_DEADLOCK, "another booking is still committing; retry"
        )
        raise OperationalError(None, None, cause)


BACKENDS: Final[Mapping[str, type[Backend]]] = {
    "sqlite": SqliteBackend,
    "postgresql": PostgresBackend,
    "mysql": MysqlBackend,
    "mariadb": MysqlBackend,
}
"""The class for each of SQLAlchemy's dialect names."""


def _build_pool_options(limit: int | None) -> dict[str, Any]:
    """Return the arguments of `create_engine` for a pool of connections to a server."""
    if limit is None:
        return {"pool_size": POOL_SIZE}
    return {"pool_size": limit, "max_overflow": 0}


def _build_postgres_settings(lock_wait_ms: int) -> TextClause:
    """Build the statement that applies the ledger's settings to a PostgreSQL transaction."""
    settings = (
        f"set_config('lock_timeout', '{lock_wait_ms}ms', true)",
        f"set_config('idle_in_transaction_session_timeout', '{lock_wait_ms}ms', true)",
        poolers.build_delivery_timeout(lock_wait_ms, is_local=True),
        "set_config('DateStyle', 'ISO', true)",  # psycopg reads times in no other style
        poolers.build_synchronous_commit(is_local=True),
    )
    return text(f"SELECT {', '.join(settings)}")


def _watch_pg8000(
    engine: Engine, enforcer: deadlines.DeadlineEnforcer, connect_seconds: int
) -> None:
    """Open the sockets for pg8000 and put them under the deadline, because it does not expose one that it has opened itself."""

    @event.listens_for(engine, "do_connect")
    def on_connecting(
        dialect: Dialect, _entry: object, _arguments: object, named: dict[str, Any]
    ) -> Any:
        named = dict(named)
        if path := named.pop("unix_sock", None):
            line = socket.socket(socket.AF_UNIX)
        else:
            place = (named.get("host", "localhost"), named.get("port", 5432))
            line = socket.create_connection(place, connect_seconds)
            line.settimeout(None)
        with line:  # pg8000 gets a duplicate, because TLS takes over the descriptor
            try:
                if path:
                    line.connect(path)
                with enforcer.watch(line, line.fileno()):
                    connection = dialect.loaded_dbapi.Connection(**named, sock=line.dup())
            finally:
                enforcer.forget(line)
            enforcer.watch(connection, line.fileno())
        return connection

    @event.listens_for(engine, "handle_error")
    def on_error(context: ExceptionContext) -> None:
        # SQLAlchemy recognizes a lost connection by the driver's message, which the deadline replaces.
        if isinstance(context.original_exception, engine.dialect.loaded_dbapi.InterfaceError):
            context.is_disconnect = True
