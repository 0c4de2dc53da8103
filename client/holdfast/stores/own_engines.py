"""Marks the SQLAlchemy engines of the SQL store and the ledger, so that their statements do not count as the application's."""

from __future__ import annotations

import weakref
from typing import Final

own_dialects: Final[set[weakref.ref[object]]] = set()
"""The dialect of each such engine. This is no `WeakSet`, so that a statement can test it without a function call."""


def mark_own_dialect(dialect: object) -> None:
    """Record that `dialect` belongs to an engine that Holdfast has created."""
    own_dialects.add(weakref.ref(dialect, own_dialects.discard))
