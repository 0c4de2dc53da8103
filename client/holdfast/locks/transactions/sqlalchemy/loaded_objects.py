"""Lists the objects of a blocking session that may have loaded an attribute since the previous grant.

A batch takes a key for each of its objects. If every grant looked at all of them, it would take quadratic time. So in a large
session only the first grant does. Afterwards SQLAlchemy's events report the objects that load again, and new objects are found at
the end of the identity map. A query decides at its start which events it sends, and a streamed one may be older than the first
grant. So the listener for `refresh` is added in advance, and none is needed for `load`, which would slow down every query.

No event reports `set_committed_value`, or a `merge(load=False)` onto an object that the session has. In a large session, a value
that the application gives to an expired object in these ways therefore stays, like one that it has assigned.

A session counts as large if it has more than 200 objects.
"""

from __future__ import annotations

import functools
import itertools
import weakref
from typing import TYPE_CHECKING, Any, Final

from sqlalchemy import event
from sqlalchemy.orm import Mapper, Session, attributes

from holdfast.locks.transactions.sqlalchemy.listeners import ensure_listener

if TYPE_CHECKING:
    from collections.abc import Iterable

    from holdfast.locks.transactions.sqlalchemy.object_states import State

SCANNED_OBJECTS_MAX: Final = 200
"""To look at so many expired objects costs about as much as one query."""


class _LargeSession:
    """What the grants know of one session's objects."""

    def __init__(self) -> None:
        self.expired: weakref.WeakSet[State] = weakref.WeakSet()
        """The objects that had nothing left to reload after a grant, and have loaded nothing since."""
        self.loaded: weakref.WeakSet[State] = weakref.WeakSet()
        self.flushed: weakref.WeakSet[State] = weakref.WeakSet()
        """The objects whose changes have been written. Under a lock in an `after_flush` listener, they still count as changed."""

    def list_new(self, session: Session) -> list[State]:
        """Return the objects that the session has got since the previous grant."""
        identities = session.identity_map
        keys: Any = identities.keys()  # those of a dictionary, in the order of their arrival
        instances = map(identities.get, reversed(keys))
        states = (attributes.instance_state(each) for each in instances if each is not None)
        try:
            return list(itertools.takewhile(lambda each: each not in self.expired, states))
        except RuntimeError:  # the garbage collector has removed an object meanwhile
            return identities.all_states()


_large: Final[weakref.WeakKeyDictionary[Session, _LargeSession]] = weakref.WeakKeyDictionary()


@functools.cache
def start_watching() -> None:
    """Listen to the objects of all classes."""
    event.listen(Mapper, "refresh", note_load, raw=True)


def list_candidates(session: Session) -> list[object]:
    """Return the objects of `session` that may have a loaded attribute. They stay listed until `note_expired` is called."""
    if (large := _large.get(session)) is None:
        if len(session.identity_map) <= SCANNED_OBJECTS_MAX:
            return list(session.identity_map.values())
        for name in ("pending_to_persistent", "detached_to_persistent", "deleted_to_persistent"):
            ensure_listener(session, name, _note_object, wider=Session)
        start_watching()
        large = _large[session] = _LargeSession()
    states = {*large.loaded, *large.list_new(session)}
    present = [each for each in states if each.persistent and each.session is session]
    large.loaded = weakref.WeakSet(present)
    return [instance for each in present if (instance := each.obj()) is not None]


def note_expired(session: Session, remaining: Iterable[object]) -> None:
    """Record that of the candidates, only those in `remaining` still have an attribute to reload."""
    if (large := _large.get(session)) is not None:
        large.flushed = weakref.WeakSet(each for each in large.flushed if each.modified)
        kept = {*large.flushed, *map(attributes.instance_state, remaining)}
        large.expired.update(each for each in large.loaded if each not in kept)
        large.loaded = weakref.WeakSet(kept)


def note_load(state: State, *_: object, is_flushed: bool = False) -> None:
    """Record that an object has loaded an attribute, or has flushed one. Other modules report lazy loads and flushes."""
    if _large and (session := state.session) is not None and (large := _large.get(session)):
        large.expired.discard(state)
        large.loaded.add(state)
        if is_flushed:
            large.flushed.add(state)


def _note_object(_: Session, instance: object) -> None:
    note_load(attributes.instance_state(instance))
