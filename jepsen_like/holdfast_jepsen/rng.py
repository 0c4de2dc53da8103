"""A seeded random number generator with independent named streams and the same output on every Python version.

The simulator uses no other source of randomness. The algorithm is SplitMix64 (Steele, Lea and Flood, 2014).
"""

from __future__ import annotations

import hashlib
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from collections.abc import Sequence

_MASK = (1 << 64) - 1


class Rng:
    """A deterministic stream of random numbers, identified by a seed and a name. Drawing from one stream never affects another."""

    __slots__ = ("_state",)

    def __init__(self, seed: int, stream: str = "") -> None:
        digest = hashlib.blake2b(f"{seed}/{stream}".encode(), digest_size=8).digest()
        self._state = int.from_bytes(digest, "little")

    def bits(self) -> int:
        """Return a random 64-bit unsigned integer."""
        self._state = z = (self._state + 0x9E3779B97F4A7C15) & _MASK
        z = ((z ^ (z >> 30)) * 0xBF58476D1CE4E5B9) & _MASK
        z = ((z ^ (z >> 27)) * 0x94D049BB133111EB) & _MASK
        return z ^ (z >> 31)

    def random(self) -> float:
        """Return a random float in [0, 1). The Raft kernel calls this method as it would `random.Random.random`."""
        return (self.bits() >> 11) / 9007199254740992.0

    def uniform(self, low: float, high: float) -> float:
        """Return a random float in [low, high)."""
        return low + (high - low) * self.random()

    def below(self, count: int) -> int:
        """Return a random integer in [0, count)."""
        return self.bits() % count

    def between(self, low: int, high: int) -> int:
        """Return a random integer in [low, high], including both ends."""
        return low + self.bits() % (high - low + 1)

    def chance(self, probability: float) -> bool:
        """Return True with the given probability."""
        return (self.bits() >> 11) / 9007199254740992.0 < probability

    def choice[T](self, items: Sequence[T]) -> T:
        """Return a random element of `items`."""
        return items[self.bits() % len(items)]

    def sample[T](self, items: Sequence[T], count: int) -> list[T]:
        """Return up to `count` elements of `items`, drawn without replacement, in random order."""
        rest = list(items)
        return [rest.pop(self.bits() % len(rest)) for _ in range(min(count, len(rest)))]
