"""Checks that a fence is verified in the same transaction as the write that it protects.

Without a transaction the row of the key is unlocked at once:

    time 0  worker A raises the floor to 33, outside any transaction: nothing is locked
    time 1  worker B raises it to 34, and writes
    time 2  A writes: its fence was accepted, and it overwrites the data of B

The checks read the driver's transaction state, and accept a driver that exposes none. SQLite and PyMySQL are checked again
after the floor is written.
"""

from __future__ import annotations

import inspect
from contextlib import contextmanager
from typing import TYPE_CHECKING, Final

if TYPE_CHECKING:
    from collections.abc import Iterator

__all__ = [
    "is_autocommitting",
    "is_in_transaction",
    "refuse_async",
    "refuse_autocommit",
    "require_transaction",
]

_IN_TRANSACTION: Final = (2, 3)
"""The libpq statuses of an open transaction: PQTRANS_INTRANS, and PQTRANS_INERROR for a failed one."""
_MYSQL_IN_TRANSACTION: Final = 1
"""The flag of an open transaction in the status with which a MySQL server responds."""


@contextmanager
def require_transaction(*connections: object) -> Iterator[None]:
    """Raise `RuntimeError` unless the block runs inside a database transaction.

    `connections` are the layers of one connection: the driver's object and any wrapper around it.
    """
    for each in connections:
        refuse_autocommit(each)
    yield
    for each in connections:
        if getattr(each, "in_transaction", True) is False:  # sqlite3: cases not detectable earlier
            raise _autocommit_error()
        # PyMySQL's status is out of date after an error, such as a deadlock.
        if hasattr(each, "server_status"):
            refuse_autocommit(each)


def refuse_autocommit(connection: object) -> None:
    """Raise `RuntimeError` if a DB-API connection is in autocommit mode."""
    if is_autocommitting(connection):
        raise _autocommit_error()


def refuse_async(connection: object) -> None:
    """Raise `TypeError` for an asynchronous connection, whose statements the guard would never await."""
    if inspect.iscoroutinefunction(getattr(connection, "commit", None)):
        raise TypeError(
            f"{type(connection).__name__} is asynchronous, and a guard is not. With SQLAlchemy: "
            "await connection.run_sync(guard.raise_floor, key, fence), also for an AsyncSession"
        )


def is_autocommitting(connection: object) -> bool:
    """Return whether the connection currently commits each statement separately."""
    if (getattr(connection, "server_status", None) or 0) & _MYSQL_IN_TRANSACTION:  # PyMySQL
        return False
    if callable(get_autocommit := getattr(connection, "get_autocommit", None)):
        return bool(get_autocommit())  # Django: its attribute is valid only after first use
    autocommit = getattr(connection, "autocommit", None)
    if hasattr(connection, "in_transaction"):  # sqlite3
        if connection.in_transaction:
            return False
        if isinstance(autocommit, bool):  # Python 3.12 and later, if set explicitly
            return autocommit
        # The driver begins a transaction at the first INSERT, unless it was told not to by `isolation_level=None`.
        return getattr(connection, "isolation_level", "") is None
    if autocommit is not True:
        return False
    status = getattr(getattr(connection, "info", None), "transaction_status", None)  # psycopg
    return status is None or int(status) not in _IN_TRANSACTION


def is_in_transaction(owner: object) -> bool | None:
    """Return whether a SQLAlchemy transaction is open, or a connection has one. Return None if the driver does not tell."""
    for name in ("is_active", "in_atomic_block"):  # SQLAlchemy, Django
        if hasattr(owner, name):
            return bool(getattr(owner, name))
    if hasattr(owner, "server_status"):  # PyMySQL
        return bool(owner.server_status & _MYSQL_IN_TRANSACTION)
    status = getattr(getattr(owner, "info", None), "transaction_status", None)  # psycopg
    return None if status is None else int(status) in _IN_TRANSACTION


def _autocommit_error() -> RuntimeError:
    return RuntimeError(
        "the connection commits every statement by itself, so the fence check would not protect the write: "
        "begin a transaction first"
    )
