"""A mapping that replaces a large dict, so that no insertion pauses the node.

A dict rebuilds its whole table whenever insertions have used up its free slots, even if its size is constant. With a million held
locks that takes over 100 ms, on every node at the same log entry. Here only one small dict is rebuilt at a time.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable, Iterator, Mapping, MutableMapping, ValuesView
from itertools import chain
from typing import Any, Final

PLAIN_DICT_ITEMS_MAX: Final = 50_000
"""The size up to which a plain dict is kept: it is faster, and rebuilt in a few milliseconds."""

_EMPTY: Final[Mapping[Any, Any]] = {}


def shard_of_key(key: str) -> int:
    """Return the shard of a lock key. It differs between processes, so the order of such a mapping must decide nothing."""
    return hash(key) & 0xFF


def shard_of_token(token: int) -> int:
    """Return the shard of a token. Tokens that are inserted in ascending order keep that order."""
    return token >> 16


class ShardedDict[K, V](MutableMapping[K, V]):
    """A mapping made of one dict for each value of `shard_of`, which iterates shard by shard."""

    __slots__ = ("_count", "_shard_of", "_shards")

    def __init__(self, shard_of: Callable[[K], int], items: Mapping[K, V]) -> None:
        self._shard_of = shard_of
        shards: defaultdict[int, dict[K, V]] = defaultdict(dict)
        for key, value in items.items():  # `update` would pause the node much longer
            shards[shard_of(key)][key] = value
        self._shards, self._count = dict(shards), len(items)

    def __len__(self) -> int:
        return self._count

    def __iter__(self) -> Iterator[K]:
        return chain.from_iterable(self._shards.values())

    def __contains__(self, key: Any) -> bool:
        return key in self._shards.get(self._shard_of(key), _EMPTY)

    def __getitem__(self, key: K) -> V:
        return self._shards[self._shard_of(key)][key]

    def get(self, key: K, default: Any = None) -> Any:
        """Return the value of a key, or `default`."""
        return self._shards.get(self._shard_of(key), _EMPTY).get(key, default)

    def __setitem__(self, key: K, value: V) -> None:
        shard = self._shards.setdefault(self._shard_of(key), {})
        self._count += key not in shard
        shard[key] = value

    def __delitem__(self, key: K) -> None:
        number = self._shard_of(key)
        shard = self._shards[number]
        del shard[key]
        self._count -= 1
        if not shard:
            del self._shards[number]

    def values(self) -> ValuesView[V]:
        """Return a view of the values, which iterates as fast as that of a dict."""
        return _ShardedValues(self, self._shards)


class _ShardedValues[V](ValuesView[V]):
    def __init__(self, mapping: Mapping[Any, V], shards: Mapping[int, dict[Any, V]]) -> None:
        super().__init__(mapping)
        self._shards = shards

    def __iter__(self) -> Iterator[V]:
        return chain.from_iterable(shard.values() for shard in self._shards.values())
