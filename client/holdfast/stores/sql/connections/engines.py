"""SQLAlchemy engines for PostgreSQL and SQLite, shared by the lock store and the ledger. `mysql.py` has the third kind.

Invariants:
* PostgreSQL. Text is UTF-8 whatever the encoding of the database. A read-only server is refused when connecting. If an open
  connection turns out to lead to one, it is closed with its whole pool; that happens at a failover behind one name.
  Every round trip has a deadline (`deadlines.py`).
* SQLite. A commit is on disk when it returns. Holdfast and not the driver begins transactions: a writer locks the file from the
  start, because a transaction that reads first may be unable to write later, and a reader takes no lock. The file is checked
  before each transaction (`files.py`), and is safe to use after a fork (`sqlite_pool.py`).
* Connection settings in the address take precedence.
"""

from __future__ import annotations

import os
from functools import partial
from typing import TYPE_CHECKING, Any, Final
from urllib.parse import unquote

from sqlalchemy import create_engine, event, text
from sqlalchemy.exc import DisconnectionError, NoSuchModuleError

from holdfast.errors import Unsuitable
from holdfast.fencing.statements import require_sqlite_version
from holdfast.runtime import forks
from holdfast.runtime.extras import advise_default_driver, missing_driver_error
from holdfast.runtime.native_threads import Caller, call_in_place
from holdfast.runtime.posix import HAS_POSIX, explain_missing_posix
from holdfast.stores.sql.connections import driver_errors, files, pipeline, sqlite_pool

if TYPE_CHECKING:
    from collections.abc import Callable

    from sqlalchemy import URL, Connection, Dialect, Engine
    from sqlalchemy.engine.interfaces import DBAPIConnection
    from sqlalchemy.pool import ConnectionPoolEntry

    from holdfast.stores.sql.connections.deadlines import Watchdog

READ_ONLY_OPTION: Final = "holdfast_reads"
"""The name of the execution option that marks a transaction as read-only."""
PLACE: Final = "holdfast_place"
"""The key in `Connection.info` of a value that differs for each file, server and run of a server that a connection leads to.

It is the inodes of SQLite's files, the start time of PostgreSQL in microseconds, or MySQL's `ServerRun`.
"""
APPLICATION_NAME: Final = "holdfast"
"""The name by which a server lists Holdfast's connections, unless the address gives another."""
LIBPQ: Final = frozenset({"psycopg", "psycopg2"})
"""The database drivers that accept libpq connection parameters."""

_PATHS: Final = "holdfast_paths"
_BEGIN_READ: Final = text("BEGIN")
_BEGIN_WRITE: Final = text("BEGIN IMMEDIATE")


def require_driver(url: URL) -> None:
    """Load the driver of a URL. Raise `ValueError` if it is unknown, or `ModuleNotFoundError` if it is not installed."""
    database, _, driver = url.drivername.partition("+")
    try:
        url.get_dialect().import_dbapi()
    except NoSuchModuleError as error:
        advice = advise_default_driver(database, f"{database}://")
        raise ValueError(
            f"{url.drivername}:// names an unknown driver: in its place, {advice}"
        ) from error
    except ModuleNotFoundError as error:
        if not driver and database == "sqlite":
            raise  # this Python was built without sqlite3
        raise missing_driver_error(database, driver) from error


def default_libpq_parameters(url: URL, *, connect_seconds: int, silence_ms: int) -> dict[str, Any]:
    """Return the default libpq parameters that the URL does not override. `silence_ms` is the TCP user timeout."""
    if url.get_driver_name() not in LIBPQ:
        return {}
    arguments = {
        "client_encoding": "utf8",
        "fallback_application_name": APPLICATION_NAME,
        "target_session_attrs": "read-write",
        "connect_timeout": connect_seconds,
        "tcp_user_timeout": silence_ms,
        "keepalives_idle": 5,
        "keepalives_interval": 5,
        "keepalives_count": 2,
    }
    return {name: value for name, value in arguments.items() if name not in url.query}


def open_postgres(
    url: URL, arguments: dict[str, Any], watchdog: Watchdog, **options: Any
) -> Engine:
    """Create a PostgreSQL engine with the given driver arguments.

    Locks and fences rely on READ COMMITTED: a read after locking a row sees what the previous lock holder committed.
    """
    if url.get_driver_name() in LIBPQ:
        options["use_native_hstore"] = False  # saves a catalog query per connection
    engine = create_engine(
        url,
        connect_args=arguments,
        isolation_level="READ COMMITTED",
        hide_parameters=True,  # keys and customers may be personal data, and session ids are secrets
        pool_use_lifo=True,
        **options,
    )
    watchdog.install(engine)
    event.listen(engine, "handle_error", driver_errors.disconnect_if_read_only)
    return engine


def connect_to_address(engine: Engine, call_driver: Caller) -> None:
    """Make a PostgreSQL engine connect to its own URL, through `call_driver` and within its `connect_timeout`."""

    @event.listens_for(engine, "do_connect")
    def on_connecting(
        dialect: Dialect, _entry: object, arguments: list[Any], named: dict[str, Any]
    ) -> Any:
        connect = partial(dialect.connect, *arguments)
        if dialect.driver != "psycopg2":
            return call_driver(connect, **named)
        from holdfast.stores.sql.connections import wait_callbacks  # lazy: it imports psycopg2

        return call_driver(wait_callbacks.connect_in_time, connect, named)


def open_sqlite(
    url: URL,
    *,
    lock_ms: int,
    refuse: Callable[[str], Exception],
    on_replaced: Callable[[], object] | None,
    call_driver: Caller = call_in_place,
    **options: Any,
) -> Engine:
    """Create a SQLite engine that commits durably and detects a removed or replaced file.

    `lock_ms` is the busy timeout, and `refuse` builds the exception for an unsafe file. If the file is replaced, the engine
    calls `on_replaced` and opens the new file. If `on_replaced` is None, it refuses all further use, because data has been
    lost. `Unsuitable` is raised for an old SQLite, and for a file without POSIX calls.
    """
    file = _sqlite_path_from_url(url)
    if file is None:
        options["pool_size"] = 1  # an in-memory database is private to its connection
    elif not HAS_POSIX:
        remedy = "on this system, use postgresql://host/name, or :memory: for a ledger in tests"
        raise Unsuitable(explain_missing_posix(f"the SQLite file {file}", remedy))
    engine = create_engine(
        url,
        poolclass=sqlite_pool.SqlitePool,
        max_overflow=0,
        connect_args={"check_same_thread": False},
        hide_parameters=True,
        **options,
    )
    require_sqlite_version(engine.dialect.loaded_dbapi)
    sqlite_pool.track_connections(engine, file)
    event.listen(engine, "connect", partial(call_driver, _set_sqlite_pragmas, lock_ms))
    event.listen(engine, "begin", _begin_sqlite_transaction)
    if file is not None:
        _install_sqlite_file_checks(engine, file, refuse, on_replaced)
    return engine


def replace_inherited_pool(engine: Engine) -> None:
    """Give an engine an empty pool in a forked child, without touching the parent's connections.

    An in-memory database keeps its connection, because the fork has copied the database with it.
    """
    if engine.dialect.name != "sqlite" or _sqlite_path_from_url(engine.url) is not None:
        forks.prevent_garbage_collection(engine.pool)
        engine.dispose(close=False)


def _set_sqlite_pragmas(lock_ms: int, connection: DBAPIConnection, _entry: object) -> None:
    connection.isolation_level = None
    cursor = connection.cursor()
    # First, because the next line can meet a busy file.
    cursor.execute(f"PRAGMA busy_timeout = {lock_ms}")
    # Without fullfsync, a commit on macOS stops in the drive's cache. Other systems ignore it.
    for pragma in (
        "fullfsync = ON",
        "journal_mode = WAL",
        "synchronous = FULL",
        "foreign_keys = ON",
    ):
        cursor.execute(f"PRAGMA {pragma}")
    cursor.close()


def _install_sqlite_file_checks(
    engine: Engine,
    file: str,
    refuse: Callable[[str], Exception],
    on_replaced: Callable[[], object] | None,
) -> None:
    lost = ""
    replaced = f"{file}, or {file}-wal, was removed or replaced while it was in use"
    opened_at_forks: int | None = None
    opened_inode: tuple[int, int] | None = None

    @event.listens_for(engine, "do_connect")
    def on_connecting(*_: object) -> None:
        why = lost or files.diagnose_unsafe_sharing(file) or sqlite_pool.close_inherited(file)
        if why:
            raise refuse(why)
        # A forked child has no connection yet that could notice a replacement. Its -wal file may well be a new one.
        is_inherited = opened_at_forks not in (None, forks.count_forks())
        if on_replaced is None and is_inherited and files.read_inode(file) != opened_inode:
            raise refuse(replaced)

    @event.listens_for(engine, "connect")
    def on_connect(connection: DBAPIConnection, entry: ConnectionPoolEntry) -> None:
        nonlocal opened_inode, opened_at_forks
        cursor = connection.cursor()
        cursor.execute("SELECT count(*) FROM sqlite_master")  # creates the -wal and -shm files
        cursor.fetchall()
        cursor.close()
        beside = os.path.realpath(file)
        entry.info[_PATHS] = file, beside
        entry.info[PLACE] = files.read_sqlite_file_inodes(file, beside)
        opened_inode, opened_at_forks = files.read_inode(file), forks.count_forks()

    @event.listens_for(engine, "checkout")
    def on_checkout(_connection: object, entry: ConnectionPoolEntry, _fairy: object) -> None:
        nonlocal lost
        if has_same_files(entry.info):
            return
        if on_replaced is None:
            lost = replaced
            raise refuse(lost)
        on_replaced()
        raise DisconnectionError(f"{file} was removed or replaced")


def _sqlite_path_from_url(url: URL) -> str | None:
    """Return the file path in a SQLite URL, decoding `file:` URIs, or None for an in-memory database."""
    name = url.database or ""
    if name in ("", ":memory:", "file::memory:") or url.query.get("mode") == "memory":
        return None
    is_uri = name.startswith("file:") and "uri" in url.query
    return unquote(name.removeprefix("file:")).removeprefix("//") if is_uri else name


def diagnose_open_failure(url: URL) -> str | None:
    """Return why the SQLite file of a URL cannot be opened, or None if no cause is apparent."""
    file = _sqlite_path_from_url(url) if url.get_backend_name() == "sqlite" else None
    return None if file is None else files.diagnose_open_failure(file)


def _begin_sqlite_transaction(connection: Connection) -> None:
    reads = connection.get_execution_options().get(READ_ONLY_OPTION, False)
    pipeline.send(connection, _BEGIN_READ if reads else _BEGIN_WRITE, {})


def has_same_files(info: dict[Any, Any]) -> bool:
    """Return whether the paths of a SQLite database still lead to the files that the connection with this `info` has open."""
    return bool(files.read_sqlite_file_inodes(*info[_PATHS]) == info[PLACE])
