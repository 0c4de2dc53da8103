"""The record of one Redis transaction in a history."""

from __future__ import annotations

import math
from dataclasses import dataclass
from typing import Literal

Keyspace = frozenset[tuple[str, int, int]]
"""The existing keys, each with its value and its TTL in hours."""


@dataclass(slots=True, eq=False)
class Transaction:
    """One Redis Lua script or MULTI block in a history, with its reads, its writes and the results that it observed.

    Attributes:
        number: A unique positive id. The transaction writes it as the value and as the TTL in hours, so a read reveals the writer.
        reads: The keys whose value or TTL it reads. A missing key reads as 0.
        writes: The keys that it writes, each with the command.
        unless_held: A key that must not exist for the writes to happen.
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
        """Return the keyspace after this transaction, or None if its recorded reads contradict `keyspace`."""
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
