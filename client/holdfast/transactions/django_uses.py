"""Tells the uses of plain locks about Django's writes. This module is imported only after `django.db`.

While a use is open, each connection of its thread has an execute wrapper. A connection that opens under the lock gets it then.
A write inside `atomic` makes that transaction keep the lock, through `django_commits.py`. A write under autocommit is committed
already, and the transaction of a `TestCase` never commits, so neither keeps anything.

Mistakes to avoid:
* Removing a wrapper from another thread. Django may be walking that list, so the wrapper removes itself at its next statement.
* Making a connection for each alias in advance. That imports the driver of a database which this process may never use.
"""

from __future__ import annotations

import functools
import threading
import weakref
from typing import TYPE_CHECKING, Any, Final

from django.conf import settings
from django.db.backends.signals import connection_created

from holdfast.errors import Unsuitable
from holdfast.transactions.django import (
    DjangoTransaction,
    ask_postgresql,
    find_obstacle,
    is_in_transaction,
    list_connections,
)
from holdfast.transactions.django_commits import CommitWatch
from holdfast.transactions.django_snapshots import watch_snapshots
from holdfast.transactions.statements import count_changes, is_uncommitted, judge_write, read_text
from holdfast.transactions.uses import has_open_uses, list_open_uses

if TYPE_CHECKING:
    from collections.abc import Callable

    from holdfast.transactions.uses import WatchedUse

_REMEDY: Final = "or pass transaction=False, and commit before the lock's block ends"


def check_acquire() -> None:
    """Raise `Unsuitable` if the calling thread is in a transaction whose end cannot be observed."""
    if settings.configured and (obstacle := find_obstacle()) is not None:
        raise Unsuitable(
            f"the lock was not requested, because it could not last until the commit: {obstacle}, {_REMEDY}"
        )


def watch_use(use: WatchedUse) -> None:
    """Watch the statements of the calling thread while `use` is open."""
    watch_snapshots()  # for connections that are older than the client
    for connection in list_connections():
        _UseWrapper.install(connection).add(use)


def _watch_new_connection(connection: Any, **_: object) -> None:
    if has_open_uses():
        for use in list_open_uses():
            _UseWrapper.install(connection).add(use)


connection_created.connect(_watch_new_connection)


class _UseWrapper:
    """The execute wrapper that reports the writes of one connection. It is removed after the last of its uses."""

    def __init__(self, connection: Any) -> None:
        self._connection = connection
        self._thread = threading.get_ident()
        # A lock that is left to run out ends no use.
        self._uses: weakref.WeakSet[WatchedUse] = weakref.WeakSet()
        self._is_busy = False
        self._has_acquire = False
        """Whether reads matter: once it is lost, a use without a block covers only the transactions that have met it."""

    @classmethod
    def install(cls, connection: Any) -> _UseWrapper:
        """Return the wrapper of `connection`, after adding one if it has none."""
        for wrapper in connection.execute_wrappers:
            if isinstance(wrapper, cls):
                return wrapper
        wrapper = cls(connection)
        # `execute_wrapper()` removes the last of the list, and a block of the caller may end before the use.
        connection.execute_wrappers.insert(0, wrapper)
        return wrapper

    def add(self, use: WatchedUse) -> None:
        """Stay installed until `use` has ended."""
        if use not in self._uses:
            self._uses.add(use)
            self._has_acquire |= not use.is_block
            use.call_after_end(self._forget)

    def _forget(self, use: WatchedUse) -> None:
        self._uses.discard(use)
        if not self._uses and threading.get_ident() == self._thread:
            self._remove()

    def _remove(self) -> None:
        if self in self._connection.execute_wrappers:
            self._connection.execute_wrappers.remove(self)

    def __call__(self, execute: Callable[..., Any], sql: Any, *arguments: Any) -> Any:
        if not self._uses:
            self._remove()
        elif not self._connection.autocommit and has_open_uses():
            self._report(sql)
        was_busy, self._is_busy = self._is_busy, True
        try:
            return execute(sql, *arguments)
        finally:
            self._is_busy = was_busy

    def _report(self, sql: Any) -> None:
        """Let the transaction keep the open uses if `sql` may write. This precedes the statement, which a lost lock must stop."""
        connection = self._connection
        is_write = judge_write(read_text(sql, connection.connection), connection.vendor)
        if is_write is False and not self._has_acquire:
            return
        if not connection.settings_dict["AUTOCOMMIT"] and self._has_obstacle(is_write=is_write):
            return
        watch = CommitWatch.find(connection)
        if watch is None:
            if not is_in_transaction(connection):
                return
            watch = CommitWatch(connection)
        watch.uses.note_statement()
        if is_write is False:
            return
        changes = count_changes(connection.connection)
        confirm = None if is_write else functools.partial(self._has_written, changes)
        watch.uses.note_write(functools.partial(DjangoTransaction, connection), confirm)
        watch.raise_if_lost()

    def _has_obstacle(self, *, is_write: bool | None) -> bool:
        """Return whether the commit cannot be observed, and refuse a write then. The database has connected under the lock."""
        obstacle = DjangoTransaction(self._connection).obstacle
        if obstacle is not None and is_write:
            raise Unsuitable(
                f"the write was not sent, because its lock could not last until the commit: {obstacle}, {_REMEDY}"
            )
        return obstacle is not None

    def _has_written(self, earlier_changes: int | None) -> bool:
        """Return whether the transaction has written. If the database cannot be asked now, it counts as having done so."""
        driver_connection = self._connection.connection
        if self._is_busy:  # a signal handler is ending the use
            return True
        if earlier_changes is not None:
            return count_changes(driver_connection) != earlier_changes
        return not is_uncommitted(driver_connection) or ask_postgresql(self._connection)
