"""Idempotency key versions (generations), which let an operator retry a key's work under a new provider idempotency key.

The version is the token of the attempt that the operator resolved. Every later attempt on the key receives the version in its
grant. The version is deleted if the key is free `RETAIN_MS` later, when providers have long forgotten both idempotency keys.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from holdfast import wire
from holdfast.table.outcomes import Refused
from holdfast.table.rules.refusals import limit_reached

if TYPE_CHECKING:
    from holdfast.table.state import State

RETAIN_MS: Final = wire.RETAIN_MS_MAX
EXPIRIES_PER_ENTRY: Final = 16


def find_generation(state: State, key: str) -> int | None:
    """Return the idempotency key version of `key`, or None if `key` still uses its original provider idempotency key."""
    found = state.generations.get(key)
    return None if found is None else found[0]


def check_room_for_generation(state: State, key: str) -> Refused | None:
    """Refuse to give one more key a new provider idempotency key if `in_doubt_max` keys already have one."""
    count_max = state.limits.in_doubt_max
    if key in state.generations or len(state.generations) < count_max:
        return None
    return limit_reached("in_doubt_max", count_max, "keys with a new idempotency key")


def keep_generation(state: State, key: str, generation: int | None) -> None:
    """Store `generation` as the idempotency key version of `key` for the next `RETAIN_MS`. Do nothing if it is None."""
    if generation is not None:
        state.generations[key] = (generation, state.cluster_time_ms + RETAIN_MS)
        state.generations.move_to_end(key)


def forget_expired_generations(state: State) -> None:
    """Delete a batch of expired idempotency key versions. If a version's lock key is not free, renew the version instead."""
    for _ in range(min(EXPIRIES_PER_ENTRY, len(state.generations))):
        key, (generation, deadline_ms) = next(iter(state.generations.items()))
        if deadline_ms > state.cluster_time_ms:
            return
        if state.find_occupant(key) is None:
            del state.generations[key]
        else:
            keep_generation(state, key, generation)
