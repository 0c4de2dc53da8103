"""Reads of a key that show it as it will be once its overdue records are cleaned up.

An operation cleans up the keys that it touches (`cleanup.py`), but a read must not change the table. It uses these functions
instead, so that it never sees the hold of an ended session or an expired Redis key, and never misses the doubt that a hold leaves.
"""

from __future__ import annotations

import sys
from collections.abc import Collection, Iterator
from dataclasses import dataclass
from itertools import islice

from holdfast.table import shared_ends
from holdfast.table.endings import list_closures_after_hold, predict_hold_end
from holdfast.table.entities import Closure, Hold, Occupant, RedisKey, SharedHoldGroup
from holdfast.table.formats.levels import ORDERED_CLEANUP_LEVEL
from holdfast.table.outcomes import Previous, StoredCheckpoint
from holdfast.table.state import State


def list_ended_holds(state: State, key: str, enough_keys: int = sys.maxsize) -> list[Hold]:
    """Return the holds of a key whose sessions have ended, in the order in which to remove them.

    The list may be incomplete if its holds have `enough_keys` keys together.
    """
    occupant = state.occupants.get(key) if state.is_behind else None
    if type(occupant) is Hold:
        return [] if state.find_open_session(occupant.session) else [occupant]
    if type(occupant) is not SharedHoldGroup:
        return []
    if state.level < ORDERED_CLEANUP_LEVEL:
        return _list_in_token_order(state, key, occupant, enough_keys)
    latest_first = []
    key_count = 0
    for hold in _iterate_ended_readers(state, key, occupant):
        latest_first.append(hold)
        key_count += len(hold.keys)
        if key_count >= enough_keys:
            break
    return latest_first[::-1]


def _list_in_token_order(
    state: State, key: str, group: SharedHoldGroup, count_max: int
) -> list[Hold]:
    """Return the first ended holds of a shared key, as format level 11 requires. If there are any, this visits healthy ones too."""
    if not any(_iterate_ended_readers(state, key, group)):
        return []
    ended = (each for each in group.holds.values() if state.find_session_end(each.session))
    return list(islice(ended, count_max))


def _iterate_ended_readers(state: State, key: str, group: SharedHoldGroup) -> Iterator[Hold]:
    return state.readers.iterate_latest_first(key, group, state.cluster_time_ms)


@dataclass(frozen=True, slots=True)
class _OpenHolds(Collection[Hold]):
    """A view of the shared holds of a key whose sessions are open. It visits only those that the caller takes, and ended ones."""

    state: State
    key: str
    group: SharedHoldGroup

    def __iter__(self) -> Iterator[Hold]:
        return (hold for hold in self.group.holds.values() if hold in self)

    def __len__(self) -> int:
        ended = _iterate_ended_readers(self.state, self.key, self.group)
        return len(self.group.holds) - sum(1 for _ in ended)

    def __contains__(self, hold: object) -> bool:
        if type(hold) is not Hold or hold.token not in self.group.holds:
            return False
        return self.state.find_open_session(hold.session) is not None


def read_open_holds(state: State, key: str, group: SharedHoldGroup) -> Collection[Hold]:
    """Return the shared holds of a key that belong to open sessions, in token order. The table must not change during their use."""
    if state.is_behind and any(_iterate_ended_readers(state, key, group)):
        return _OpenHolds(state, key, group)
    return group.holds.values()


def read_last_deadline_ms(state: State, key: str, group: SharedHoldGroup) -> int:
    """Return the cluster time at which the last of the shared holds of a key ends, unless its session is renewed."""
    last = next(state.readers.iterate_latest_first(key, group, sys.maxsize))
    return state.sessions[last.session].deadline_ms or 0


def read_occupant(state: State, key: str) -> Occupant | None:
    """Return the record that makes a key unavailable, or None. Read the holds of a group with `read_open_holds`."""
    occupant = state.find_occupant(key)
    if not state.is_behind or occupant is None:
        return occupant
    if type(occupant) is RedisKey or type(occupant) is Closure:
        return None if state.is_overdue(occupant) else occupant
    if type(occupant) is SharedHoldGroup:
        return occupant if _has_open_hold(state, key, occupant) else None
    ended = state.find_session_end(occupant.session)
    if ended is None:
        return occupant
    closures = list_closures_after_hold(state, occupant, ended)
    return next((each for each in closures if each.key == key), None)


def _has_open_hold(state: State, key: str, group: SharedHoldGroup) -> bool:
    newest = next(reversed(group.holds.values()))
    if state.find_open_session(newest.session) is not None:
        return True
    return read_last_deadline_ms(state, key, group) > state.cluster_time_ms


def read_last_hold(state: State, key: str) -> Previous | None:
    """Return how the last hold of a key ended, or None if that is not retained."""
    occupant = state.occupants.get(key)
    if type(occupant) is RedisKey and state.is_overdue(occupant):
        return Previous(occupant.token, "expired")
    if type(occupant) is SharedHoldGroup and shared_ends.must_order_ends(state):
        hold = shared_ends.find_unrecorded_end(state, key)
    else:
        hold = next(reversed(list_ended_holds(state, key)), None)
    predicted = None if hold is None else predict_hold_end(state, hold, key)
    return predicted or state.history.last_hold(key)


def read_checkpoint(state: State, key: str) -> StoredCheckpoint | None:
    """Return the checkpoint of a key, or None. Closing a session drops the checkpoints of its plain exclusive locks."""
    hold = state.occupants.get(key)
    if type(hold) is not Hold or hold.terms.attempt is not None:
        return state.checkpoints.get(key)
    is_closed = state.find_session_end(hold.session) == "released"
    return None if is_closed else state.checkpoints.get(key)
