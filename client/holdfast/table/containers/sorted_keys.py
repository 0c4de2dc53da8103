"""A sorted set of keys in short lists, so that a change moves little memory however many keys there are."""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Iterator
from typing import Final

CHUNK_KEYS_MAX: Final = 1_000
"""The length at which a list is split. An insertion into such a list takes well under a microsecond."""


class SortedKeys:
    """A set of keys that can be read in order from any key on."""

    __slots__ = ("_bounds", "_chunks")

    def __init__(self) -> None:
        self._chunks: list[list[str]] = [[]]
        self._bounds: list[
            str
        ] = []  # for each chunk but the last, the highest key that belongs in it

    def add(self, key: str) -> None:
        """Add a key that is not in the set."""
        number = bisect_left(self._bounds, key)
        chunk = self._chunks[number]
        chunk.insert(bisect_left(chunk, key), key)
        if len(chunk) > CHUNK_KEYS_MAX:
            half = len(chunk) // 2
            self._chunks[number : number + 1] = chunk[:half], chunk[half:]
            self._bounds.insert(number, chunk[half - 1])

    def discard(self, key: str) -> None:
        """Remove a key if it is in the set."""
        number = bisect_left(self._bounds, key)
        chunk = self._chunks[number]
        if (position := bisect_left(chunk, key)) < len(chunk) and chunk[position] == key:
            del chunk[position]
            if not chunk and number < len(self._bounds):
                del self._chunks[number], self._bounds[number]

    def iterate_from(self, first: str) -> Iterator[str]:
        """Yield the keys from `first` on, in order. The set must not change meanwhile."""
        for number in range(bisect_left(self._bounds, first), len(self._chunks)):
            chunk = self._chunks[number]
            yield from chunk[bisect_left(chunk, first) :]
