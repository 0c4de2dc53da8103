"""A connection pool that keeps a SQLite file usable in a forked child.

SQLite records its file locks once per process. A child inherits that record but not the locks, so new connections are not enough:

    time 0  the child opens a connection; SQLite finds the parent's locks in its record, and takes none
    time 1  the parent closes its connections, sees no other user, and deletes the -wal file
    time 2  the child commits to the deleted file

Invariants:
* A child closes all inherited connections to a file before it opens one, which clears the record. Otherwise it never closes them.
* A connection that was in use at the fork is never closed, because its rollback would write to memory that the parent shares. The
  child is then refused the file. `os.fork` waits for such connections; a fork made in C cannot.
* No mutex protects a transaction, because a signal handler may start one or fork at any moment.
"""

from __future__ import annotations

import logging
import os
import struct
import sys
import threading
import time
import weakref
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Any, Final, cast

from sqlalchemy import event
from sqlalchemy.pool import QueuePool

from holdfast.runtime.forks import ProcessLocal
from holdfast.runtime.posix import HAS_POSIX

if HAS_POSIX:  # otherwise only databases in memory are opened
    import fcntl

if TYPE_CHECKING:
    from collections.abc import Callable

    from sqlalchemy import Connection, Engine
    from sqlalchemy.engine.interfaces import DBAPIConnection
    from sqlalchemy.pool import ConnectionPoolEntry, PoolProxiedConnection

POLL_SECONDS: Final = 0.002
POLLS_MAX: Final = 5_000
"""The bound on each wait in this module: 10 s, the time for which a transaction waits for another one by default."""

_SHARED_LOCK_BYTES: Final = (0x40000002, 510)
"""The offset and length of the bytes that SQLite's readers lock, which the file format fixes."""
_USE: Final = "holdfast_use"
_FORGET: Final = "holdfast_forget"


@dataclass(slots=True, eq=False)
class _Use:
    """A record that a thread is using a connection to `file`. It lasts from just before checkout until the connection's return."""

    file: str | None
    thread: int


@dataclass(slots=True)
class _Connections:
    """The SQLite connections of one process."""

    files: dict[DBAPIConnection, str] = field(default_factory=dict)
    """The resolved path of each open connection."""
    uses: set[_Use] = field(default_factory=set)
    forking_threads: set[int] = field(default_factory=set)
    closing_inherited: threading.RLock = field(default_factory=threading.RLock)


_connections: Final = ProcessLocal(_Connections)


class SqlitePool(QueuePool):
    """A SQLite connection pool that tracks which connections are checked out, and delays new checkouts while the process forks."""

    file: str | None = None
    """The resolved path of the database, or None if it is in memory."""

    def __init__(self, *arguments: Any, **options: Any) -> None:
        super().__init__(*arguments, **options)
        # SQLAlchemy would name the logger after this module, outside its own muted loggers.
        self.logger = logging.getLogger("sqlalchemy.pool.impl.QueuePool")

    def connect(self) -> PoolProxiedConnection:
        """Check out a connection, and record it as in use so that a fork waits for its return."""
        use = _Use(self.file, threading.get_ident())
        try:
            _begin_use(use)
            connection = super().connect()
            cast("dict[str, object]", connection.record_info)[_USE] = use
        except BaseException:
            _end_use(use)
            raise
        return connection

    def dispose(self) -> None:
        """Close the idle connections."""
        use = _Use(self.file, threading.get_ident())
        try:
            _begin_use(use)
            super().dispose()
        finally:
            _end_use(use)

    def recreate(self) -> SqlitePool:
        """Return an empty pool for the same file."""
        pool = cast("SqlitePool", super().recreate())
        pool.file = self.file
        return pool


def track_connections(engine: Engine, file: str | None) -> None:
    """Track the connections of `engine`, so that a forked child can close them. `file` is None for an in-memory database."""
    cast("SqlitePool", engine.pool).file = None if file is None else os.path.realpath(file)

    @event.listens_for(engine, "detach")
    @event.listens_for(engine, "checkin")  # codespell:ignore checkin
    def on_checkin(_connection: object, entry: ConnectionPoolEntry) -> None:
        if entry.record_info and (use := entry.record_info.get(_USE)):
            _end_use(use)

    if file is None:
        return

    @event.listens_for(engine, "connect")
    def on_connect(connection: DBAPIConnection, entry: ConnectionPoolEntry) -> None:
        _connections.get().files[connection] = os.path.realpath(file)
        forget = entry.info[_FORGET] = weakref.finalize(entry, _forget_connection, connection)
        forget.atexit = False

    @event.listens_for(engine, "close")
    def on_close(_connection: object, entry: ConnectionPoolEntry) -> None:
        entry.info[_FORGET]()


def pause_use(connection: Connection) -> None:
    """Let a fork go ahead while `connection` is checked out but idle."""
    _end_use(cast("dict[str, _Use]", connection.connection.record_info)[_USE])


def resume_use(connection: Connection) -> None:
    """Make a fork wait for `connection` again, until it is paused or returned."""
    info = cast("dict[str, _Use]", connection.connection.record_info)
    info[_USE] = _Use(info[_USE].file, threading.get_ident())
    _begin_use(info[_USE])


def _forget_connection(connection: DBAPIConnection) -> None:
    _connections.get().files.pop(connection, None)


def _begin_use(use: _Use) -> None:
    """Wait until no other thread is forking, and register `use`. Each try registers before it checks, so no fork can miss it."""
    own = _connections.get()
    own.uses.add(use)
    if not own.forking_threads:
        return

    def try_begin() -> bool:
        own.uses.add(use)
        if own.forking_threads <= {use.thread}:
            return True
        own.uses.discard(use)
        return False

    if not _poll(try_begin):
        own.uses.add(use)


def _end_use(use: _Use) -> None:
    _connections.get().uses.discard(use)


def _pause_for_fork() -> None:
    own, thread = _connections.get(), threading.get_ident()
    own.forking_threads.add(thread)
    _poll(lambda: all(use.thread == thread for use in own.uses.copy()))


def _resume_after_fork() -> None:
    _connections.get().forking_threads.discard(threading.get_ident())


def _poll(condition: Callable[[], bool]) -> bool:
    """Poll `condition` up to `POLLS_MAX` times, and return whether it became true."""
    for _ in range(POLLS_MAX):
        if condition():
            return True
        time.sleep(POLL_SECONDS)
    return False


def close_inherited(file: str) -> str | None:
    """Close the connections to `file` inherited through a fork. Return an error message if the file is unsafe to open, or None."""
    path, ancestors = os.path.realpath(file), _connections.list_inherited()
    if any(use.file == path for each in ancestors for use in each.uses):
        return (
            f"this process was forked during a transaction on {path}, so SQLite cannot lock the file here: restart the "
            "process, and open the file only after the fork (uWSGI: lazy-apps)"
        )
    with _connections.get().closing_inherited:
        inherited = [
            connection
            for each in ancestors
            for connection, opened in each.files.copy().items()
            if opened == path
        ]
        try:
            if inherited and not _close_without_checkpoint(path, inherited):
                return f"{path} is locked exclusively by another process; try again when that has finished"
        except OSError as error:
            return f"{path} cannot be locked after a fork: {error.strerror}"
        for each in ancestors:
            for connection in inherited:
                each.files.pop(connection, None)
    return None


def _close_without_checkpoint(path: str, connections: list[DBAPIConnection]) -> bool:
    """Close inherited SQLite connections while holding a shared lock on the file. Return False if the lock is unavailable.

    Without that lock, closing the last connection could checkpoint an outdated -wal file and delete the current one.
    """
    try:
        # Never closed: closing any descriptor of a file drops all of the process's SQLite locks on it.
        descriptor = os.open(path, os.O_RDONLY | os.O_CLOEXEC)
    except FileNotFoundError:
        return True  # a new file has a record of its own
    try:
        if not _poll(lambda: _try_set_reader_lock(descriptor, is_locked=True)):
            return False
        for connection in connections:
            connection.close()
    finally:
        _try_set_reader_lock(descriptor, is_locked=False)
    return True


def _try_set_reader_lock(descriptor: int, *, is_locked: bool) -> bool:
    """Try to take or drop a shared file lock. `descriptor` owns it, so it blocks SQLite's exclusive lock even in this process."""
    try:
        if sys.platform == "linux":
            kind = fcntl.F_RDLCK if is_locked else fcntl.F_UNLCK
            request = struct.pack("hhqqi0q", kind, os.SEEK_SET, *_SHARED_LOCK_BYTES, 0)
            fcntl.fcntl(descriptor, fcntl.F_OFD_SETLK, request)
        else:  # on macOS and the BSDs, `flock` and record locks exclude each other
            fcntl.flock(descriptor, fcntl.LOCK_SH | fcntl.LOCK_NB if is_locked else fcntl.LOCK_UN)
    except BlockingIOError:
        return False
    return True


if HAS_POSIX:
    os.register_at_fork(before=_pause_for_fork, after_in_parent=_resume_after_fork)
