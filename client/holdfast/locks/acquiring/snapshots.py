"""Refuses to let the application read under a lock from a database snapshot that is older than the grant.

    time 0  a transaction at REPEATABLE READ loads an order, which fixes its snapshot
    time 1  the holder of the customer's lock spends the customer's credit, commits, and releases the lock
    time 2  the transaction gets the lock, still sees the credit, and spends it again

`transactions/snapshot_watch.py` reports each snapshot when it is taken, so an acquire runs no SQL. A lock is refused at
its first read. An attempt of `once` is refused before it starts, because a later refusal could come after its effect.
"""

from __future__ import annotations

import threading
import weakref
from contextvars import ContextVar
from typing import TYPE_CHECKING, Final, Protocol

from holdfast.errors import Unsuitable
from holdfast.protocol.key_validation import describe_keys
from holdfast.runtime.background import find_running_task
from holdfast.runtime.positions import next_position

if TYPE_CHECKING:
    from collections.abc import Iterable

    from holdfast.locks.sessions.hold import ClientHold


class DatabaseTransaction(Protocol):
    """One transaction of one database connection."""

    @property
    def is_active(self) -> bool:
        """Whether the transaction is still open."""


def find_caller() -> object:
    """Return the running task, or else the calling thread."""
    return find_running_task() or threading.current_thread()


def is_active(reference: weakref.ref[DatabaseTransaction] | None) -> bool:
    """Return whether `reference` leads to an open transaction."""
    return reference is not None and (found := reference()) is not None and found.is_active


class Snapshot:
    """The view of the database that one transaction has had since its first read."""

    def __init__(self, transaction: DatabaseTransaction) -> None:
        """Record that the calling task or thread is taking a snapshot, which lasts until `transaction` ends."""
        self._transaction = weakref.ref(transaction)
        self._taker = weakref.ref(find_caller())
        self._taken_at = next_position()
        self._has_ended = False
        self._tokens: dict[tuple[str, str], int] = {}
        """By session and key, the token of the latest hold that this snapshot has served."""
        _by_transaction[transaction] = self
        _taken.set((*(each for each in _taken.get() if each.is_open), self))

    @property
    def is_open(self) -> bool:
        """Whether the transaction still reads from this snapshot."""
        return not self._has_ended and is_active(self._transaction)

    def end(self) -> None:
        """Record that a statement has ended the database's transaction, although the framework's goes on."""
        self._has_ended = True

    def is_taken_by(self, caller: object) -> bool:
        """Return whether the task or thread `caller` has taken the snapshot."""
        return self._taker() is caller

    def admit(self, hold: ClientHold) -> bool:
        """Return whether the snapshot has all that the earlier holders of the keys of `hold` have committed.

        That is also so if each key has come straight from a hold that was admitted, as in a loop that takes one key repeatedly.
        """
        keys = hold.response.keys
        if hold.granted_at > self._taken_at and not all(self._follows(hold, it) for it in keys):
            return False
        self._tokens.update({(hold.session.id, each): hold.token for each in keys})
        return True

    def _follows(self, hold: ClientHold, key: str) -> bool:
        token = self._tokens.get((hold.session.id, key))
        previous = hold.response.previous_by_key.get(key)
        return token == hold.token or (previous is not None and previous.token == token)


_by_transaction: Final[weakref.WeakKeyDictionary[DatabaseTransaction, Snapshot]] = (
    weakref.WeakKeyDictionary()
)
_taken: Final[ContextVar[tuple[Snapshot, ...]]] = ContextVar("holdfast_snapshots", default=())
"""The snapshots of this context. A new task inherits the context, but no transaction."""


def build_refusal(hold: ClientHold) -> Unsuitable:
    """Return the error for code under `hold` whose transaction has an older snapshot."""
    remedy = "" if hold.is_attempt else "read with FOR UPDATE, "
    return Unsuitable(
        f"{describe_keys(hold.response.keys)} was granted after the database transaction had taken its snapshot, so a read would "
        "miss what the previous holder has committed; set the isolation level READ COMMITTED. Otherwise end the transaction "
        f"before the lock, {remedy}or pass transaction=False if the lock protects no rows"
    )


def refuse_old_snapshot(hold: ClientHold, given: Iterable[DatabaseTransaction]) -> None:
    """Raise `Unsuitable` if a transaction of the caller, or a `given` one, has a snapshot that is too old for `hold`."""
    if not _by_transaction:
        return
    callers = hold.caller, find_caller()
    found = [each for each in _taken.get() if any(map(each.is_taken_by, callers))]
    found += [_by_transaction[each] for each in given if each in _by_transaction]
    if any(each.is_open and not each.admit(hold) for each in found):
        raise build_refusal(hold)
