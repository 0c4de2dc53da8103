"""Reads of a key that show it as it will be once its overdue records are cleaned up.

An operation cleans up the keys that it touches (`cleanup.py`), but a read must not change the table. It uses these functions
instead, so that it never sees the hold of an ended session or an expired Redis key, and never misses the doubt that a hold leaves.
"""

from __future__ import annotations

from collections.abc import Collection
from itertools import islice

from holdfast.table.endings import list_closures_after_hold, predict_hold_end
from holdfast.table.entities import Closure, Hold, Occupant, RedisKey, SharedHoldGroup
from holdfast.table.outcomes import Ended, Previous, StoredCheckpoint
from holdfast.table.state import State


def list_ended_holds(
    state: State, key: str, count_max: int | None = None
) -> list[tuple[Hold, Ended]]:
    """Return up to `count_max` holds of a key whose sessions have ended, in token order, each with how its session ended."""
    occupant = state.occupants.get(key) if state.is_behind else None
    holds: Collection[Hold] = (occupant,) if type(occupant) is Hold else ()
    if type(occupant) is SharedHoldGroup:
        holds = occupant.holds.values()
    found = ((hold, ended) for hold in holds if (ended := state.find_session_end(hold.session)))
    return list(islice(found, count_max))


def read_occupant(state: State, key: str) -> Occupant | None:
    """Return the record that makes a key unavailable, or None."""
    occupant = state.find_occupant(key)
    if not state.is_behind or occupant is None:
        return occupant
    if type(occupant) is RedisKey or type(occupant) is Closure:
        return None if state.is_overdue(occupant) else occupant
    if type(occupant) is SharedHoldGroup:
        holds = {
            n: each for n, each in occupant.holds.items() if state.find_open_session(each.session)
        }
        return SharedHoldGroup(occupant.fence, occupant.limit, holds) if holds else None
    for hold, ended in list_ended_holds(state, key):
        closures = list_closures_after_hold(state, hold, ended)
        return next((each for each in closures if each.key == key), None)
    return occupant


def read_last_hold(state: State, key: str) -> Previous | None:
    """Return how the last hold of a key ended, or None if that is not retained."""
    if type(record := state.occupants.get(key)) is RedisKey and state.is_overdue(record):
        return Previous(record.token, "expired")
    for hold, ended in list_ended_holds(state, key)[-1:]:
        if (end := predict_hold_end(state, hold, key, ended)) is not None:
            return end
    return state.history.last_hold(key)


def read_checkpoint(state: State, key: str) -> StoredCheckpoint | None:
    """Return the checkpoint of a key, or None. Closing a session drops the checkpoints of its plain exclusive locks."""
    for hold, ended in list_ended_holds(state, key, 1):
        if ended == "released" and hold.terms.mode == "exclusive" and hold.terms.attempt is None:
            return None
    return state.checkpoints.get(key)
