"""Expires the attributes of a blocking session's objects, so that their next use loads them. This runs no query.

An expired attribute of a detached object cannot be read. A lock alone must not cause that error:

    time 0  a request loads its user
    time 1  it takes a lock around a file, which expires the user's name
    time 2  its session closes, and the response then reads the name

So an object that leaves its session gets back the values that only Holdfast has expired. Whatever else would have expired or
replaced such a value, such as a commit or an UPDATE, makes this module forget it.

The old values also come back if a plain lock ends with its block and has expired at most 32 objects. A program can notice an expiry
in these ways:

* As after a commit, `vars(obj)` and SQLModel's `model_dump` lack the expired attributes, and a collection that `contains_eager` has
  filtered is loaded whole.
* An assignment to an expired attribute has no old value in its history. Other threads must not read expired objects, because that
  uses the session.
* Reading an object whose row is gone raises `ObjectDeletedError`, or `DetachedInstanceError` in an `AsyncSession`. Its primary key
  stays readable, so build keys from that.
"""

from __future__ import annotations

import contextlib
import weakref
from typing import TYPE_CHECKING, Any, Final, NamedTuple

from sqlalchemy import event
from sqlalchemy.orm import Session, attributes, exc

from holdfast.errors import Unsuitable
from holdfast.locks.transactions.sqlalchemy.held_collections import (
    HeldCollection,
    expire_and_list_held,
)
from holdfast.locks.transactions.sqlalchemy.listeners import ensure_listener, mutex
from holdfast.locks.transactions.sqlalchemy.loaded_objects import note_load
from holdfast.locks.transactions.sqlalchemy.object_states import copy_values, restore_values

if TYPE_CHECKING:
    from collections.abc import Iterable

    from sqlalchemy.orm import Mapper, ORMExecuteState

    from holdfast.locks.transactions.sqlalchemy.object_states import AttributeNames, State


class _Expired(NamedTuple):
    """What this module has taken from one object."""

    values: dict[str, object]
    held: list[HeldCollection]


type _Objects = weakref.WeakKeyDictionary[State, _Expired]

_expired: Final[weakref.WeakKeyDictionary[Session, dict[Mapper[Any], _Objects]]] = (
    weakref.WeakKeyDictionary()
)
"""The objects of each session by their base mapper, so that an UPDATE looks at no object of another class."""

_watched_mappers: Final[weakref.WeakSet[Mapper[Any]]] = weakref.WeakSet()


def expire_attributes(
    session: Session, state: State, expiring: list[str], names: AttributeNames, *, is_flushed: bool
) -> None:
    """Expire the loaded and unchanged attributes `expiring` of one object, and no attribute of any other.

    `is_flushed` says that the session has no changes. Otherwise SQLAlchemy must remember to which collection an object has moved.
    """
    objects = _get_objects(session, state.mapper.base_mapper)
    _watch_mapper(state.mapper)
    values, held = objects.pop(state, _Expired({}, []))
    values |= copy_values(state, expiring)
    instance, loaded = state.obj(), state.dict
    held += expire_and_list_held(session, state, expiring)
    if is_flushed and all(map(loaded.keys().isdisjoint, (names.reloadable, names.irreplaceable))):
        # Only an expiry without names makes `Session.get` look whether the row still exists. No relationship is left along which
        # it could cascade. The primary key stays readable, so that the application can name the row in a locking read.
        key = {name: loaded[name] for name in names.key if name in loaded}
        session.expire(instance)
        loaded.update(key)
    objects[state] = _Expired(values, held)


def undo_expiry(session: Session, state: State, names: Iterable[str]) -> None:
    """Give an object its earlier values of `names`, except those that it has loaded again or that are outdated."""
    if (instance := state.obj()) is not None and (expired := _find_expired(session, state)):
        values = {name: expired.values.pop(name) for name in names if name in expired.values}
        restore_values(instance, values)
        note_load(state)
        if not (expired.values or expired.held):
            _find_expired(session, state, remove=True)


def expire_relationship(session: Session, state: State, name: str) -> None:
    """Expire one relationship, which the caller is about to load again."""
    if held := expire_and_list_held(session, state, [name]):
        _watch_mapper(state.mapper)
        objects = _get_objects(session, state.mapper.base_mapper)
        objects.setdefault(state, _Expired({}, [])).held.extend(held)


def forget_values(statement: ORMExecuteState) -> None:
    """Forget the earlier values of the objects whose rows `statement` is about to update."""
    if statement.is_update and (by_mapper := _expired.get(statement.session)):
        for base in by_mapper.keys() & {each.base_mapper for each in statement.all_mappers}:
            holding = [(state, each.held) for state, each in by_mapper[base].items() if each.held]
            by_mapper[base] = weakref.WeakKeyDictionary(
                {state: _Expired({}, held) for state, held in holding}
            )


def has_expired_objects(session: Session) -> bool:
    """Return whether this module has expired an attribute in `session` that would otherwise be loaded."""
    return any(_expired.get(session, {}).values())


def _get_objects(session: Session, base: Mapper[Any]) -> _Objects:
    if (by_mapper := _expired.get(session)) is None:
        by_mapper = _expired[session] = {}
        ensure_listener(session, "persistent_to_detached", _restore_object, wider=Session)
        ensure_listener(session, "deleted_to_detached", _restore_object, wider=Session)
        # A session that is never closed detaches its objects without an event.
        weakref.finalize(session, _restore_objects, by_mapper).atexit = False
    if (objects := by_mapper.get(base)) is None:
        objects = by_mapper[base] = weakref.WeakKeyDictionary()
    return objects


def _find_expired(session: Session, state: State, *, remove: bool = False) -> _Expired | None:
    if not (objects := _expired.get(session, {}).get(state.mapper.base_mapper)):
        return None
    return objects.pop(state, None) if remove else objects.get(state)


def _watch_mapper(mapper: Mapper[Any]) -> None:
    if mapper not in _watched_mappers:
        with mutex.get():
            if mapper not in _watched_mappers:
                event.listen(mapper, "expire", _note_expiry, raw=True)
                _watched_mappers.add(mapper)


def _note_expiry(state: State, names: Iterable[str] | None) -> None:
    if (session := state.session) is None or session not in _expired:
        return
    if (expired := _find_expired(session, state, remove=names is None)) and names is not None:
        _forget_names(expired, names)


def _forget_names(expired: _Expired, names: Iterable[str]) -> None:
    for name in names:
        expired.values.pop(name, None)


def prepare_flush(session: Session) -> None:
    """Undo what an expiry would change in a flush, and load the objects whose rows are about to go."""
    if not has_expired_objects(session):
        return
    for instance in session.dirty:
        if expired := _find_expired(session, attributes.instance_state(instance)):
            _restore_version(instance, expired)
            for each in expired.held:
                each.pass_changes_on(session, instance)
    for instance in session.deleted:
        if expired := _find_expired(session, attributes.instance_state(instance)):
            # The application has not asked for this read, so a missing row or an old snapshot must not fail its flush.
            with contextlib.suppress(exc.ObjectDeletedError, Unsuitable):
                for name in list(expired.values):
                    getattr(instance, name)


def _restore_version(instance: object, expired: _Expired) -> None:
    """Give back the version of an object that was changed without being read again. The flush must check that one."""
    mapper = attributes.instance_state(instance).mapper
    if mapper.version_id_col is not None:
        name = mapper.get_property_by_column(mapper.version_id_col).key
        if name in expired.values:
            restore_values(instance, {name: expired.values[name]})


def note_flush(session: Session, _: object) -> None:
    """Count assigned values as loaded. Forget the collections of changed objects, which a backref changes without loading them."""
    for state in map(attributes.instance_state, session.dirty):
        note_load(state, is_flushed=True)
        if expired := _find_expired(session, state):
            _forget_names(expired, [it.key for it in state.mapper.relationships if it.uselist])


def _restore_object(session: Session, instance: object) -> None:
    if instance is None:
        return
    if expired := _find_expired(session, attributes.instance_state(instance), remove=True):
        restore_values(instance, expired.values)


def _restore_objects(by_mapper: dict[Mapper[Any], _Objects]) -> None:
    for objects in by_mapper.values():
        for state, expired in list(objects.items()):
            if (instance := state.obj()) is not None:
                restore_values(instance, expired.values)
