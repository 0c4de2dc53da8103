"""Engines for the two databases, for the store of locks and for the ledger.

Rules:
* PostgreSQL. Text is UTF-8 whatever the encoding of the database. A read-only server is refused when connecting. If an open
  connection turns out to lead to one, it is closed with its whole pool; that happens at a failover behind one name.
* SQLite. A commit is on disk when it returns. Holdfast and not the driver begins transactions: a writer locks the file from the
  start, because a transaction that reads first may be unable to write later, and a reader blocks nobody. The file is checked
  before each transaction (`files.py`).
* Connection settings in the address take precedence.
It knows neither locks nor payments.
"""

from __future__ import annotations

import os
from functools import partial
from typing import TYPE_CHECKING, Any, Final
from urllib.parse import unquote

from sqlalchemy import create_engine, event
from sqlalchemy.exc import DisconnectionError
from sqlalchemy.pool import QueuePool

from holdfast.stores.sql import files

if TYPE_CHECKING:
    from collections.abc import Callable

    from sqlalchemy import URL, Connection, Engine
    from sqlalchemy.engine import ExceptionContext
    from sqlalchemy.engine.interfaces import DBAPIConnection
    from sqlalchemy.exc import DBAPIError
    from sqlalchemy.pool import ConnectionPoolEntry

READS: Final = "holdfast_reads"
"""An execution option of ours: this transaction only reads."""
READ_ONLY_STATE: Final = "25006"
"""PostgreSQL: a write in a read-only transaction."""
_FOR_THE_OPERATOR: Final = (
    "password authentication failed",
    "no password supplied",
    "no pg_hba.conf entry",
    '" does not exist',  # the database, or the role
    "does not support SSL",
    "certificate",
)
LIBPQ: Final = frozenset({"psycopg", "psycopg2"})
"""The drivers that take libpq's settings."""

_OPENED: Final = "holdfast_opened"
_REFUSED_COMMITS: Final = ("23", "40001", "40P01", "40002")
"""SQLSTATEs of a COMMIT that was certainly rolled back. Not 40003, which says "unknown", and not 57P01: a server that is stopped
while it waits for a standby has already committed."""
_SQLITE_BUSY: Final = 5
_SQLITE_FULL: Final = 13
"""SQLite: the transaction was still open, and leaving it rolled it back."""


def postgres_arguments(url: URL, *, connect_seconds: int, silence_ms: int) -> dict[str, Any]:
    """Arguments for the driver besides the URL. `silence_ms`: a server that acknowledges nothing for so long counts as lost."""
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
    """`arguments`: those of `postgres_arguments`, and more. READ COMMITTED: what is read after a row was locked is what the one
    before has committed. Locks and fences rely on it."""
    engine = create_engine(
        url,
        connect_args=arguments,
        isolation_level="READ COMMITTED",
        hide_parameters=True,  # keys and customers may be personal data, and session ids are secrets
        **options,
    )
    event.listen(engine, "handle_error", _end_what_only_reads)
    return engine


def _end_what_only_reads(context: ExceptionContext) -> None:
    if getattr(context.original_exception, "sqlstate", None) == READ_ONLY_STATE:
        context.is_disconnect = True


def open_sqlite(
    url: URL,
    *,
    lock_ms: int,
    refuse: Callable[[str], Exception],
    on_replaced: Callable[[], object] | None,
    **options: Any,
) -> Engine:
    """`lock_ms`: how long a writer waits for the one before it. `refuse` makes the exception for a file that cannot be relied on.

    `on_replaced` is called when the file that a connection has open was removed or replaced, and the one that is there now is
    opened. None: then everything is refused from that moment on, because nothing may be written beside what is lost."""
    file = _file_of(url)
    if file is None:
        options["pool_size"] = 1  # such a database belongs to its connection
    engine = create_engine(
        url,
        poolclass=QueuePool,
        max_overflow=0,
        connect_args={"check_same_thread": False},
        hide_parameters=True,
        **options,
    )
    event.listen(engine, "connect", partial(_prepare_sqlite, lock_ms))
    event.listen(engine, "begin", _begin_sqlite)
    if file is not None:
        _watch(engine, file, refuse, on_replaced)
    return engine


def _prepare_sqlite(lock_ms: int, connection: DBAPIConnection, _entry: object) -> None:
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


def _watch(
    engine: Engine,
    file: str,
    refuse: Callable[[str], Exception],
    on_replaced: Callable[[], object] | None,
) -> None:
    lost = ""

    @event.listens_for(engine, "do_connect")
    def on_connecting(*_: object) -> None:
        why = lost or files.why_not_shared(file)
        if why:
            raise refuse(why)

    @event.listens_for(engine, "connect")
    def on_connect(connection: DBAPIConnection, entry: ConnectionPoolEntry) -> None:
        cursor = connection.cursor()
        cursor.execute("SELECT count(*) FROM sqlite_master")  # so that the files beside it exist
        cursor.fetchall()
        cursor.close()
        beside = os.path.realpath(file)
        entry.info[_OPENED] = (files.identity_of(file, beside), beside)

    @event.listens_for(engine, "checkout")
    def on_checkout(_connection: object, entry: ConnectionPoolEntry, _fairy: object) -> None:
        nonlocal lost
        identity, beside = entry.info[_OPENED]
        if files.identity_of(file, beside) == identity:
            return
        if on_replaced is None:
            lost = f"{file}, or {file}-wal, was removed or replaced while it was in use"
            raise refuse(lost)
        on_replaced()
        raise DisconnectionError(f"{file} was removed or replaced")


def _file_of(url: URL) -> str | None:
    """None: the database is in memory. SQLite's own `file:` addresses have their path behind the scheme, percent-encoded."""
    name = url.database or ""
    if name in ("", ":memory:", "file::memory:") or url.query.get("mode") == "memory":
        return None
    is_uri = name.startswith("file:") and "uri" in url.query
    return unquote(name.removeprefix("file:")).removeprefix("//") if is_uri else name


def why_not_opened(url: URL) -> str | None:
    """What somebody has to change before the file of a SQLite database can be used; None: nothing that can be seen from here."""
    file = _file_of(url) if url.get_backend_name() == "sqlite" else None
    return None if file is None else files.why_not_opened(file)


def _begin_sqlite(connection: Connection) -> None:
    reads = connection.get_execution_options().get(READS, False)
    connection.exec_driver_sql("BEGIN" if reads else "BEGIN IMMEDIATE")


def file_of(connection: Connection) -> files.Identity:
    """The file that a connection of `open_sqlite` has open."""
    identity: files.Identity = connection.info[_OPENED][0]
    return identity


def state_of(error: DBAPIError) -> str:
    """The SQLSTATE, or "" where the driver has none."""
    return str(getattr(error.orig, "sqlstate", None) or getattr(error.orig, "pgcode", None) or "")


def is_refused_commit(error: DBAPIError) -> bool:
    """Whether a COMMIT that failed certainly took no effect."""
    if error.connection_invalidated:
        return False
    if getattr(error.orig, "sqlite_errorcode", None) in (_SQLITE_BUSY, _SQLITE_FULL):
        return True
    return state_of(error).startswith(_REFUSED_COMMITS)


def is_for_the_operator(error: Exception) -> bool:
    """Whether no connection comes about until somebody changes the address or the server. libpq has no code for it, only text; in
    another language than English it is tried again until the caller's time is up."""
    told = str(getattr(error, "orig", None) or error)
    return any(each in told for each in _FOR_THE_OPERATOR)


def is_full(error: DBAPIError) -> bool:
    """Whether the disk of the database is full: nothing took effect, and asking again does not help for now."""
    return (
        getattr(error.orig, "sqlite_errorcode", None) == _SQLITE_FULL or state_of(error) == "53100"
    )
