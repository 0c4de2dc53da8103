"""Admission rules for attempts, the holds behind `once`.

Invariant: from its grant on, an attempt occupies one of the `done_max` records, until it is completed, resolved or reported to
have had no effect. While held, it also reserves the bytes of the largest result. So its `complete` never hits a limit.
"""

from __future__ import annotations

from holdfast import wire
from holdfast.table.closed_views import build_closed_key_view
from holdfast.table.operations import Attempt, Terms
from holdfast.table.outcomes import Refused
from holdfast.table.records import Closure, Hold
from holdfast.table.refusals import closed_key_refusal, limit_reached, payload_mismatch
from holdfast.table.state import State


def may_take_over_in_doubt_key(closure: Closure, terms: Terms) -> bool:
    """Return whether a request may take over the key that an earlier attempt left in doubt."""
    attempt = terms.attempt
    return (
        attempt is not None
        and attempt.recover
        and closure.by == "in_doubt"
        and (closure.key, closure.digest) == (attempt.key, attempt.digest)
    )


def check_closed_key_refusal(state: State, closure: Closure, terms: Terms) -> Refused | None:
    """Return the refusal of a request for a closed key, or None if the request may wait for the key."""
    if closure.by == "delay" or may_take_over_in_doubt_key(closure, terms):
        return None
    attempt = terms.attempt
    if attempt and attempt.key == closure.key and closure.digest not in (None, attempt.digest):
        return payload_mismatch()
    return closed_key_refusal(build_closed_key_view(state, closure))


def check_holder_digest_matches(state: State, attempt: Attempt) -> Refused | None:
    """Refuse an attempt whose key is held by an attempt with a different digest."""
    hold = state.occupants.get(attempt.key)
    running = hold.terms.attempt if type(hold) is Hold else None
    if running is not None and running.key == attempt.key and running.digest != attempt.digest:
        return payload_mismatch()
    return None


def check_room_for_attempt_result(state: State, attempt: Attempt) -> Refused | None:
    """Refuse a grantable attempt whose result might not fit. A key in doubt already has its record."""
    return check_result_capacity(
        state, int(attempt.key not in state.closures), wire.RESULT_BYTES_MAX
    )


def check_result_capacity(state: State, records: int, size: int) -> Refused | None:
    """Refuse to add `records` done records and `size` bytes of results beyond the limits."""
    limits = state.limits
    if records and state.done_records_in_use + records > limits.done_max:
        return limit_reached("done_max", limits.done_max, "keys remembered as done")
    if size > 0 and state.done_bytes_in_use + size > limits.done_bytes_max:
        return limit_reached("done_bytes_max", limits.done_bytes_max, "bytes of remembered results")
    return None
