"""The last ended hold of each key, stored without an object of its own for a plain release.

Invariant: the chunks list every key exactly once, sorted by token and then by key, which is the order of eviction.
"""

from __future__ import annotations

from bisect import bisect_left, bisect_right
from collections.abc import Iterator, Mapping
from typing import Final

from holdfast.table.containers.chained_dict import ChainedDict
from holdfast.table.outcomes import Previous

TOKENS_PER_CHUNK: Final = 256
"""The range of tokens in one chunk of the eviction order, small enough that a change moves little memory."""


def expand_hold_end(end: Previous | int) -> Previous:
    """Return the record that a value of `LastHolds.stored` stands for."""
    return Previous(end, "released") if isinstance(end, int) else end


class LastHolds(Mapping[str, Previous]):
    """A mapping in insertion order from keys to their last ended holds. In `stored`, a bare token stands for a plain release."""

    __slots__ = ("_chunk_numbers", "_chunks", "stored")

    def __init__(self) -> None:
        self.stored: ChainedDict[str, Previous | int] = ChainedDict()
        self._chunks: dict[int, tuple[list[int], list[str]]] = {}  # tokens, and the key of each
        self._chunk_numbers: list[int] = []  # sorted

    def __len__(self) -> int:
        return self.stored.count

    def __iter__(self) -> Iterator[str]:
        return iter(self.stored)

    def __getitem__(self, key: str) -> Previous:
        return expand_hold_end(self.stored[key])

    def put(self, key: str, end: Previous) -> None:
        """Store the last hold of a key."""
        token = end.token
        replaced = self.stored.put(key, token if end == Previous(token, "released") else end)
        if (chunk := self._chunks.get(number := token // TOKENS_PER_CHUNK)) is None:
            chunk = self._chunks[number] = ([], [])
            self._chunk_numbers.insert(bisect_left(self._chunk_numbers, number), number)
        tokens, keys = chunk
        if tokens and tokens[-1] >= token:
            at = _find_position(tokens, keys, token, key)
            tokens.insert(at, token)
            keys.insert(at, key)
        else:
            tokens.append(token)
            keys.append(key)
        if replaced is not None:
            self._remove_from_order(key, replaced)

    def discard(self, key: str) -> None:
        """Forget the last hold of a key, if it has one."""
        if (end := self.stored.pop(key)) is not None:
            self._remove_from_order(key, end)

    def evict_oldest(self) -> int:
        """Forget the key whose last hold has the lowest token, and return that token. The mapping must not be empty."""
        tokens, keys = self._chunks[self._chunk_numbers[0]]
        self.stored.pop(keys.pop(0))
        if not keys:
            del self._chunks[self._chunk_numbers.pop(0)]
        return tokens.pop(0)

    def iterate_eviction_order(self) -> Iterator[tuple[int, str]]:
        """Yield each token and key in the order in which they would be evicted."""
        for number in self._chunk_numbers:
            yield from zip(*self._chunks[number], strict=True)

    def _remove_from_order(self, key: str, end: Previous | int) -> None:
        token = end if isinstance(end, int) else end.token
        tokens, keys = self._chunks[number := token // TOKENS_PER_CHUNK]
        at = _find_position(tokens, keys, token, key)
        del tokens[at], keys[at]
        if not keys:
            del self._chunks[number], self._chunk_numbers[bisect_left(self._chunk_numbers, number)]


def _find_position(tokens: list[int], keys: list[str], token: int, key: str) -> int:
    return bisect_left(keys, key, bisect_left(tokens, token), bisect_right(tokens, token))
