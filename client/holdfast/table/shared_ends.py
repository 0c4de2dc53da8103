"""Keeps the `previous` record of a shared key independent of the order in which its holds are cleaned up.

The record describes the hold that has ended last. While the table is behind, holds are not removed in that order:

    time 0   a large session closes, and its permit of a semaphore awaits the cleanup
    time 1   another holder of the semaphore expires, and is cleaned up at once
    time 2   the cleanup reaches the first permit, whose clean end must not hide the crash

So from format level 12 on, `State.recorded_ends` remembers the latest end that each key has recorded, and an earlier end leaves the
record alone. Whoever reads or replaces the record while ended holds may remain calls `record_latest_ends` first.

The end of a session gives a shared key a record that does not depend on the one before, so only the latest of these ends matters.
"""

from __future__ import annotations

from holdfast.table.entities import Hold, HoldEnd, SharedHoldGroup
from holdfast.table.formats.levels import ORDERED_CLEANUP_LEVEL
from holdfast.table.outcomes import Previous
from holdfast.table.state import State


def must_order_ends(state: State) -> bool:
    """Return whether the rules of this module apply. A table that is not behind removes holds in the order of their ends."""
    return state.is_behind and state.level >= ORDERED_CLEANUP_LEVEL


def find_unrecorded_end(state: State, key: str) -> Hold | None:
    """Return the shared hold of a key that has ended last, if it awaits the cleanup and the key's record is older."""
    group = state.occupants.get(key)
    if type(group) is not SharedHoldGroup:
        return None
    hold = next(state.readers.iterate_latest_first(key, group, state.cluster_time_ms), None)
    if hold is None or not _is_later_than_record(state, key, hold):
        return None
    return hold


def record_latest_ends(state: State, keys: tuple[str, ...]) -> None:
    """Bring the records of `keys` up to date with their ended shared holds, without removing any hold."""
    if not must_order_ends(state):
        return
    for key in keys:
        hold = find_unrecorded_end(state, key)
        if hold is not None:
            _record_end(state, key, hold)
        _forget_if_free(state, key)


def record_cleaned_hold(state: State, hold: Hold) -> None:
    """Record a shared hold that the cleanup has removed, in those of its keys that know of no later end."""
    for key in hold.keys:
        if _is_later_than_record(state, key, hold):
            _record_end(state, key, hold)
        _forget_if_free(state, key)


def _find_end(state: State, hold: Hold) -> HoldEnd:
    return state.sessions[hold.session].end, hold.token


def _is_later_than_record(state: State, key: str, hold: Hold) -> bool:
    recorded = state.recorded_ends.get(key)
    return recorded is None or _find_end(state, hold) > recorded


def _record_end(state: State, key: str, hold: Hold) -> None:
    ended = state.sessions[hold.session].ended or "expired"
    state.history.record_last_hold(key, Previous(hold.token, ended))
    state.recorded_ends[key] = _find_end(state, hold)


def _forget_if_free(state: State, key: str) -> None:
    if key not in state.occupants:
        state.recorded_ends.pop(key, None)
