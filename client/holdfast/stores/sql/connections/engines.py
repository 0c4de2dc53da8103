"""SQLAlchemy engines for PostgreSQL and SQLite, shared by the lock store and the ledger.

Invariants:
* PostgreSQL. Text is UTF-8 whatever the encoding of the database. A read-only server is refused when connecting. If an open
  connection turns out to lead to one, it is closed with its whole pool; that happens at a failover behind one name.
* SQLite. A commit is on disk when it returns. Holdfast and not the driver begins transactions: a writer locks the file from the
  start, because a transaction that reads first may be unable to write later, and a reader takes no lock. The file is checked
  before each transaction (`files.py`), and is safe to use after a fork (`sqlite_pool.py`).
* Connection settings in the address take precedence.
"""

from __future__ import annotations

import os
import re
from functools import partial
from typing import TYPE_CHECKING, Any, Final
from urllib.parse import unquote

from sqlalchemy import create_engine, event
from sqlalchemy.exc import DisconnectionError, NoSuchModuleError

from holdfast.errors import Unsuitable
from holdfast.runtime import forks
from holdfast.runtime.extras import advise_default_driver, missing_driver_error
from holdfast.runtime.posix import HAS_POSIX, explain_missing_posix
from holdfast.stores.sql.connections import files, sqlite_pool

if TYPE_CHECKING:
    from collections.abc import Callable

    from sqlalchemy import URL, Connection, Engine
    from sqlalchemy.engine import ExceptionContext
    from sqlalchemy.engine.interfaces import DBAPIConnection
    from sqlalchemy.exc import DBAPIError
    from sqlalchemy.pool import ConnectionPoolEntry

READ_ONLY_OPTION: Final = "holdfast_reads"
"""The name of the execution option that marks a transaction as read-only."""
READ_ONLY_STATE: Final = "25006"
"""The PostgreSQL SQLSTATE for a write in a read-only transaction."""
_CONFIGURATION_ERRORS: Final = (
    "password authentication failed",
    "no password supplied",
    "no pg_hba.conf entry",
    '" does not exist',  # the database, or the role
    "does not support SSL",
    "certificate",
)
_INVALID_OPTION: Final = re.compile(
    r'invalid connection option "|invalid "?\w+"? value: "|" for connection option "|bad value for connect_timeout'
)
LIBPQ: Final = frozenset({"psycopg", "psycopg2"})
"""The database drivers that accept libpq connection parameters."""

_OPENED: Final = "holdfast_opened"
_REFUSED_COMMITS: Final = ("23", "40001", "40P01", "40002")
"""The SQLSTATE prefixes of a COMMIT that was certainly rolled back.

Not 40003, which says "unknown", and not 57P01: a server that is stopped while it waits for a standby has already committed.
"""
_SQLITE_BUSY: Final = 5
_SQLITE_FULL: Final = 13
"""The SQLite error code for a full disk. Like "busy", it means that a COMMIT had no effect."""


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
        raise missing_driver_error(database, driver or "psycopg") from error


def default_libpq_parameters(url: URL, *, connect_seconds: int, silence_ms: int) -> dict[str, Any]:
    """Return the default libpq parameters that the URL does not override. `silence_ms` is the TCP user timeout."""
    if url.get_driver_name() not in LIBPQ:
        return {}
    arguments = {
        "client_encoding": "utf8",
        "target_session_attrs": "read-write",
        "connect_timeout": connect_seconds,
        "tcp_user_timeout": silence_ms,
        "keepalives_idle": 5,
        "keepalives_interval": 5,
        "keepalives_count": 2,
    }
    return {name: value for name, value in arguments.items() if name not in url.query}


def open_postgres(url: URL, arguments: dict[str, Any], **options: Any) -> Engine:
    """Create a PostgreSQL engine with the given driver arguments.

    Locks and fences rely on READ COMMITTED: a read after locking a row sees what the previous lock holder committed.
    """
    engine = create_engine(
        url,
        connect_args=arguments,
        isolation_level="READ COMMITTED",
        hide_parameters=True,  # keys and customers may be personal data, and session ids are secrets
        **options,
    )
    event.listen(engine, "handle_error", _disconnect_if_read_only)
    return engine


def _disconnect_if_read_only(context: ExceptionContext) -> None:
    if _get_driver_sqlstate(context.original_exception) == READ_ONLY_STATE:
        context.is_disconnect = True


def open_sqlite(
    url: URL,
    *,
    lock_ms: int,
    refuse: Callable[[str], Exception],
    on_replaced: Callable[[], object] | None,
    **options: Any,
) -> Engine:
    """Create a SQLite engine that commits durably and detects a removed or replaced file.

    `lock_ms` is the busy timeout, and `refuse` builds the exception for an unsafe file. If the file is replaced, the engine
    calls `on_replaced` and opens the new file. If `on_replaced` is None, it refuses all further use, because data has been
    lost. Without POSIX calls, a file raises `Unsuitable`.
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
    sqlite_pool.track_connections(engine, file)
    event.listen(engine, "connect", partial(_set_sqlite_pragmas, lock_ms))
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
        entry.info[_OPENED] = (files.read_sqlite_file_inodes(file, beside), beside)
        opened_inode, opened_at_forks = files.read_inode(file), forks.count_forks()

    @event.listens_for(engine, "checkout")
    def on_checkout(_connection: object, entry: ConnectionPoolEntry, _fairy: object) -> None:
        nonlocal lost
        identity, beside = entry.info[_OPENED]
        if files.read_sqlite_file_inodes(file, beside) == identity:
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
    connection.exec_driver_sql("BEGIN" if reads else "BEGIN IMMEDIATE")


def get_file_identity(connection: Connection) -> files.Identity:
    """Return the inodes of the files that a SQLite connection has open."""
    identity: files.Identity = connection.info[_OPENED][0]
    return identity


def get_sqlstate(error: DBAPIError) -> str:
    """Return the SQLSTATE of a database error, or an empty string if the driver gives none."""
    return _get_driver_sqlstate(error.orig)


def _get_driver_sqlstate(error: BaseException | None) -> str:
    return str(getattr(error, "sqlstate", None) or getattr(error, "pgcode", None) or "")


def is_table_missing(error: DBAPIError) -> bool:
    """Return whether a statement failed because a table, a sequence or their schema does not exist."""
    return get_sqlstate(error) in ("42P01", "3F000") or str(error.orig).startswith("no such table")


def is_table_altered(error: DBAPIError) -> bool:
    """Return whether a statement failed because a table lacks a column or its primary key."""
    on_sqlite = ("ON CONFLICT clause does not match", "no such column", "has no column named")
    state = get_sqlstate(error)
    return (
        state in ("42P10", "42703") if state else any(each in str(error.orig) for each in on_sqlite)
    )


def describe_driver_error(error: Exception) -> str:
    """Return the driver's error message on one line, without SQLAlchemy's additions or the statement."""
    original = getattr(error, "orig", None) or error
    primary = getattr(getattr(original, "diag", None), "message_primary", None)
    return " ".join(str(primary or original).split()) or type(original).__name__


def is_commit_rolled_back(error: DBAPIError) -> bool:
    """Return whether a failed COMMIT was certainly rolled back."""
    if error.connection_invalidated:
        return False
    if getattr(error.orig, "sqlite_errorcode", None) in (_SQLITE_BUSY, _SQLITE_FULL):
        return True
    return get_sqlstate(error).startswith(_REFUSED_COMMITS)


def is_configuration_error(error: Exception) -> bool:
    """Return whether a connection error is permanent until the address or the server's configuration changes.

    libpq gives only text, so errors in languages other than English are retried until the caller times out.
    """
    message = str(getattr(error, "orig", None) or error)
    return any(each in message for each in _CONFIGURATION_ERRORS)


def is_invalid_option(error: Exception) -> bool:
    """Return whether the PostgreSQL driver has refused the name or the value of a connection option, before it connected."""
    return _INVALID_OPTION.search(str(getattr(error, "orig", None) or error)) is not None


def is_disk_full(error: DBAPIError) -> bool:
    """Return whether a database error means that the disk is full."""
    return (
        getattr(error.orig, "sqlite_errorcode", None) == _SQLITE_FULL
        or get_sqlstate(error) == "53100"
    )
