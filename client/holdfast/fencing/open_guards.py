"""The floors that the current thread or task has raised lately, so that the ledger can tell when it would wait for its caller.

A record holds its transaction weakly, because a connection that was dropped must still close and release its locks.
"""

from __future__ import annotations

import weakref
from contextvars import ContextVar
from typing import TYPE_CHECKING, Any, Final, NamedTuple

from holdfast.fencing.transactions import is_in_transaction

if TYPE_CHECKING:
    from collections.abc import Sequence

RECORDS_MAX: Final = 16
"""Maximum records of one thread or task; the oldest is dropped."""


class RaisedFloor(NamedTuple):
    """A call of a fence guard's `raise_floor`, whose row locks last until its transaction ends.

    Attributes:
        place: What the call has locked rows in, as `FenceTable.locate` names it.
        keys: The keys of the call.
        fence: Its fence.
        owner: The transaction or connection, or None for a connection of sqlite3, which allows no weak reference.
    """

    place: object
    keys: Sequence[str]
    fence: int
    owner: weakref.ref[Any] | None

    def is_open(self) -> bool | None:
        """Return whether the owner is in a transaction, or None if its driver does not tell."""
        if self.owner is None:
            return None
        return (owner := self.owner()) is not None and is_in_transaction(owner)


raised_floors: Final[ContextVar[tuple[RaisedFloor, ...]]] = ContextVar("floors", default=())


def record_floor(place: object, keys: Sequence[str], fence: int, owner: object) -> None:
    """Record a guard's call in the transaction or connection `owner`, and forget the calls whose transactions have ended."""
    try:
        reference = weakref.ref(owner)
    except TypeError:
        reference = None
    kept = [each for each in raised_floors.get() if each.is_open() is not False]
    raised_floors.set((*kept, RaisedFloor(place, keys, fence, reference))[-RECORDS_MAX:])
