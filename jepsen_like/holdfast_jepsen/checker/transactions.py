"""Check that a history of Redis transactions on several keys is linearizable.

The search looks for an order of the transactions, within their times, in which each one saw what it reports. A transaction
without an outcome may take effect at any time after its call, or never.
"""

from __future__ import annotations

import math
from dataclasses import dataclass
from typing import TYPE_CHECKING, Literal

if TYPE_CHECKING:
    from collections.abc import Sequence

    from holdfast_jepsen.checker.search import Answer

STEPS_MAX = 2_000_000

Keyspace = frozenset[tuple[str, int, int]]
"""The existing keys, each with its value and its TTL in hours."""


@dataclass(slots=True, eq=False)
class Transaction:
    """One script or MULTI block, and what became of it.

    Attributes:
        number: A unique positive number: the value, and the TTL in hours, that its writes set.
        reads: The value or TTL of some keys. 0 stands for a free key.
        writes: What it does to some keys.
        unless_held: A key that must be free for the writes to happen.
        seen: The results of `reads`, or None if the outcome is unknown.
    """

    number: int
    reads: tuple[tuple[str, Literal["value", "ttl"]], ...]
    writes: tuple[tuple[str, Literal["set", "expire", "del"]], ...]
    unless_held: str | None = None
    called: float = 0
    returned: float = math.inf
    seen: tuple[int, ...] | None = None

    def apply(self, keyspace: Keyspace) -> Keyspace | None:
        """Return the keyspace after this transaction, or None if it would have seen something else."""
        keys = {key: (value, ttl) for key, value, ttl in keyspace}
        seen = tuple(keys.get(key, (0, 0))[what == "ttl"] for key, what in self.reads)
        if self.seen not in (None, seen):
            return None
        for key, action in () if self.unless_held in keys else self.writes:
            if action == "del":
                keys.pop(key, None)
            elif action == "set" or key in keys:
                keys[key] = (self.number if action == "set" else keys[key][0], self.number)
        return frozenset((key, *pair) for key, pair in keys.items())


def check(history: Sequence[Transaction], steps_max: int = STEPS_MAX) -> tuple[Answer, str]:
    """Return the verdict, and a description of the transaction at which the longest order was stuck."""
    known = sorted((each for each in history if each.seen is not None), key=lambda t: t.returned)
    observed = {number for each in known for number in each.seen or ()}
    # Without a delete, a write that nobody saw enables nothing, so it may as well never have happened.
    unknown = [
        each
        for each in history
        if each.seen is None
        and (each.number in observed or any(action == "del" for _, action in each.writes))
    ]
    # What may come before each transaction's return: the later ones that overlap it, and those without an outcome.
    rivals = [
        [other for other in (*known[place:], *unknown) if other.called <= each.returned]
        for place, each in enumerate(known)
    ]
    # A node of the search: the first transaction that is not placed, those placed ahead of it, and the keyspace.
    stack: list[tuple[int, frozenset[Transaction], Keyspace]] = [(0, frozenset(), frozenset())]
    visited: dict[tuple[int, Keyspace, frozenset[Transaction]], list[frozenset[Transaction]]] = {}
    optional, furthest = frozenset(unknown), 0
    for _ in range(steps_max):
        if not stack:
            return "illegal", f"no order of the Redis transactions explains {known[furthest]}"
        place, ahead, keyspace = stack.pop()
        while place < len(known) and known[place] in ahead:
            ahead, place = ahead - {known[place]}, place + 1
        if place == len(known):
            return "ok", ""
        # Having reached the same point with fewer of the optional transactions is at least as good.
        used, earlier = (
            ahead & optional,
            visited.setdefault((place, keyspace, ahead - optional), []),
        )
        if any(each <= used for each in earlier):
            continue
        earlier.append(used)
        furthest = max(furthest, place)
        for each in reversed(rivals[place]):
            after = None if each in ahead else each.apply(keyspace)
            if after is not None and (each not in optional or after != keyspace):
                stack.append((place, ahead | {each}, after))
    return "unknown", "the search for an order of the Redis transactions was given up"
