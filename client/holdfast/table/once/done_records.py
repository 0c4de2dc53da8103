"""Expiry of done records, which store the results of finished work.

From format level 7 on, a key stops being done at its record's deadline. If many records expire at once, some are deleted later. An
expired record counts towards the limit `done_max` until it is deleted.
"""

from __future__ import annotations

from typing import Final

from holdfast.table.containers.steps import Steps
from holdfast.table.formats.record_store import DONE
from holdfast.table.state import State

EXPIRIES_PER_ENTRY: Final = 16
EXPIRIES_PER_MS: Final = 2
"""An entry deletes `EXPIRIES_PER_ENTRY` expired records, one more for each operation, and this many for each millisecond."""


def forget_expired_records(state: State, operations: int, elapsed_ms: int) -> Steps:
    """Delete as many expired done records as one entry may, earliest deadline first."""
    records = state.records
    for _ in range(EXPIRIES_PER_ENTRY + operations + EXPIRIES_PER_MS * elapsed_ms):
        deadline_ms = records.first_position(DONE)
        if deadline_ms is None or deadline_ms > state.cluster_time_ms:
            return
        summary = records.drop_first(DONE)
        append_forgotten_event(state, summary.key, summary.token)
        yield


def forget_if_expired(state: State, key: str) -> None:
    """Delete a key's done record if it has expired, so that its event precedes the key's next grant."""
    closure = state.records.find_done(key)
    if closure is not None and (closure.deadline_ms or 0) <= state.cluster_time_ms:
        state.records.delete(key)
        append_forgotten_event(state, key, closure.token)


def append_forgotten_event(state: State, key: str, token: int) -> None:
    """Record in the event log that the result of a key has expired."""
    state.event_log.append(("forgotten", state.cluster_time_ms, state.wall_ms, token, (key,)), 1)
