"""The SQLAlchemy engine for SQLite, shared by the lock store and the ledger.

Invariants:
* A commit is on disk when it returns.
* Holdfast and not the driver begins transactions. A writer locks the file from the start, because a transaction that reads first
  may be unable to write later. A reader takes no lock.
* A new file is private to its owner (`creation.py`).
* The file is checked before each transaction (`files.py`), and is safe to use after a fork (`pool.py`).
* Connection settings in the address take precedence.

It needs SQLite 3.35. RHEL 9 and Debian 11 have 3.34, but the Pythons of uv and conda bring a newer one. Under gevent, the store
calls SQLite on native threads, which can double its CPU time.
"""

from __future__ import annotations

import os
from contextlib import closing
from functools import partial
from typing import TYPE_CHECKING, Any, Final
from urllib.parse import unquote

from sqlalchemy import create_engine, event, text
from sqlalchemy.exc import DisconnectionError

from holdfast.errors import Unsuitable
from holdfast.fencing.statements import require_sqlite_version
from holdfast.runtime import forks
from holdfast.runtime.native_threads import Caller, call_in_place
from holdfast.runtime.posix import HAS_POSIX, explain_missing_posix
from holdfast.stores.own_engines import mark_own_dialect
from holdfast.stores.sql.connections import driver_errors, pipeline
from holdfast.stores.sql.connections.borrowing import choose_caller, open_detached
from holdfast.stores.sql.connections.engines import PLACE, READ_ONLY_OPTION
from holdfast.stores.sql.sqlite import creation, files, pool

if TYPE_CHECKING:
    from collections.abc import Callable

    from sqlalchemy import URL, Connection, Engine
    from sqlalchemy.engine.interfaces import DBAPIConnection
    from sqlalchemy.pool import ConnectionPoolEntry


_PATHS: Final = "holdfast_paths"
_BEGIN_READ: Final = text("BEGIN")
_BEGIN_WRITE: Final = text("BEGIN IMMEDIATE")


def open_sqlite(
    url: URL,
    *,
    lock_ms: int,
    refuse: Callable[[str], Exception],
    on_replaced: Callable[[], object] | None,
    creation_refusal: str | None,
    call_driver: Caller = call_in_place,
    **options: Any,
) -> Engine:
    """Create a SQLite engine that commits durably and detects a removed or replaced file.

    `lock_ms` is the busy timeout, and `refuse` builds the exception for an unsafe file. If the file is replaced, the engine
    calls `on_replaced` and opens the new file. If `on_replaced` is None, it refuses all further use, because data has been
    lost. A missing file is created, unless `creation_refusal` says why not. `Unsuitable` is raised for an old SQLite, and for
    a file without POSIX calls.
    """
    file = read_file_path(url)
    if file is None:
        options["pool_size"] = 1  # an in-memory database is private to its connection
    elif not HAS_POSIX:
        remedy = "on this system, use postgresql://host/name, or :memory: for a ledger in tests"
        raise Unsuitable(explain_missing_posix(f"the SQLite file {file}", remedy))
    engine = create_engine(
        url,
        poolclass=pool.SqlitePool,
        max_overflow=0,
        connect_args={"check_same_thread": False},
        hide_parameters=True,
        **options,
    )
    mark_own_dialect(engine.dialect)
    require_sqlite_version(engine.dialect.loaded_dbapi)
    pool.track_connections(engine, file)
    event.listen(engine, "connect", partial(call_driver, _set_sqlite_pragmas, lock_ms))
    event.listen(engine, "begin", _begin_sqlite_transaction)
    if file is not None:
        _install_sqlite_file_checks(engine, file, refuse, on_replaced)
    creation.install_file_creation(engine, creation_refusal, refuse)
    return engine


def require_same_file(engine: Engine, given: Engine, call_driver: Caller = call_in_place) -> None:
    """Make `engine` check, before it first connects, that the application's engine `given` opens the same file."""
    is_checked = False
    call_given = choose_caller(given, call_driver)

    @event.listens_for(engine, "do_connect")
    def on_connecting(
        _dialect: object, _entry: object, arguments: list[Any], _named: object
    ) -> None:
        nonlocal is_checked
        if not (is_checked or given.dialect.is_async):
            call_given(_compare_files, given, arguments[0])
        is_checked = True


def _compare_files(given: Engine, file: str) -> None:
    with closing(open_detached(given)) as connection:
        opened = connection.execute("PRAGMA database_list").fetchone()[2]
    if not file.startswith("file:") and os.path.realpath(opened) != os.path.realpath(file):
        raise Unsuitable(
            f"this engine opens {opened or 'a database in memory'}, but its URL names {file}; pass the address as text"
        )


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
        why = lost or files.diagnose_unsafe_sharing(file) or pool.close_inherited(file)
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


def read_file_path(url: URL) -> str | None:
    """Return the file path in a SQLite URL, decoding `file:` URIs, or None for an in-memory database."""
    name = url.database or ""
    if name in ("", ":memory:", "file::memory:") or url.query.get("mode") == "memory":
        return None
    is_uri = name.startswith("file:") and "uri" in url.query
    return unquote(name.removeprefix("file:")).removeprefix("//") if is_uri else name


def diagnose_open_failure(url: URL) -> str | None:
    """Return why the SQLite file of a URL cannot be opened, or None if no cause is apparent."""
    file = read_file_path(url)
    return None if file is None else files.diagnose_open_failure(file)


def has_met_full_disk(error: Exception, url: URL) -> bool:
    """Return whether a full disk has caused an error that SQLite reports only as a failure to open or write a file."""
    file = read_file_path(url)
    return file is not None and driver_errors.is_file_error(error) and files.is_disk_full(file)


def _begin_sqlite_transaction(connection: Connection) -> None:
    reads = connection.get_execution_options().get(READ_ONLY_OPTION, False)
    pipeline.send(connection, _BEGIN_READ if reads else _BEGIN_WRITE, {})


def has_same_files(info: dict[Any, Any]) -> bool:
    """Return whether the paths of a SQLite database still lead to the files that the connection with this `info` has open."""
    return bool(files.read_sqlite_file_inodes(*info[_PATHS]) == info[PLACE])
