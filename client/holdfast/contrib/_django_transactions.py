"""Lets `once` wait for Django transactions to commit. This module is imported only after `django.db`.

Detecting a `TestCase`, disabled autocommit or an `async_to_sync` caller relies on undocumented attributes. If such an
attribute is missing, `once` falls back to waiting for the commit, or omits a warning.
"""

from __future__ import annotations

import contextlib
import functools
import sys
import threading
import weakref
from typing import TYPE_CHECKING, Any, Final

import django
from asgiref.sync import AsyncToSync, sync_to_async
from django.conf import settings
from django.db import connections, transaction
from django.db.backends.signals import connection_created

from holdfast.contrib._statement_watch import (
    SnapshotWatch,
    StatementWatch,
    WaitingObserver,
    has_postgresql_written,
    has_survived_failure,
    is_aborted,
    reports_status,
)
from holdfast.stores.sqlite_paths import find_sqlite_file

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator, Sequence

    from holdfast.contrib._statement_watch import TransactionObserver

_connect_once: Final = functools.cache(connection_created.connect)

_failed: Final[weakref.WeakValueDictionary[int, Callable[[], None]]] = weakref.WeakValueDictionary()
"""A commit callback for each connection, by its `id`, whose transaction a failed statement may have rolled back during a call.

Django drops the callback, and with it the entry, when the transaction ends.
"""


class DjangoTransaction:
    """The open transaction of one database alias in the calling thread."""

    has_only_read = False

    def __init__(self, connection: Any) -> None:
        self.owner = connection
        self.owners = (connection,)

    @property
    def is_active(self) -> bool:
        """Whether an `atomic` block is open."""
        return bool(self.owner.in_atomic_block)

    @property
    def obstacle(self) -> str | None:
        """A message that explains why Holdfast cannot detect this transaction's commit, or None if it can."""
        if self.owner.in_atomic_block and getattr(self.owner, "commit_on_exit", True):
            return None
        return (
            f"autocommit is off on the database {self.owner.alias!r}; turn it on, and use atomic()"
        )

    @property
    def sqlite_file(self) -> str | None:
        """The path of the database file, or None if the database is not SQLite."""
        if self.owner.vendor != "sqlite":
            return None
        return find_sqlite_file(str(self.owner.settings_dict["NAME"]))

    def observe(self, observer: TransactionObserver) -> Callable[[], bool]:
        """Tell `observer` when the transaction ends. Return a function that polls for the end, as Django may skip callbacks."""
        wrappers = self.owner.execute_wrappers
        found = next(
            (it for it in wrappers if isinstance(it, _WatchingWrapper) and it.observers), None
        )
        (found or _WatchingWrapper(self.owner)).observe(observer)
        return lambda: bool(self.owner.autocommit and not self.owner.in_atomic_block)

    @contextlib.contextmanager
    def watch_writes(self) -> Iterator[Callable[[], bool]]:
        """Yield a function that tells whether the `with` block has written in the transaction."""
        wrapper = _WatchingWrapper(self.owner)
        try:
            yield wrapper.has_written
        finally:
            wrapper.remove()
            is_hidden = wrapper.watch.last_failure and not reports_status(self.owner.connection)
            if is_hidden and self.owner.in_atomic_block and id(self.owner) not in _failed:
                _failed[id(self.owner)] = marker = lambda: None
                transaction.on_commit(marker, self.owner.alias)


class _WatchingWrapper:
    """A Django execute wrapper that tracks a transaction's SQL statements. It removes itself when no commit callback is left."""

    def __init__(self, connection: Any) -> None:
        self._connection = connection
        self._thread = threading.get_ident()
        self.watch = StatementWatch(connection.vendor, connection.connection)
        self.observers: dict[weakref.ref[WaitingObserver], TransactionObserver] = {}
        # `execute_wrapper()` removes the last of the list, and a block of the caller may end before the transaction.
        connection.execute_wrappers.insert(0, self)

    def has_written(self) -> bool:
        driver_connection, errors = self._connection.connection, self._connection.Database.Error
        ask = driver_connection and functools.partial(
            has_postgresql_written, driver_connection, errors
        )
        return bool(
            self.watch.last_write.position
            or self.watch.find_last_write(driver_connection, ask).position
        )

    def observe(self, observer: TransactionObserver) -> None:
        self.watch.add(waiting := WaitingObserver(observer))
        self.observers[weakref.ref(waiting, self._note_dropped_callback)] = observer
        if is_aborted(self._connection.connection) or id(self._connection) in _failed:
            self.watch.note_failure()
        transaction.on_commit(waiting.end, self._connection.alias)

    def _note_dropped_callback(self, reference: weakref.ref[WaitingObserver]) -> None:
        """Notify an observer of a rollback when its commit callback is garbage-collected. Django has no rollback hook."""
        observer = self.observers.pop(reference)
        if not self.observers:
            self.remove()
        observer.discard()
        # On another thread this is the garbage collector, which must not wait.
        if threading.get_ident() == self._thread:
            observer.end()

    def remove(self) -> None:
        if self in self._connection.execute_wrappers:
            self._connection.execute_wrappers.remove(self)

    def __call__(self, execute: Callable[..., Any], sql: Any, *arguments: Any) -> Any:
        if not self._connection.in_atomic_block:  # in an earlier commit callback
            return execute(sql, *arguments)
        driver_connection = self._connection.connection
        try:
            result = execute(sql, *arguments)
        except BaseException as error:
            if not has_survived_failure(driver_connection, error):
                self.watch.note_failure()
            raise
        self.watch.note_statement(sql, driver_connection)
        return result


class _SnapshotWrapper:
    """A Django execute wrapper that stays on its connection, because a snapshot is taken before Holdfast is called."""

    def __init__(self, connection: Any) -> None:
        self._connection = connection
        options = connection.settings_dict["OPTIONS"]
        level = (
            options.get("isolation_level", "read committed")
            if connection.vendor == "mysql"
            else None
        )
        self._watch = SnapshotWatch(connection.vendor, level, connection.Database.Error)

    def __call__(self, execute: Callable[..., Any], sql: Any, *arguments: Any) -> Any:
        if self._connection.in_atomic_block:
            self._watch.note_statement(
                sql, None, self._connection.connection, self._mark_transaction
            )
        return execute(sql, *arguments)

    def _mark_transaction(self) -> DjangoTransaction:
        found = DjangoTransaction(self._connection)
        if _is_in_transaction(self._connection) and found.obstacle is None:
            self._connection.on_commit(lambda: found)  # keeps it alive until the transaction ends
        return found


def start_watching() -> None:
    """Start watching for snapshots on this thread's connections to PostgreSQL and MySQL, and on all that open later."""
    _connect_once(_wrap_connection)
    for each in _list_connections():
        _wrap_connection(each)


def _wrap_connection(connection: Any, **_: object) -> None:
    is_wrapped = any(isinstance(each, _SnapshotWrapper) for each in connection.execute_wrappers)
    if connection.vendor in ("postgresql", "mysql") and not is_wrapped:
        connection.execute_wrappers.insert(0, _SnapshotWrapper(connection))


def _list_connections() -> Sequence[Any]:
    if not settings.configured:
        return []
    # `once` does not require the `django` extra, so the program's version may be older than that allows.
    return connections.all(initialized_only=True) if django.VERSION >= (4, 1) else connections.all()


def list_open(_session: object = None) -> list[DjangoTransaction]:
    """Return the calling thread's open transactions."""
    return [DjangoTransaction(each) for each in _list_connections() if _is_in_transaction(each)]


def watch_writes(_session: object) -> list[contextlib.AbstractContextManager[Callable[[], bool]]]:
    """Return a context that watches the writes of each open transaction of the calling thread."""
    return [each.watch_writes() for each in list_open()]


async def is_awaited_in_transaction() -> bool:
    """Return whether the calling task runs under `async_to_sync` in a thread that has an open transaction."""
    executors = getattr(AsyncToSync, "executors", None)
    if not (settings.configured and getattr(executors, "current", None)):
        return False
    try:
        return bool(await sync_to_async(list_open)())
    except RuntimeError:  # the task has outlived `async_to_sync`
        return False


def _is_in_transaction(connection: Any) -> bool:
    if not connection.in_atomic_block:
        return connection.connection is not None and not connection.autocommit
    return not ("django.test" in sys.modules and _is_in_test_case(connection))


def _is_in_test_case(connection: Any) -> bool:
    """Return whether a Django `TestCase` opened the outermost `atomic` block. Only such a block allows `durable=True` inside."""
    if not (blocks := getattr(connection, "atomic_blocks", None)):
        return False
    try:
        connection.atomic_blocks = blocks[:1]
        with transaction.atomic(connection.alias, savepoint=False, durable=True):
            return True
    except RuntimeError:
        return False
    finally:
        connection.atomic_blocks = blocks
