"""Passes on the changes of a collection that the application has held in a variable while a grant expired it.

time 0  the application sets `cards = account.cards`
time 1  it takes a lock, which expires `account.cards`, so that `cards` no longer belongs to the account
time 2  it removes a card from `cards` and commits; SQLAlchemy warns, and would store nothing
"""

from __future__ import annotations

import weakref
from typing import TYPE_CHECKING, Any

from sqlalchemy.orm.collections import collection_adapter

if TYPE_CHECKING:
    from collections.abc import Iterable

    from sqlalchemy.orm import Session

    from holdfast.locks.transactions.sqlalchemy.object_states import State


class HeldCollection:
    """An expired collection, and the members that it had when it was last looked at."""

    def __init__(self, name: str, collection: Any) -> None:
        self._name = name
        self._collection = collection
        self._members = _index_members(collection)

    def pass_changes_on(self, session: Session, instance: object) -> None:
        """Add to the present collection of `instance` what was added to this one, and remove what was removed."""
        earlier, self._members = self._members, _index_members(self._collection)
        if earlier.keys() == self._members.keys():
            return
        if self._name not in vars(instance):
            session.expire(instance, [self._name])  # SQLAlchemy has noted a change without a value
        present = getattr(instance, self._name)
        adapter, members = collection_adapter(present), _index_members(present)
        for key, member in earlier.items():
            if key in members and key not in self._members:
                adapter.remove_with_event(member)
        for key, member in self._members.items():
            if key not in members and key not in earlier:
                adapter.append_with_event(member)


def expire_and_list_held(session: Session, state: State, names: list[str]) -> list[HeldCollection]:
    """Expire the loaded attributes `names` of an object. Return the collections among them to which something else still refers."""
    references = {it: weakref.ref(state.dict[it]) for it in _select_collections(state, names)}
    session.expire(state.obj(), names)
    found = {name: reference() for name, reference in references.items()}
    return [HeldCollection(name, each) for name, each in found.items() if each is not None]


def _select_collections(state: State, names: Iterable[str]) -> list[str]:
    related = state.mapper.relationships
    return [each for each in names if each in related and related[each].uselist]


def _index_members(collection: Any) -> dict[int, object]:
    return {id(each): each for each in collection_adapter(collection)}
