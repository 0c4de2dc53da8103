"""Handlers that let a lock holder save a checkpoint, complete its work, or report the progress of a `once` attempt.

A handler appends one outcome to `out`, and never raises. The lock must be exclusive: a shared holder cannot declare work done.
"""

from __future__ import annotations

from holdfast import wire
from holdfast.table.checkpoints import store_checkpoint
from holdfast.table.containers.steps import Steps, run_first_steps
from holdfast.table.endings import keys_receiving_result
from holdfast.table.entities import Closure, Hold
from holdfast.table.formats.levels import STRAY_CLIENTS_LEVEL
from holdfast.table.once import doubts
from holdfast.table.once.attempts import check_mark_fits, check_result_capacity
from holdfast.table.operations import (
    Checkpoint,
    Complete,
    CompleteKeys,
    MarkAttempt,
    Origin,
)
from holdfast.table.outcomes import Checkpointed, Completed, Marked, Refused, StoredCheckpoint
from holdfast.table.rules.lock_rules import remove_session
from holdfast.table.rules.operator_rules import record_reopening
from holdfast.table.rules.refusals import field_conflict_refusal, not_held
from holdfast.table.rules.validation import check_checkpoint, check_mark, check_result_and_retention
from holdfast.table.state import OutcomeList, State
from holdfast.table.table import (
    end_hold,
    grant_unblocked_waiters,
    refuse_waiters_of_closed_key,
    register_closed_key,
)


def complete(state: State, origin: Origin, operation: Complete, out: OutcomeList) -> Steps | None:
    """End a hold and mark its keys as done, so that later requests receive the stored result."""
    hold = _find_hold_owned_by_session(state, operation.session, operation.token)
    refusal = check_result_and_retention(operation)
    if refusal is not None or hold is None:
        out.append((origin, refusal or _answer_retried_complete(state, operation)))
        return None
    keys = _check_hold_is_exclusive(hold) or _select_keys_to_complete(state, hold, operation)
    if isinstance(keys, Refused):
        out.append((origin, keys))
        return None
    digest = doubts.read_attempt_digest(hold)
    _end_completed_hold(state, hold, keys, operation.result)
    out.append((origin, Completed(hold.token, operation.retain_ms)))
    closures = _store_result(state, hold.token, operation, keys, digest)
    if not state.queues:
        return None
    return run_first_steps(_send_result_and_grant_waiters(state, hold, closures, out))


def _select_keys_to_complete(
    state: State, hold: Hold, operation: Complete
) -> tuple[str, ...] | Refused:
    """Return the keys that get the result, or a refusal if the selection is wrong or a plain lock's results do not fit."""
    keys = keys_receiving_result(hold)
    if type(operation) is CompleteKeys:
        selected = set(operation.keys)
        if not selected or not selected.issubset(keys):
            return field_conflict_refusal(
                "keys", "keys must belong to this hold; an attempt can complete only its first key"
            )
        keys = tuple([key for key in keys if key in selected])
    if hold.terms.attempt is not None:
        return keys
    refusal = check_result_capacity(state, len(keys), len(keys) * len(operation.result.encode()))
    return keys if refusal is None else refusal


def _end_completed_hold(state: State, hold: Hold, keys: tuple[str, ...], result: str) -> None:
    """End a hold that has completed `keys`, together with its session if that is implicit."""
    is_first_done_attempt = state.first_done_ms is None and hold.terms.attempt is not None
    if is_first_done_attempt and state.level >= STRAY_CLIENTS_LEVEL:
        state.first_done_ms = state.cluster_time_ms
    session = state.sessions[hold.session]
    hold.error = wire.stored_error_name(result)
    end_hold(state, session, hold, "completed", completed=keys)
    doubts.erase_kept_arguments(state, hold)
    if session.implicit:
        remove_session(state, session, "completed")


def _store_result(
    state: State, token: int, operation: Complete, keys: tuple[str, ...], digest: str | None
) -> list[Closure]:
    """Mark `keys` as done with the result of `operation`, and return their new records."""
    deadline_ms = state.cluster_time_ms + operation.retain_ms
    closures = []
    for key in keys:
        closure = Closure(key, "done", token, "completed", deadline_ms, operation.result, digest)
        register_closed_key(state, closure)
        if state.records.is_enabled:
            state.history.record_completed_key(token, key)
        closures.append(closure)
    return closures


def _send_result_and_grant_waiters(
    state: State, hold: Hold, closures: list[Closure], out: OutcomeList
) -> Steps:
    """Give the result to the waiters of the completed keys, and promote those of the released keys."""
    changed = dict.fromkeys(hold.keys)
    for closure in closures:
        yield from refuse_waiters_of_closed_key(state, closure, changed, out)
    yield from grant_unblocked_waiters(state, changed, out) or ()


def mark_attempt(state: State, origin: Origin, operation: MarkAttempt, out: OutcomeList) -> None:
    """Record the progress of a running `once` attempt. A late report cannot move the attempt back from `body` to `lookup`."""
    hold = _find_hold_owned_by_session(state, operation.session, operation.token)
    refusal = check_mark(operation) or (
        _refuse_ended_hold(state, operation) if hold is None else check_mark_fits(hold, operation)
    )
    out.append((origin, refusal or Marked(operation.token)))
    if refusal is not None or hold is None:
        return
    if (doubt := doubts.apply_mark(state, hold, operation)) is not None:
        del state.recoveries[doubt.key]
        state.note_changed_closure(doubt.key)
        record_reopening(state, doubt, hold.owner)


def checkpoint(state: State, origin: Origin, operation: Checkpoint, out: OutcomeList) -> None:
    """Store a holder's checkpoint, replacing the previous one.

    Every later grant of the keys includes the checkpoint, until a hold ends cleanly.
    """
    hold = _find_hold_owned_by_session(state, operation.session, operation.token)
    refusal = check_checkpoint(operation)
    if refusal is None:
        refusal = (
            _refuse_ended_hold(state, operation) if hold is None else _check_hold_is_exclusive(hold)
        )
    if refusal is None and hold is not None and _is_stale_checkpoint(state, hold, operation.number):
        out.append((origin, Checkpointed(hold.token)))
        return
    if refusal is None and hold is not None:
        note = StoredCheckpoint(hold.token, operation.value, operation.number or 0)
        refusal = store_checkpoint(state, keys_receiving_result(hold), note)
    out.append((origin, refusal or Checkpointed(operation.token)))


def _is_stale_checkpoint(state: State, hold: Hold, number: int | None) -> bool:
    """Return whether the hold has already stored a checkpoint with the same or a higher number.

    Time 0: checkpoint 1 is sent to a node that does not respond. Time 1: it is sent again through another node, and then
    checkpoint 2. Time 2: the first node forwards checkpoint 1, which must not replace the newer one.
    """
    note = state.checkpoints.get(hold.keys[0])
    return (
        note is not None and note.token == hold.token and (number or note.number + 1) <= note.number
    )


def _find_hold_owned_by_session(state: State, session: str, token: int) -> Hold | None:
    hold = state.holds.get(token)
    return hold if hold is not None and hold.session == session else None


def _refuse_ended_hold(state: State, operation: Complete | Checkpoint | MarkAttempt) -> Refused:
    session, ended = state.history.endings.get(operation.token, (None, None))
    return not_held(ended if session == operation.session else None)


def _answer_retried_complete(state: State, operation: Complete) -> Completed | Refused:
    """Confirm a retried `complete` with the remaining retention, or refuse a different result or caller."""
    session, ended = state.history.endings.get(operation.token, (None, None))
    if session != operation.session or ended != "completed":
        return _refuse_ended_hold(state, operation)
    stored = map(state.find_closure, state.history.completed.get(operation.token, ()))
    closures = state.done.get(operation.token) or [
        each for each in stored if each and each.by == "done" and each.token == operation.token
    ]
    if not closures:
        return Completed(operation.token, 0)
    closure = closures[0]  # one result and one deadline for all the keys that are left
    if closure.result != operation.result:
        return field_conflict_refusal(
            "result", "the work was already completed with a different result"
        )
    return Completed(operation.token, (closure.deadline_ms or 0) - state.cluster_time_ms)


def _check_hold_is_exclusive(hold: Hold) -> Refused | None:
    if hold.terms.mode == "exclusive":
        return None
    return field_conflict_refusal(
        "token", "checkpoint and complete require an exclusive hold, but this hold is shared"
    )
