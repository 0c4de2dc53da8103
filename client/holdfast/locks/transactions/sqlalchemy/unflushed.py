"""Tells whether the unflushed changes of a SQLAlchemy session have grown since an earlier moment.

No event reports that an object of a session was changed or deleted, so two copies of its unflushed objects are compared. A loop
that takes a key for each of many objects, and never flushes, would take quadratic time. So the copying has a budget. When that is
spent, every block counts as one that has changed something, until the next flush. That can only make a lock last longer.
"""

from __future__ import annotations

import operator
from typing import TYPE_CHECKING, Any, Final

if TYPE_CHECKING:
    from collections.abc import Mapping

    from sqlalchemy.orm import Session

type Copy = Mapping[tuple[int, bool], list[object]]
"""The contents of each unflushed object, by its `id` and whether it is deleted."""

NO_CHANGES: Final[Copy] = {}

COPIED_OBJECTS_MAX: Final = 20_000
"""The budget between two flushes, which takes some hundredths of a second."""
_FREE_OBJECTS_MAX: Final = 16
"""So few objects cost less than the lock itself, and do not count against the budget."""
_END_OF_COLLECTION: Final = object()


class UnflushedChanges:
    """Copies and compares the unflushed objects of one transaction of a session."""

    def __init__(self) -> None:
        self._copied = 0

    @property
    def is_budget_spent(self) -> bool:
        """Whether the session has too many unflushed objects to compare them again."""
        return self._copied > COPIED_OBJECTS_MAX

    def note_flush(self) -> None:
        """Renew the budget."""
        self._copied = 0

    def copy(self, session: Session) -> Copy:
        """Return the present changes. Without a budget return none, so that all of them will count as new."""
        if self.is_budget_spent:
            return NO_CHANGES
        copy = {(id(each), False): _flatten(each) for each in (*session.new, *session.dirty)}
        copy |= {(id(each), True): [each] for each in session.deleted}
        if len(copy) > _FREE_OBJECTS_MAX:
            self._copied += len(copy)
        return copy

    def has_grown(self, session: Session, earlier: Copy) -> bool:
        """Return whether an object was added, changed or deleted since the copy `earlier`, and is not flushed."""
        if self.is_budget_spent:
            return True
        try:
            present = self.copy(session)
        except RuntimeError:  # another thread is changing the session at this moment
            return True
        return not all(_is_same(values, earlier.get(key, [])) for key, values in present.items())


def _flatten(instance: object) -> list[object]:
    """Return an object, its attributes, and the members of its collections and JSON values, which can change in place."""
    values = [instance, *vars(instance).values()]
    seen = set()
    for value in values:  # the list grows meanwhile
        if issubclass(type(value), (dict, list, set)) and id(value) not in seen:
            seen.add(id(value))
            values += _list_members(value)
    return values


def _list_members(collection: Any) -> list[object]:
    members = [*collection, *collection.values()] if isinstance(collection, dict) else [*collection]
    return [*members, _END_OF_COLLECTION]


def _is_same(first: list[object], second: list[object]) -> bool:
    return len(first) == len(second) and all(map(operator.is_, first, second, strict=True))
