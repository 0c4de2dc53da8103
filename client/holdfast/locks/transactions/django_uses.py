"""Tells the uses of plain locks about Django's writes. This module is imported only after `django.db`.

Each connection gets an execute wrapper, which stays. It cannot be added at the grant, because code under a lock may write on
another thread, as through `sync_to_async`, and Django shows each thread only its own connections.

A write inside `atomic` makes that transaction keep the lock, through `django_commits.py`. A write under autocommit is committed
already, and the transaction of a `TestCase` never commits, so neither keeps anything.

A mistake to avoid: making a connection for each alias in advance. That imports the driver of a database which this process may
never use.
"""

from __future__ import annotations

import functools
from typing import TYPE_CHECKING, Any, Final

from django.conf import settings
from django.db.backends.signals import connection_created

from holdfast.errors import Unsuitable
from holdfast.locks.transactions.django import (
    DjangoTransaction,
    ask_postgresql,
    find_obstacle,
    is_in_transaction,
    list_connections,
)
from holdfast.locks.transactions.django_commits import CommitWatch
from holdfast.locks.transactions.django_snapshots import watch_snapshots
from holdfast.locks.transactions.statements import (
    count_changes,
    is_uncommitted,
    judge_write,
    read_text,
)
from holdfast.locks.transactions.uses import has_open_uses, list_open_uses

if TYPE_CHECKING:
    from collections.abc import Callable

_REMEDY: Final = "or pass transaction=False, and commit before the lock's block ends"


def check_acquire() -> None:
    """Raise `Unsuitable` if the calling thread is in a transaction whose end cannot be observed."""
    if settings.configured and (obstacle := find_obstacle()) is not None:
        raise Unsuitable(
            f"the lock was not requested, because it could not last until the commit: {obstacle}, {_REMEDY}"
        )


def list_keeping_connections() -> list[object]:
    """Return the connections of the calling thread whose open transactions may keep locks."""
    return [it for it in list_connections() if not it.autocommit and CommitWatch.find(it)]


def watch_connections() -> None:
    """Watch the connections of the calling thread. Those that open from now on are watched on every thread."""
    for connection in list_connections():
        _watch_connection(connection)


def _watch_connection(connection: Any, **_: object) -> None:
    watch_snapshots(connection)
    wrappers = connection.execute_wrappers
    if _UseWrapper not in map(type, wrappers):
        # `execute_wrapper()` removes the last of the list.
        wrappers.insert(0, _UseWrapper(connection))


connection_created.connect(_watch_connection)


class _UseWrapper:
    """The execute wrapper that reports what one connection writes under locks."""

    def __init__(self, connection: Any) -> None:
        self._connection = connection
        self._is_busy = False

    def __call__(self, execute: Callable[..., Any], sql: Any, *arguments: Any) -> Any:
        if self._connection.autocommit or not has_open_uses():
            return execute(sql, *arguments)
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
        if not connection.settings_dict["AUTOCOMMIT"] and self._has_obstacle(is_write=is_write):
            return
        watch = CommitWatch.find(connection)
        if watch is None:
            if not (list_open_uses() and is_in_transaction(connection)):
                return
            watch = CommitWatch(connection)
        watch.note_statement()
        if is_write is False:
            return
        changes = count_changes(connection.connection)
        confirm = None if is_write else functools.partial(self._has_written, changes)
        watch.uses.note_write(functools.partial(DjangoTransaction, connection), confirm)
        if is_write:
            watch.check_interruptions()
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
