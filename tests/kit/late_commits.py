"""Shows a transaction what it sees on MariaDB while another one, which has inserted a row, is in the middle of its COMMIT.

MariaDB unlocks such a row a few instructions before queries see the commit. Only a debugger can stop the server there. An older
snapshot has the same effect on a real server: an insert meets and locks the row, and no query sees the other transaction.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from collections.abc import Callable

    import pytest
    from sqlalchemy import Connection


def _take_snapshot(connection: Connection) -> None:
    """Begin the transaction of `connection`, and hide all later commits from its queries."""
    if connection.exec_driver_sql("SHOW VARIABLES LIKE 'innodb_snapshot_isolation'").all():
        connection.exec_driver_sql("SET innodb_snapshot_isolation = OFF")
    connection.exec_driver_sql("COMMIT")
    connection.exec_driver_sql("SET TRANSACTION ISOLATION LEVEL REPEATABLE READ")
    connection.exec_driver_sql("START TRANSACTION WITH CONSISTENT SNAPSHOT")


def commit_unseen_before[T](
    monkeypatch: pytest.MonkeyPatch, owner: object, name: str, rival: Callable[[], T]
) -> list[T]:
    """Run `rival` at the next call of `owner.name`, whose transaction does not see it. The returned list gets its result.

    The function must take the connection first, and be called before its transaction has written.
    """
    original, results = getattr(owner, name), []

    def call_after_rival(connection: Connection, *arguments: object) -> object:
        monkeypatch.setattr(owner, name, original)
        _take_snapshot(connection)
        results.append(rival())
        return original(connection, *arguments)

    monkeypatch.setattr(owner, name, call_after_rival)
    return results
