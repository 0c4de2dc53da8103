"""Bookkeeping at the end of a hold: the `previous` record, the checkpoint and the closed keys that the next holder finds.

A failed hold is recorded as `released` with a flag, because clients of earlier versions know only four ways for a hold to end.
"""

from __future__ import annotations

from holdfast.table import shared_ends
from holdfast.table.checkpoints import drop_checkpoint, keep_checkpoint_for_next_holder
from holdfast.table.entities import Closure, Hold
from holdfast.table.formats.levels import ORDERED_CLEANUP_LEVEL
from holdfast.table.once import doubts
from holdfast.table.operations import ReleaseOutcome
from holdfast.table.outcomes import UNCLEAN, Ended, Previous, StoredClosedBy
from holdfast.table.state import State


def keys_receiving_result(hold: Hold) -> tuple[str, ...]:
    """Return the keys that store a hold's checkpoints and result: all its keys, or only the first for a `once` attempt."""
    return hold.keys if hold.terms.attempt is None else hold.keys[:1]


def has_holder_abandoned_work(hold: Hold, ended: Ended, outcome: ReleaseOutcome | None) -> bool:
    """Return whether the holder gave up unfinished work. An attempt that is released without an outcome has failed."""
    if outcome is None:
        return ended == "released" and hold.terms.attempt is not None
    return outcome in ("failed", "unclean")


def record_hold_end(
    state: State,
    hold: Hold,
    ending: Previous,
    outcome: ReleaseOutcome | None,
    completed: tuple[str, ...],
) -> None:
    """Record the end of a hold in the history, and keep or drop its checkpoints.

    `completed` lists the keys that a completed hold marks as done.
    """
    keys = hold.keys
    if hold.terms.mode == "shared" and shared_ends.must_order_ends(state):
        if state.find_open_session(hold.session) is None:
            state.history.record_hold_end(hold.token, hold.session, keys, ending.ended, by_key={})
            shared_ends.record_cleaned_hold(state, hold)
            return
        shared_ends.record_latest_ends(state, keys)
    leaves_first_key_as_found = (
        hold.terms.attempt is not None
        and not completed
        and doubts.leaves_key_as_found(state, hold, outcome)
    )
    by_key = _build_records_by_key(state, hold, ending, outcome, completed)
    if leaves_first_key_as_found:
        if by_key is None:
            by_key = dict.fromkeys(keys, ending)
        by_key.pop(keys[0], None)
    state.history.record_hold_end(
        hold.token, hold.session, keys, ending.ended, ending.floor, by_key
    )
    if state.checkpoints and outcome != "unused" and not leaves_first_key_as_found:
        _keep_or_drop_checkpoints(state, hold, ending)


def _build_records_by_key(
    state: State,
    hold: Hold,
    ending: Previous,
    outcome: ReleaseOutcome | None,
    completed: tuple[str, ...],
) -> dict[str, Previous] | None:
    """Return the `previous` record for each key of an ended hold, or None if all keys get the same clean record.

    A key that is left out keeps the record that it has.
    """
    keys = hold.keys
    if outcome == "unused":
        return {key: ending for key in keys if not state.history.is_unfinished(key)}
    is_unfinished = ending.failed or ending.ended in UNCLEAN
    if is_unfinished:
        return {
            key: _build_unfinished_hold_record(state, hold, key, ending, outcome) for key in keys
        }
    if completed and len(completed) < len(keys):
        released = Previous(hold.token, "released")
        return {key: ending if key in completed else released for key in keys}
    return None


def _keep_or_drop_checkpoints(state: State, hold: Hold, ending: Previous) -> None:
    """Keep the checkpoints of an exclusive hold for the next holder if its work is unfinished, or else drop them."""
    if hold.terms.mode != "exclusive":
        return
    is_unfinished = ending.failed or ending.ended in UNCLEAN
    for key in keys_receiving_result(hold):
        if is_unfinished:
            keep_checkpoint_for_next_holder(state, key, evictable=ending.failed)
        else:
            drop_checkpoint(state, key)


def predict_hold_end(state: State, hold: Hold, key: str) -> Previous | None:
    """Return what `record_hold_end` will store for `key` when the hold of an ended session is cleaned up, or None if nothing."""
    attempt = hold.terms.attempt
    if attempt is not None and key == attempt.key and doubts.leaves_key_as_found(state, hold, None):
        return None
    ended = state.sessions[hold.session].ended or "expired"
    ending = Previous(hold.token, ended, None, False, has_holder_abandoned_work(hold, ended, None))
    is_unfinished = ending.failed or ended in UNCLEAN
    return (
        _build_unfinished_hold_record(state, hold, key, ending, None) if is_unfinished else ending
    )


def list_closures_after_hold(
    state: State, hold: Hold, ended: Ended, outcome: ReleaseOutcome | None = None
) -> list[Closure]:
    """Return the records with which a hold that ends without a result closes its keys, by its attempt or its `on_unclean`."""
    terms = hold.terms
    if terms.attempt is not None:
        doubt = doubts.find_doubt_after_attempt(state, hold, ended, outcome)
        return [] if doubt is None else [doubt]
    if (ended not in UNCLEAN and outcome != "unclean") or terms.on_unclean == "grant":
        return []
    is_delay, details = terms.on_unclean == "delay", doubts.describe_hold_end(state, hold)
    by: StoredClosedBy = "delay" if is_delay else "in_doubt"
    deadline_ms = _find_start_of_delay(state, hold, ended) + terms.delay_ms if is_delay else None
    if deadline_ms is not None and deadline_ms <= state.cluster_time_ms:
        return []
    return [Closure(key, by, hold.token, ended, deadline_ms, details=details) for key in hold.keys]


def _find_start_of_delay(state: State, hold: Hold, ended: Ended) -> int:
    """Return the cluster time from which the delay after an unclean end counts, however late the hold is cleaned up."""
    if ended != "expired" or state.level < ORDERED_CLEANUP_LEVEL:
        return state.cluster_time_ms
    return state.sessions[hold.session].end.time_ms


def _build_unfinished_hold_record(
    state: State, hold: Hold, key: str, ending: Previous, outcome: ReleaseOutcome | None
) -> Previous:
    """Return the record for one key of a hold that failed, expired or was forced."""
    attempt, is_lost = hold.terms.attempt, ending.ended in UNCLEAN
    has_unresolved_unclean_end = (
        (is_lost or outcome == "unclean") if attempt is None else key == attempt.key
    )
    # A holder that fails has not dealt with the crash before it.
    has_unresolved_unclean_end = (
        has_unresolved_unclean_end or state.history.has_unresolved_unclean_end(key)
    )
    if has_unresolved_unclean_end == is_lost:
        return ending
    return Previous(
        ending.token, ending.ended, ending.floor, False, ending.failed, has_unresolved_unclean_end
    )
