"""The interface of a database's fast path for the steps of a `once` attempt, which a blocking caller's own thread sends.

The contract is that of `fast_path.py`, with one exception: the refusal of a done key is not stored. A stored refusal keeps a
delayed copy of its request from being granted later. But a calling thread makes the *first* try of a request, so no copy exists,
and none follows an answer. If the answer is late, it is dropped, and the general transaction decides the repeat.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from collections.abc import Callable

    from sqlalchemy import Connection

    from holdfast.stores.granted_holds import GrantedHolds
    from holdfast.stores.sql.connections.pipeline import BatchRunner
    from holdfast.table.operations import Operation

type AttemptStep = Callable[[Connection, BatchRunner], object]
"""A function that decides one call and returns its outcome, or returns None without an effect."""


class UncontendedAttempts:
    """The fast path of one client, whose holds are in `granted`. This base class declines every call."""

    def __init__(self, granted: GrantedHolds) -> None:
        self._granted = granted

    def find_step(self, operation: Operation) -> AttemptStep | None:
        """Return what decides the first try of `operation`, or None if the fast path does not know such a call."""
        return None
