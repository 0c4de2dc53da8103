"""The generations of keys that an operator has reopened under a new provider idempotency key.

A generation is the token that was resolved. Every later attempt at the key gets it with its grant. It is dropped once the key is
found free `RETAIN_MS` later, when providers have long forgotten both idempotency keys.
"""

from __future__ import annotations

from typing import Final

from holdfast import wire
from holdfast.table.outcomes import Refused
from holdfast.table.rules.refusals import limit_reached
from holdfast.table.state import State

RETAIN_MS: Final = wire.RETAIN_MS_MAX
EXPIRIES_PER_ENTRY: Final = 16


def find_generation(state: State, key: str) -> int | None:
    """Return the generation of a key, or None if it has its first idempotency key."""
    found = state.generations.get(key)
    return None if found is None else found[0]


def check_room_for_generation(state: State, key: str) -> Refused | None:
    """Refuse to give one more key a new provider idempotency key if `in_doubt_max` keys already have one."""
    count_max = state.limits.in_doubt_max
    if key in state.generations or len(state.generations) < count_max:
        return None
    return limit_reached("in_doubt_max", count_max, "keys with a new idempotency key")


def keep_generation(state: State, key: str, generation: int | None) -> None:
    """Keep the generation of a key, if it has one, for another `RETAIN_MS`."""
    if generation is not None:
        state.generations[key] = (generation, state.cluster_time_ms + RETAIN_MS)
        state.generations.move_to_end(key)


def forget_expired_generations(state: State) -> None:
    """Drop a few expired generations of free keys, and extend those of keys that are held or closed."""
    for _ in range(min(EXPIRIES_PER_ENTRY, len(state.generations))):
        key, (generation, deadline_ms) = next(iter(state.generations.items()))
        if deadline_ms > state.cluster_time_ms:
            return
        if state.find_occupant(key) is None:
            del state.generations[key]
        else:
            keep_generation(state, key, generation)
