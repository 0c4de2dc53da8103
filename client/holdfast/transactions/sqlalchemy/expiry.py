"""Expires the attributes of a blocking session's objects, so that their next use loads them. This runs no query.

An expired attribute of a detached object cannot be read. A lock alone must not cause that error:

    time 0  a request loads its user
    time 1  it takes a lock around a file, which expires the user's name
    time 2  its session closes, and the response then reads the name

So an object that leaves its session gets back the values that only Holdfast has expired. Whatever else would have expired or
replaced such a value, such as a commit or an UPDATE, makes this module forget it.
"""

from __future__ import annotations

import weakref
from typing import TYPE_CHECKING, Any, Final

from sqlalchemy import event
from sqlalchemy.orm import Session, attributes

from holdfast.transactions.sqlalchemy.listeners import ensure_listener, mutex
from holdfast.transactions.sqlalchemy.object_states import copy_values, restore_values

if TYPE_CHECKING:
    from collections.abc import Iterable

    from sqlalchemy.orm import Mapper, ORMExecuteState

    from holdfast.transactions.sqlalchemy.object_states import AttributeNames, State

type _EarlierValues = weakref.WeakKeyDictionary[State, dict[str, object]]

_earlier: Final[weakref.WeakKeyDictionary[Session, _EarlierValues]] = weakref.WeakKeyDictionary()
_watched_mappers: Final[weakref.WeakSet[Mapper[Any]]] = weakref.WeakSet()


def expire_attributes(
    session: Session, state: State, expiring: list[str], names: AttributeNames, *, is_flushed: bool
) -> None:
    """Expire the loaded and unchanged attributes `expiring` of one object, and no attribute of any other.

    `is_flushed` says that the session has no changes. Otherwise SQLAlchemy must remember to which collection an object has moved.
    """
    earlier = _find_earlier_values(session)
    _watch_mapper(state.mapper)
    values = earlier.pop(state, {}) | copy_values(state, expiring)
    instance, loaded = state.obj(), state.dict
    session.expire(instance, expiring)
    if is_flushed and all(map(loaded.keys().isdisjoint, (names.reloadable, names.irreplaceable))):
        # Only an expiry without names makes `Session.get` look whether the row still exists. No relationship is left along which
        # it could cascade. The primary key stays readable, so that the application can name the row in a locking read.
        key = {name: loaded[name] for name in names.key if name in loaded}
        session.expire(instance)
        loaded.update(key)
    earlier[state] = values


def forget_values(statement: ORMExecuteState) -> None:
    """Forget the earlier values of the objects whose rows `statement` is about to change."""
    if not statement.is_insert and (earlier := _earlier.get(statement.session)):
        bases = {each.base_mapper for each in statement.all_mappers}
        for state in [each for each in earlier if each.mapper.base_mapper in bases]:
            del earlier[state]


def has_expired_objects(session: Session) -> bool:
    """Return whether this module has expired an attribute in `session` that would otherwise be loaded."""
    return bool(_earlier.get(session))


def _find_earlier_values(session: Session) -> _EarlierValues:
    if (earlier := _earlier.get(session)) is None:
        earlier = _earlier[session] = weakref.WeakKeyDictionary()
        ensure_listener(session, "persistent_to_detached", _restore_object, wider=Session)
        ensure_listener(session, "after_flush", _forget_flushed_relationships, wider=Session)
        # A session that is never closed detaches its objects without an event.
        weakref.finalize(session, _restore_objects, earlier).atexit = False
    return earlier


def _watch_mapper(mapper: Mapper[Any]) -> None:
    if mapper not in _watched_mappers:
        with mutex.get():
            if mapper not in _watched_mappers:
                event.listen(mapper, "expire", _note_expiry, raw=True)
                _watched_mappers.add(mapper)


def _note_expiry(state: State, names: Iterable[str] | None) -> None:
    if (session := state.session) is None or not (earlier := _earlier.get(session)):
        return
    if names is None:
        earlier.pop(state, None)
    else:
        _forget_names(earlier.get(state, {}), names)


def _forget_names(values: dict[str, object], names: Iterable[str]) -> None:
    for name in names:
        values.pop(name, None)


def _forget_flushed_relationships(session: Session, _: object) -> None:
    """Forget the relationships of changed objects, because a backref changes a collection without loading it."""
    if earlier := _earlier.get(session):
        for state in map(attributes.instance_state, session.dirty):
            changed = [it.key for it in state.mapper.relationships if it.uselist]
            _forget_names(earlier.get(state, {}), changed)


def _restore_object(session: Session, instance: object) -> None:
    if instance is not None and (earlier := _earlier.get(session)):
        restore_values(instance, earlier.pop(attributes.instance_state(instance), {}))


def _restore_objects(earlier: _EarlierValues) -> None:
    for state, values in list(earlier.items()):
        if (instance := state.obj()) is not None:
            restore_values(instance, values)
