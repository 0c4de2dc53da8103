"""Warns when the application's code is about to run under a lock in a database snapshot that is older than the grant.

    time 0  a transaction at REPEATABLE READ loads an order, which fixes its snapshot
    time 1  the holder of the customer's lock spends the customer's credit, commits, and releases the lock
    time 2  the transaction gets the lock, still sees the credit, and spends it again

`transactions/sqlalchemy/mysql_snapshots.py` reports each snapshot when it is taken, so an acquire runs no SQL. It watches only
MySQL and MariaDB, where that level is the default. Plain locks do not start it.
"""

from __future__ import annotations

import threading
import weakref
from contextvars import ContextVar
from typing import TYPE_CHECKING, Final, Protocol

from holdfast.runtime.background import find_running_task

if TYPE_CHECKING:
    from collections.abc import Iterable

    from holdfast.sessions.hold import ClientHold

OLD_SNAPSHOT_MESSAGE: Final = (
    "%r was granted after the caller's database transaction had taken its snapshot, so the code under the lock may miss what "
    "the last holder has committed; set the isolation level READ COMMITTED, or read with FOR UPDATE under the lock"
)


class DatabaseTransaction(Protocol):
    """One transaction of one database connection."""

    @property
    def is_active(self) -> bool:
        """Whether the transaction is still open."""


readers: Final[set[weakref.ref[DatabaseTransaction]]] = set()
"""The transactions that have a snapshot. This is no `WeakSet`, so that an acquire can test it without a function call."""

_taken: Final[
    ContextVar[tuple[tuple[weakref.ref[object], weakref.ref[DatabaseTransaction]], ...]]
] = ContextVar("holdfast_snapshots", default=())
"""The snapshots of this context, each with the task or thread that took it. A new task inherits the context, but no transaction."""


def find_caller() -> object:
    """Return the running task, or else the calling thread."""
    return find_running_task() or threading.current_thread()


def is_active(reference: weakref.ref[DatabaseTransaction] | None) -> bool:
    """Return whether `reference` leads to an open transaction."""
    return reference is not None and (found := reference()) is not None and found.is_active


def note_snapshot(transaction: DatabaseTransaction) -> None:
    """Record that the calling task or thread has taken a snapshot that lasts until `transaction` ends."""
    readers.add(reference := weakref.ref(transaction, readers.discard))
    still_open = [each for each in _taken.get() if is_active(each[1])]
    _taken.set((*still_open, (weakref.ref(find_caller()), reference)))


def warn_of_old_snapshot(hold: ClientHold, given: Iterable[DatabaseTransaction] = ()) -> None:
    """Warn once if a transaction of the caller, or a `given` one, has a snapshot. Call this before any code runs under `hold`."""
    callers = hold.caller, find_caller()
    own = [reference for caller, reference in _taken.get() if caller() in callers]
    if not hold.is_reentered and any(
        is_active(each) and each in readers for each in (*own, *map(weakref.ref, given))
    ):
        hold.session.warn_once(OLD_SNAPSHOT_MESSAGE, hold.response.keys[0])
