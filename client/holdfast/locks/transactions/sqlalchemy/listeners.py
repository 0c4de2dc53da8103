"""Adds listeners to SQLAlchemy's events while the application may be running queries.

SQLAlchemy calls the listeners of an event by iterating over a list that must not change meanwhile:

    time 0  a request's `after_begin` listener waits for the database
    time 1  another thread, or that listener itself, declares a `once` function, which adds to the same list
    time 2  the listener returns, and the request fails with "deque mutated during iteration"

No caller can be waiting inside an empty list. Each event has one list for the class and one for each object, so a listener goes to
a list that is still empty. SQLAlchemy offers no safe way to add to any other, which therefore is only the last resort.
Before 2.0.38, it refuses the listeners of an engine from `execution_options()` with `InvalidRequestError`.

If the application listens on a class or a `sessionmaker`, Holdfast listens on each session or engine, and the other way round. In
two cases no empty list is left, and a running listener can fail:

* The application listens to both `after_begin` and `after_transaction_create` on session classes or a `sessionmaker`. A listener
  for the latter can fail when watching begins.
* It listens to the same event on a class and on one of its objects. A listener can fail when watching begins, or at the first use
  of that session, engine or pool after it.

If the application listens to `after_begin` or `after_transaction_create` on a class, Holdfast at first asks the garbage collector
for the sessions that already exist. It misses those from before a `gc.freeze()`, whose next transaction can then count as older
than the listeners.
"""

from __future__ import annotations

import functools
import gc
import inspect
import threading
import weakref
from collections.abc import Callable, Mapping
from typing import Any, Final

from sqlalchemy import Connection, event

from holdfast.runtime.forks import ProcessLocal

type Listener = Callable[..., object]

_CLASSES_PER_SEARCH: Final = 32
"""A search for objects stops all threads, for longer with each class. Every `sessionmaker` has a class of its own."""

mutex: Final = ProcessLocal(threading.RLock)
"""Held while a list is chosen and changed. Otherwise two threads could both find it empty."""

_relayed: Final[
    weakref.WeakKeyDictionary[object, list[tuple[str, weakref.WeakMethod[Listener]]]]
] = weakref.WeakKeyDictionary()
"""The events and methods of `listen_to_object` that are called through the list of a wider target."""


def has_listeners(target: Any, name: str) -> bool:
    """Return whether listening to the event `name` of a class or an object would change a list that is not empty."""
    if isinstance(target, type):
        # Each subclass has a list of its own.
        return any(_count_class_listeners(each, name) for each in _list_with_subclasses(target))
    if not (listeners := getattr(target.dispatch, name)):
        return False
    shared = _count_class_listeners(type(target), name)
    if isinstance(target, Connection):
        shared += len(getattr(target.engine.dispatch, name))
    return len(listeners) > shared


def _list_with_subclasses(owner: type) -> list[type]:
    classes = [owner]
    subclasses: list[type] = owner.__subclasses__()
    for subclass in subclasses:
        classes += _list_with_subclasses(subclass)
    return classes


def _count_class_listeners(owner: type, name: str) -> int:
    """Count the listeners that all instances of `owner` share. Only an instance shows them, so a blank one is asked."""
    if inspect.isabstract(owner) or hasattr(owner, "__del__"):  # it can have no blank instance
        return 0
    blank: Any = object.__new__(owner)
    return len(getattr(blank.dispatch, name))


def listen_at_one_of(listener: Listener, *places: tuple[Any, str]) -> None:
    """Add `listener` at the first of `places` whose list is empty, or else at the first. A place is a target and an event."""
    with mutex.get():
        target, name = next((each for each in places if not has_listeners(*each)), places[0])
        event.listen(target, name, listener)


def ensure_listener(target: Any, name: str, listener: Listener, *, wider: Any) -> None:
    """Make the object `target` call `listener`, through its own list or that of `wider`, unless it already does."""
    if listener not in getattr(target.dispatch, name):
        with mutex.get():
            if listener not in getattr(target.dispatch, name):
                listen_at_one_of(listener, (target, name), (wider, name))


def listen_to_object(target: Any, methods: Mapping[str, Listener], *, wider: Any) -> None:
    """Call the methods of one owner for the events of a session or a connection, and keep that owner alive as long as `target`.

    `wider` is the class or the engine whose listeners also get the events of `target`.
    """
    occupied = [name for name in methods if has_listeners(target, name)]
    if len(occupied) == len(methods):
        del occupied[0]  # only a method in a list of `target` keeps the owner alive
    for name, method in methods.items():
        if name in occupied:
            _relayed.setdefault(target, []).append((name, weakref.WeakMethod(method)))
            ensure_listener(target, name, _get_relay(name), wider=wider)
        else:
            event.listen(target, name, method)


@functools.cache
def _get_relay(event_name: str) -> Listener:
    """Return the listener that passes an event on to the methods in `_relayed`. They must tolerate a second call."""

    def relay(target: object, *details: object) -> None:
        for name, reference in tuple(_relayed.get(target, ())):
            if name == event_name and (method := reference()) is not None:
                method(target, *details)

    return relay


class SharedListeners:
    """Listeners for all objects of a class. One whose list at the class is not empty is postponed, and added to each object."""

    def __init__(self, owner: type) -> None:
        self._owner = owner
        self.postponed: Mapping[str, Listener] = {}
        """The listeners that only the objects given to `extend_to` have, by event. Usually there are none."""

    def add(self, name: str, listener: Listener) -> None:
        """Add `listener` to the class, or postpone it."""
        with mutex.get():
            if has_listeners(self._owner, name):
                # A copy, because other threads iterate over the dictionary.
                self.postponed = {**self.postponed, name: listener}
            else:
                event.listen(self._owner, name, listener)

    def extend_to(self, target: Any) -> None:
        """Add the postponed listeners to one object, unless it has them."""
        for name, listener in self.postponed.items():
            ensure_listener(target, name, listener, wider=self._owner)

    def extend_to_existing(self) -> None:
        """Add the postponed listeners to the objects that `list_instances` finds."""
        if self.postponed:
            existing: list[object] = list_instances(self._owner)
            for each in existing:
                self.extend_to(each)


def list_instances[T](owner: type[T]) -> list[T]:
    """Return the objects of a class that exist now, except those that `gc.freeze` has hidden.

    SQLAlchemy has no public list of them, so this asks the garbage collector, which visits every object of the process.
    """
    classes = _list_with_subclasses(owner)
    found = []
    for start in range(0, len(classes), _CLASSES_PER_SEARCH):
        # Not `get_objects`, whose list would break a tuple that another thread is still building.
        referrers = gc.get_referrers(*classes[start : start + _CLASSES_PER_SEARCH])
        # `isinstance` would evaluate a lazy proxy.
        found += [each for each in referrers if issubclass(type(each), owner)]
    return found
