"""Reports the statements of Django's connections to MySQL and MariaDB to `snapshot_watch.py`, if their level may keep a snapshot.

Django sets READ COMMITTED unless the option `isolation_level` says otherwise, and such a connection gets no wrapper. One
whose option is `"repeatable read"` or None is checked.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from holdfast.locks.transactions.django import is_in_transaction
from holdfast.locks.transactions.django_commits import CommitWatch
from holdfast.locks.transactions.snapshot_watch import SnapshotWatch, fetch_level, may_keep_snapshot
from holdfast.locks.transactions.statements import read_text

if TYPE_CHECKING:
    from collections.abc import Callable


def watch_snapshots(connection: Any) -> None:
    """Add the execute wrapper to `connection`, if it needs one and has none."""
    if connection.vendor != "mysql":
        return
    level = connection.settings_dict["OPTIONS"].get("isolation_level", "read committed") or None
    wrappers = connection.execute_wrappers
    if may_keep_snapshot(level) and not any(isinstance(it, _SnapshotWrapper) for it in wrappers):
        # `execute_wrapper()` removes the last of the list.
        wrappers.insert(0, _SnapshotWrapper(connection, level))


class _Transaction:
    """One outermost `atomic` block."""

    def __init__(self, connection: Any) -> None:
        self._watch = CommitWatch.find(connection) or CommitWatch(connection)

    @property
    def is_active(self) -> bool:
        return self._watch.is_open


class _SnapshotWrapper:
    """The execute wrapper of one connection. It is never removed, because a snapshot is taken before the lock."""

    def __init__(self, connection: Any, level: str | None) -> None:
        self._connection = connection
        self._watch = SnapshotWatch(level)
        self._transaction: _Transaction | None = None

    def __call__(self, execute: Callable[..., Any], sql: Any, *arguments: Any) -> Any:
        if (transaction := self._find_transaction()) is not None:
            self._watch.note_statement(read_text(sql, None), transaction, None, self._ask_level)
        return execute(sql, *arguments)

    def _find_transaction(self) -> _Transaction | None:
        connection = self._connection
        if self._transaction is None or not self._transaction.is_active:
            is_open = connection.in_atomic_block and is_in_transaction(connection)
            self._transaction = _Transaction(connection) if is_open else None
        return self._transaction

    def _ask_level(self) -> str:
        with self._connection.wrap_database_errors:
            return fetch_level(self._connection.connection)
