"""A mapping for large caches, which keeps the order of a dict, but needs half its memory and is never rebuilt as a whole.

A dict through which items pass rebuilds its table again and again, with room for three to six times its items. Here new keys go
into the last of several dicts. A full dict only loses items, and is dropped when it is empty. A lookup asks each dict in turn.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from itertools import chain, pairwise
from typing import Any, Final, overload

ITEMS_PER_DICT: Final = 87_381
"""The items that fill one of CPython's table sizes exactly. Growing to that size takes about two milliseconds."""

FULL_DICTS_MAX: Final = 8
"""Beyond this many full dicts, new dicts are larger, so that lookups stay fast under a raised limit."""


class ChainedDict[K, V](Mapping[K, V]):
    """A mapping in insertion order. Remove its items either with `pop` or with `pop_oldest`, never with both."""

    __slots__ = ("_dicts", "_oldest_keys", "_size_max", "count")

    def __init__(self) -> None:
        self.count = 0
        self._dicts: list[dict[K, V]] = [{}]
        self._oldest_keys: list[K] = []  # the next keys of `pop_oldest`, in reverse
        self._size_max = ITEMS_PER_DICT

    def __len__(self) -> int:
        return self.count

    def __iter__(self) -> Iterator[K]:
        return chain.from_iterable(self._dicts)

    def __contains__(self, key: Any) -> bool:
        return self.get(key) is not None

    def __getitem__(self, key: K) -> V:
        if (value := self.get(key)) is None:
            raise KeyError(key)
        return value

    @overload
    def get(self, key: K, /) -> V | None: ...
    @overload
    def get[Default](self, key: K, /, default: V | Default) -> V | Default: ...
    def get(self, key: K, /, default: Any = None) -> Any:
        """Return the value of a key, or `default`."""
        for each in self._dicts:
            if key in each:
                return each[key]
        return default

    def iterate_items(self) -> Iterator[tuple[K, V]]:
        """Iterate over the keys and values in order. Unlike `items`, this looks up no key."""
        return chain.from_iterable(each.items() for each in self._dicts)

    def put(self, key: K, value: V) -> V | None:
        """Store a value other than None, and return the value that it replaces. An existing key keeps its place."""
        for each in self._dicts:
            if key in each:
                replaced, each[key] = each[key], value
                return replaced
        self.append(key, value)
        return None

    def append(self, key: K, value: V) -> None:
        """Store a value other than None under a key that is known to be absent."""
        if len(self._dicts[-1]) >= self._size_max:
            self._begin_dict()
        self._dicts[-1][key] = value
        self.count += 1

    def pop(self, key: K) -> V | None:
        """Remove a key and return its value, or None if it is absent."""
        for each in self._dicts:
            if key in each:
                value = each.pop(key)
                self.count -= 1
                if not each and len(self._dicts) > 1:
                    self._dicts.remove(each)
                return value
        return None

    def pop_oldest(self) -> tuple[K, Any]:
        """Remove and return the oldest key and its value. The mapping must not be empty."""
        if not self._oldest_keys:  # a dict needs linear time to find its first key after removals
            self._oldest_keys = list(reversed(self._dicts[0]))
        key = self._oldest_keys.pop()
        return key, self.pop(key)

    def _begin_dict(self) -> None:
        """Append an empty dict, and merge two neighbours in which only a few long-lived keys are left."""
        self._size_max = max(ITEMS_PER_DICT, self.count // FULL_DICTS_MAX)
        for number, (older, newer) in enumerate(pairwise(self._dicts)):
            if 2 * (len(older) + len(newer)) <= self._size_max:
                self._dicts[number : number + 2] = [{**older, **newer}]
                break
        self._dicts.append({})
