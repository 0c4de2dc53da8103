"""Lets `once` and locks wait for Django transactions to commit. This module is imported only after `django.db`.

Django has a hook for a commit, `on_commit`, but none for a rollback, and no object that stands for one transaction. The only sign
is how long it keeps a commit callback:

    the transaction commits                                        Django calls the callback, and then drops it
    the transaction rolls back, or its connection closes           Django drops the callback uncalled
    the savepoint in which the callback was added rolls back       the same
    an earlier commit callback raises                              the same, although the transaction has committed

`_CommitCallbacks` reports such a drop, and `_FailureMarker` makes a fact last until the drop. Both use weak references, so
nothing but Django may keep a callback alive. If something else does, such as a traceback, the drop shows late, on any thread.

Detecting a `TestCase`, disabled autocommit or an `async_to_sync` caller relies on undocumented attributes. If such an
attribute is missing, `once` falls back to waiting for the commit, or omits a warning. `_ListedCallback` reads the connection's
list of callbacks. `django_commits.py`, which follows the transactions of locks, also changes that list.

Mistakes to avoid:
* Keeping a strong reference to a commit callback. Its drop is the only sign of a rollback, so the lock would stay held.
* Identifying a transaction by its connection. A traceback can keep a skipped callback alive into the connection's next transaction,
  so a late drop may concern an earlier transaction than the one that is open. And an earlier callback may open a transaction of its
  own, before ours has been called.
"""

from __future__ import annotations

import contextlib
import functools
import os
import selectors
import sys
import threading
import weakref
from typing import TYPE_CHECKING, Any, Final

import django
from asgiref.sync import AsyncToSync, sync_to_async
from django.conf import ENVIRONMENT_VARIABLE, settings
from django.db import DEFAULT_DB_ALIAS, connections, transaction

from holdfast.locks.transactions.django_commits import CommitWatch, has_lost_transaction
from holdfast.locks.transactions.statements import (
    FAILED_STATEMENT_MESSAGE,
    NO_WRITE,
    StatementWatch,
    WaitingObserver,
    fetch_rows,
    has_aborted_transaction,
    has_postgresql_written,
    has_survived_failure,
    is_aborted,
    reports_status,
)
from holdfast.stores.sqlite_paths import find_sqlite_file

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator, Sequence

    from holdfast.locks.transactions.statements import LockObserver, TransactionObserver

_failure_markers: Final[weakref.WeakValueDictionary[int, _FailureMarker]] = (
    weakref.WeakValueDictionary()
)
"""A marker for each connection, by its `id`, whose open transaction a failed statement may have rolled back during a call."""


class _ListedCallback:
    """A method that was added as a commit callback, and is referred to only weakly."""

    def __init__(self, connection: Any, method: Callable[[], object]) -> None:
        """Have Django call `method` when the open transaction commits."""
        self._connection = connection
        # A savepoint's rollback drops only the newest callbacks, so the index moves only if an entry is put before it.
        self._index = len(connection.run_on_commit)
        self._method = weakref.WeakMethod(method)
        connection.on_commit(method)

    def is_listed(self) -> bool:
        """Return whether the callback belongs to the open transaction. Django empties its list before it calls any callback."""
        entries, method = self._connection.run_on_commit, self._method()
        if self._index < len(entries) and method in entries[self._index]:
            return True
        for index, entry in enumerate(entries):
            if method in entry:
                self._index = index
                return True
        return False


class _FailureMarker:
    """Marks a transaction that a failed statement may have rolled back. Its callback keeps it alive until Django drops that."""

    def __init__(self, connection: Any) -> None:
        self.callback = _ListedCallback(connection, self._do_nothing)

    def _do_nothing(self) -> None:
        pass


def _is_marked_as_failed(connection: Any) -> bool:
    marker = _failure_markers.get(id(connection))
    return marker is not None and marker.callback.is_listed()


class _CommitCallbacks:
    """The commit callbacks of waiting observers that Django has not dropped yet. It stands in for a rollback hook."""

    def __init__(self, connection: Any) -> None:
        self._connection = connection
        self._drop_handlers: dict[weakref.ref[WaitingObserver], Callable[[], None]] = {}
        self._oldest: _ListedCallback | None = None

    @property
    def is_empty(self) -> bool:
        return not self._drop_handlers

    @property
    def is_listed(self) -> bool:
        """Whether the callbacks belong to the open transaction. A savepoint's rollback that drops the oldest drops them all."""
        return self._oldest is not None and self._oldest.is_listed()

    def add(self, waiting: WaitingObserver, on_drop: Callable[[], None]) -> None:
        """Have Django call `waiting.end` at the commit, and call `on_drop` once Django has dropped that callback, called or not.

        Neither the caller nor `on_drop` may keep a strong reference to `waiting`. When `on_drop` runs, `is_empty` is up to date.
        """
        is_oldest = self.is_empty
        reference = weakref.ref(waiting, self._report_drop)
        self._drop_handlers[reference] = on_drop
        callback = _ListedCallback(self._connection, waiting.end)
        if is_oldest:
            self._oldest = callback

    def _report_drop(self, reference: weakref.ref[WaitingObserver]) -> None:
        on_drop = self._drop_handlers.pop(reference)
        on_drop()


class _LossObserver:
    """Lets the keys of a `once` call stop a transaction as a lost lock does. The call's own observer handles the end."""

    def __init__(self, observer: Any) -> None:
        self.find_loss_error: Final = observer.find_loss_error
        self.note_commit_after_loss: Final = observer.note_commit_after_loss

    def is_work_committed(self) -> bool:
        return False

    def discard(self, _cause: str | None = None, /) -> None:
        pass

    def expect_end(self, _is_unreported: Callable[[], bool], /) -> None:
        pass

    def end(self) -> None:
        pass


class DjangoTransaction:
    """The open transaction of one database alias in the calling thread."""

    has_only_read = False
    is_async = False

    def __init__(self, connection: Any) -> None:
        self.owner = connection
        self.owners: tuple[object, ...] = (connection,)

    @property
    def obstacle(self) -> str | None:
        """A message that explains why Holdfast cannot detect this transaction's commit, or None if it can."""
        if _is_in_committing_block(self.owner):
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

    def describe_failure(self) -> str | None:
        """Return why the transaction can store nothing more, with the remedy, or None if nothing shows that."""
        if self.owner.needs_rollback or has_lost_transaction(self.owner):
            return "its atomic() block could only roll back when the call returned; leave that block before the call"
        is_failed = is_aborted(self.owner.connection) or _is_marked_as_failed(self.owner)
        return FAILED_STATEMENT_MESSAGE if is_failed else None

    def observe(self, observer: TransactionObserver) -> Callable[[], bool]:
        """Tell `observer` when the transaction ends. Return a function that polls for the end, as Django may skip callbacks."""
        wrapper = self._find_observing_wrapper()
        if wrapper is None:
            wrapper = _WatchingWrapper(self.owner)
            wrapper.install()
        wrapper.observe(observer)
        if hasattr(observer, "find_loss_error"):
            self.observe_end(_LossObserver(observer))
        return self._has_ended

    def observe_end(self, observer: LockObserver) -> Callable[[], bool]:
        """Tell `observer` when the outermost `atomic` block ends. Return a poll for that end."""
        watch = CommitWatch.find(self.owner) or CommitWatch(self.owner)
        return watch.observe(observer)

    def _find_observing_wrapper(self) -> _WatchingWrapper | None:
        """Return the wrapper that the earlier observers of this transaction share, if there are any."""
        for wrapper in self.owner.execute_wrappers:
            if isinstance(wrapper, _WatchingWrapper) and wrapper.is_observing:
                return wrapper
        return None

    def _has_ended(self) -> bool:
        owner = self.owner
        return has_lost_transaction(owner) or bool(owner.autocommit and not owner.in_atomic_block)

    @contextlib.contextmanager
    def watch_writes(self) -> Iterator[Callable[[], bool]]:
        """Yield a function that tells whether the `with` block has written in the transaction."""
        wrapper = _WatchingWrapper(self.owner)
        wrapper.install()
        try:
            yield wrapper.has_written
        finally:
            wrapper.remove()
            if wrapper.has_hidden_failure:
                self._remember_failure()

    def _remember_failure(self) -> None:
        """Let later observers of this transaction know that a failed statement may have rolled it back."""
        if self.owner.in_atomic_block and not _is_marked_as_failed(self.owner):
            _failure_markers[id(self.owner)] = _FailureMarker(self.owner)


class _WatchingWrapper:
    """A Django execute wrapper that tracks a transaction's SQL statements. It removes itself when no commit callback is left."""

    def __init__(self, connection: Any) -> None:
        self._connection = connection
        self._thread = threading.get_ident()
        self._watch = StatementWatch(connection.vendor, connection.connection)
        self._callbacks = _CommitCallbacks(connection)

    def install(self) -> None:
        # `execute_wrapper()` removes the last of the list, and a block of the caller may end before the transaction.
        self._connection.execute_wrappers.insert(0, self)

    def remove(self) -> None:
        if self in self._connection.execute_wrappers:
            self._connection.execute_wrappers.remove(self)

    @property
    def is_observing(self) -> bool:
        """Whether observers wait for the connection's open transaction, and not for one that has ended."""
        return self._callbacks.is_listed

    @property
    def has_hidden_failure(self) -> bool:
        """Whether a failed statement may have rolled the transaction back, and the driver cannot be asked about that later."""
        return bool(self._watch.last_failure) and not reports_status(self._connection.connection)

    def has_written(self) -> bool:
        """Return whether a statement that this wrapper saw has written. The database is asked only if its text does not tell."""
        if self._watch.last_write != NO_WRITE:
            return True
        driver_connection = self._connection.connection
        ask = (
            None
            if driver_connection is None
            else functools.partial(ask_postgresql, self._connection)
        )
        return self._watch.find_last_write(driver_connection, ask) != NO_WRITE

    def observe(self, observer: TransactionObserver) -> None:
        """Tell `observer` of the transaction's commit or rollback. An earlier failure that still stands counts as a rollback."""
        waiting = WaitingObserver(observer)
        self._watch.add(waiting)
        if is_aborted(self._connection.connection) or _is_marked_as_failed(self._connection):
            self._watch.note_failure()
        self._callbacks.add(waiting, on_drop=lambda: self._dismiss(observer))

    def _dismiss(self, observer: TransactionObserver) -> None:
        """Report a rollback to an observer whose callback Django has dropped. One that has seen the commit ignores the report."""
        if self._callbacks.is_empty:
            self.remove()
        observer.discard()
        # On another thread this is the garbage collector, which must not wait.
        if threading.get_ident() == self._thread:
            observer.end()

    def __call__(self, execute: Callable[..., Any], sql: Any, *arguments: Any) -> Any:
        has_ended = not (
            self._callbacks.is_empty or self.is_observing
        )  # as in an earlier commit callback
        if has_ended or not self._connection.in_atomic_block:
            return execute(sql, *arguments)
        driver_connection = self._connection.connection
        try:
            result = execute(sql, *arguments)
        except BaseException as error:
            if not has_survived_failure(driver_connection, error):
                self._watch.note_failure()
            raise
        self._watch.note_statement(sql, driver_connection)
        return result


def list_connections() -> Sequence[Any]:
    """Return the connections that the calling thread has used."""
    if not settings.configured:
        return []
    # `once` does not require the `django` extra, so the program's version may be older than that allows.
    return connections.all(initialized_only=True) if django.VERSION >= (4, 1) else connections.all()


def list_open() -> list[DjangoTransaction]:
    """Return the calling thread's open transactions."""
    return [DjangoTransaction(each) for each in list_connections() if is_in_transaction(each)]


def is_configured() -> bool:
    """Return whether the program is a Django project, whose settings may not have been read yet."""
    return bool(settings.configured or os.environ.get(ENVIRONMENT_VARIABLE))


def is_in_atomic_block() -> bool:
    """Return whether the calling thread is inside `atomic`, which may be that of a `TestCase`."""
    return any(each.in_atomic_block for each in list_connections())


def find_obstacle() -> str | None:
    """Return why the end of an open transaction, or of the default database's next one, cannot be observed, or None."""
    for each in list_connections():
        if not (each.autocommit or _is_in_committing_block(each)) and is_in_transaction(each):
            return DjangoTransaction(each).obstacle
    if connections.settings[DEFAULT_DB_ALIAS]["AUTOCOMMIT"]:
        return None
    default = connections[DEFAULT_DB_ALIAS]
    return DjangoTransaction(default).obstacle if default.connection is None else None


def watch_writes() -> list[contextlib.AbstractContextManager[Callable[[], bool]]]:
    """Return a context for each open transaction of the thread. It yields a function that tells whether the block has written."""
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


def is_in_transaction(connection: Any) -> bool:
    """Return whether `connection` has an open transaction that may commit."""
    if _has_failed_to_restore_autocommit(connection):
        return False
    if not connection.in_atomic_block:
        is_connected = connection.connection is not None
        return is_connected and not connection.autocommit
    is_in_test_case = "django.test" in sys.modules and _is_in_test_case(connection)
    return not is_in_test_case  # whose transaction never commits


def ask_postgresql(connection: Any) -> bool:
    """Ask whether the transaction has written. One that was already aborted, or whose connection is lost, counts as such."""
    with connection.wrap_database_errors:
        try:
            if _has_server_hung_up(connection.connection):
                return True
            return has_postgresql_written(functools.partial(fetch_rows, connection.connection))
        except connection.Database.Error as error:
            if has_aborted_transaction(error):
                raise
            return True


def _has_server_hung_up(driver_connection: Any) -> bool:
    """Return whether PostgreSQL has sent something unasked, which inside a transaction means that it has ended the connection.

    A query would use that error up, and Django offers no hook with which the application could be given it later.
    """
    with selectors.DefaultSelector() as selector:
        selector.register(driver_connection.fileno(), selectors.EVENT_READ)
        return bool(selector.select(0))


def _is_in_committing_block(connection: Any) -> bool:
    """Return whether an `atomic` block is open that commits at its end. One that began with autocommit off does not."""
    return bool(connection.in_atomic_block and getattr(connection, "commit_on_exit", True))


def _has_failed_to_restore_autocommit(connection: Any) -> bool:
    """Return whether the connection is lost, and has autocommit off although its settings turn it on.

    Django turns autocommit off for an `atomic` block, and cannot turn it on again if the connection is lost by the block's end.
    """
    return (
        not _is_in_committing_block(connection)
        and has_lost_transaction(connection)
        and bool(connection.settings_dict["AUTOCOMMIT"])
    )


def _is_in_test_case(connection: Any) -> bool:
    """Return whether a Django `TestCase` opened the outermost `atomic` block. Only such a block allows `durable=True` inside.

    Django applies that rule to the innermost block, so the inner blocks are hidden while it is asked. No SQL runs.
    """
    blocks = getattr(connection, "atomic_blocks", None)
    if not blocks:
        return False
    try:
        connection.atomic_blocks = blocks[:1]
        with transaction.atomic(connection.alias, savepoint=False, durable=True):
            return True
    except RuntimeError:
        return False
    finally:
        connection.atomic_blocks = blocks
