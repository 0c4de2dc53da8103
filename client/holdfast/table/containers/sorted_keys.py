"""A sorted set of keys in short lists, so that a change moves little memory however many keys there are."""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Iterator
from typing import Any, Final

CHUNK_KEYS_MAX: Final = 1_000
"""The length at which a list is split. An insertion into such a list takes well under a microsecond."""


class SortedKeys[Key: str | tuple[Any, ...]]:
    """A set of keys that can be read in order from any key on."""

    __slots__ = ("_bounds", "_chunks")

    def __init__(self) -> None:
        self._chunks: list[list[Key]] = [[]]
        # For each chunk but the last, the highest key that belongs in it.
        self._bounds: list[Key] = []

    def add(self, key: Key) -> None:
        """Add a key that is not in the set."""
        number = bisect_left(self._bounds, key)
        chunk = self._chunks[number]
        chunk.insert(bisect_left(chunk, key), key)
        if len(chunk) > CHUNK_KEYS_MAX:
            half = len(chunk) // 2
            self._chunks[number : number + 1] = chunk[:half], chunk[half:]
            self._bounds.insert(number, chunk[half - 1])

    def discard(self, key: Key) -> None:
        """Remove a key if it is in the set."""
        number = bisect_left(self._bounds, key)
        chunk = self._chunks[number]
        if (position := bisect_left(chunk, key)) < len(chunk) and chunk[position] == key:
            del chunk[position]
            if not chunk and number < len(self._bounds):
                del self._chunks[number], self._bounds[number]

    def first(self) -> Key | None:
        """Return the lowest key, or None if the set is empty."""
        chunk = self._chunks[0]  # only the last chunk can be empty
        return chunk[0] if chunk else None

    def iterate_from(self, first: Key) -> Iterator[Key]:
        """Yield the keys from `first` on, in order. The set must not change meanwhile."""
        for number in range(bisect_left(self._bounds, first), len(self._chunks)):
            chunk = self._chunks[number]
            yield from chunk[bisect_left(chunk, first) :]

    def iterate_below(self, bound: Key) -> Iterator[Key]:
        """Yield the keys below `bound`, highest first. The set must not change meanwhile."""
        for number in range(bisect_left(self._bounds, bound), -1, -1):
            chunk = self._chunks[number]
            yield from reversed(chunk[: bisect_left(chunk, bound)])
