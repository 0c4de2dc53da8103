"""Handlers that let an operator force-release a lock, reopen a closed key, mark a key as done, or confirm a backup.

Each handler appends one outcome to `out`, and never raises. For a change of a key, the event log records the operator and the
reason. Such an operation names the lock by its token (optional for a force-release), so that neither a retry nor an outdated
request affects the next holder.
"""

from __future__ import annotations

import json

from holdfast import wire
from holdfast.table.checkpoints import drop_checkpoint, keep_checkpoint_for_next_holder
from holdfast.table.containers.steps import Steps, run_first_steps
from holdfast.table.entities import Closure, Hold, RedisKey, Session, SharedHoldGroup
from holdfast.table.formats.levels import DOUBT_DETAILS_LEVEL, EXACT_FORCE_LEVEL
from holdfast.table.once import done_records, doubts, generations
from holdfast.table.once.attempts import check_result_capacity
from holdfast.table.once.resolution import (
    ResolveDecision,
    classify_pending,
    decide_condition,
    decide_resolution,
)
from holdfast.table.operations import (
    ConfirmBackup,
    ForceRelease,
    ForceReleaseWithin,
    Origin,
    Resolve,
    ResolveDone,
    ResolveIfUnchanged,
    ResolveWithNewIdempotencyKey,
)
from holdfast.table.outcomes import Applied, Ended, ForceReleased, Refused, Resolved
from holdfast.table.redis.redis_rules import end_key
from holdfast.table.rules.lock_rules import close_keys_after_hold, remove_session
from holdfast.table.rules.refusals import forbidden_prefix_refusal, limit_reached, not_held
from holdfast.table.rules.validation import (
    check_conditional_resolve,
    check_operator_request,
    check_result_and_retention,
)
from holdfast.table.state import OutcomeList, State
from holdfast.table.table import (
    check_tokens_not_exhausted,
    close_key,
    end_hold,
    find_visible_hold,
    grant_unblocked_waiters,
    reopen_key,
    visible_holds_on,
)
from holdfast.wire import REPORTED_FORCED_TOKENS_MAX


def force_release(
    state: State, origin: Origin, operation: ForceRelease, out: OutcomeList
) -> Steps | None:
    """Force-release the holds of a key, and issue a floor: a token above those holds and below all future grants."""
    refusal = check_operator_request(operation)
    holds = [] if refusal is not None else _select_holds_to_force(state, operation)
    if refusal is None and not holds:
        out.append((origin, _answer_retried_force_release(state, operation)))
        return None
    if isinstance(operation, ForceReleaseWithin) and not _are_keys_under_prefixes(
        holds, operation.prefixes
    ):
        refusal = refusal or forbidden_prefix_refusal()
    refusal = refusal or check_tokens_not_exhausted(state)
    if refusal is not None:
        out.append((origin, refusal))
        return None
    floor = _find_fence_of_other_readers(state, holds[0]) if _is_alone(operation) else None
    if floor is None:
        floor = state.last_token = state.last_token + 1
    keys = (
        {key for hold in holds for key in hold.keys} if state.level >= EXACT_FORCE_LEVEL else set()
    )
    tokens = tuple([hold.token for hold in holds])
    out.append((origin, ForceReleased(tokens, floor, tuple(sorted(keys - {operation.key})))))
    return run_first_steps(_force_release_steps(state, operation, holds, floor, out))


def _force_release_steps(
    state: State, operation: ForceRelease, holds: list[Hold], floor: int, out: OutcomeList
) -> Steps:
    changed: dict[str, None] = {}
    attribution = (operation.operator, operation.reason)
    for hold in holds:
        if type(record := state.occupants[operation.key]) is RedisKey:
            end_key(state, record, "forced", floor, attribution)
            changed[record.key] = None
            continue
        session = state.sessions[hold.session]
        end_hold(state, session, hold, "forced", floor, attribution)
        _record_forced_token(session, hold)
        yield from close_keys_after_hold(state, hold, "forced", changed, out)
        if session.implicit:
            remove_session(state, session, "forced")
        yield
    yield from grant_unblocked_waiters(state, changed, out) or ()


def _is_alone(operation: ForceRelease) -> bool:
    return type(operation) is ForceReleaseWithin and operation.alone and operation.token is not None


def _find_fence_of_other_readers(state: State, hold: Hold) -> int | None:
    """Return the lowest fence that `hold` shares with another reader, or None if it shares none.

    That fence is the floor of a reader that ends alone, because any higher one would exclude readers that keep their holds. As
    after an expiry, only the next writer then fences the ended reader out.
    """
    fences = [
        group.fence
        for key in hold.keys
        if type(group := state.occupants[key]) is SharedHoldGroup
        and group.limit is None
        and len(visible_holds_on(state, key)) > 1
    ]
    return min(fences, default=None)


def _are_keys_under_prefixes(holds: list[Hold], prefixes: tuple[str, ...]) -> bool:
    return all(key.startswith(prefixes) for hold in holds for key in hold.keys)


def _select_holds_to_force(state: State, operation: ForceRelease) -> list[Hold]:
    """Return the holds that a force-release ends: all holds of the key, provided that the named token is among them.

    A shared phase has one fence and ends as a whole unless the request says `alone`, because a new floor would exclude the
    remaining holders. The holds of a semaphore have no fence, so a single one can end. The named hold ends last, so that
    `previous` describes it.
    """
    holds = visible_holds_on(state, operation.key)
    if operation.token is None:
        return list(holds)
    named = find_visible_hold(state, operation.key, operation.token)
    if named is None:
        return []
    if named.terms.limit is not None or _is_alone(operation):
        return [named]
    return [hold for hold in holds if hold.token != named.token] + [named]


def _answer_retried_force_release(state: State, operation: ForceRelease) -> ForceReleased | Refused:
    """Return the original floor for a retried force-release, or `not_held` if the request is not a retry.

    Time 0: token 17 is forced out, floor 18, and the answer is lost. Time 1: 19 is granted (and perhaps released). Time 2: the
    operator asks again; a new floor of 20 would exclude holder 19, and `not_held` would report a refusal for an operation that
    took effect.
    """
    key, token = operation.key, operation.token
    if token is None:
        return not_held(None)
    keys, floor = state.history.forced.get(token, ((), 0))
    if key in keys:
        return ForceReleased((token,), floor, is_repeat=state.level >= EXACT_FORCE_LEVEL)
    previous = state.history.last_hold(key)
    return not_held(previous.ended if previous is not None and previous.token == token else None)


def _record_forced_token(session: Session, hold: Hold) -> None:
    if session.forced is None:
        session.forced = []
    session.forced.append(hold.token)
    del session.forced[:-REPORTED_FORCED_TOKENS_MAX]


def resolve(state: State, origin: Origin, operation: Resolve, out: OutcomeList) -> Steps | None:
    """Reopen a closed key and mark its last hold as resolved by an operator."""
    key, token = operation.key, operation.token
    new_idempotency_key = type(operation) is ResolveWithNewIdempotencyKey
    refusal = check_operator_request(operation) or state.seal
    if refusal is None and new_idempotency_key:
        refusal = generations.check_room_for_generation(state, key)
    if refusal is not None:
        out.append((origin, refusal))
        return None
    closure = state.find_closure(key)
    target, marks_last_hold, _ = _decide(state, operation, None, closure)
    out.append((origin, Resolved(target is not None)))
    if target is None:
        return None
    if marks_last_hold:
        state.history.resolve(key, token)
    is_closed = target is closure
    if closure is not None and is_closed:
        reopen_key(state, closure)
        if (closure.by, closure.ended) == ("in_doubt", "released"):
            keep_checkpoint_for_next_holder(state, key, evictable=True)
    if is_closed or key not in state.occupants:  # a running attempt keeps its idempotency key
        generation = token if new_idempotency_key else generations.find_generation(state, key)
        generations.keep_generation(state, key, generation)
    context = wire.CONTEXT_NEW_IDEMPOTENCY_KEY if new_idempotency_key else None
    before = closure.result if closure is not None and is_closed else None
    ended = None if closure is None else closure.ended
    _append_resolved_event(state, operation, ended, context, before)
    return grant_unblocked_waiters(state, (key,), out)


def record_reopening(state: State, doubt: Closure, owner: str | None) -> None:
    """Record an in-doubt key as resolved by `owner`, after a provider lookup has shown that the work had no effect."""
    key = doubt.key
    state.history.resolve(key, doubt.token)
    keep_checkpoint_for_next_holder(state, key, evictable=doubt.ended == "released")
    generations.keep_generation(state, key, generations.find_generation(state, key))
    operation = Resolve(key, doubt.token, wire.REASON_NOT_DONE, owner or "reconcile")
    _append_resolved_event(state, operation, doubt.ended)


def resolve_done(
    state: State, origin: Origin, operation: ResolveDone, out: OutcomeList
) -> Steps | None:
    """Mark a key as done with the result that an operator supplies, or correct the result of a key that is already done.

    The done record gets a new token. Otherwise a second operator, who still sees the key as in doubt, could reopen finished work. A
    payment's key instead stays pending with the result attached, until the payment handler has booked the result.
    """
    key, token, result = operation.key, operation.token, operation.result
    closure = state.find_closure(key)
    refusal = (
        check_operator_request(operation) or check_result_and_retention(operation) or state.seal
    )
    target, marks_last_hold, is_repeat = _decide(state, operation, result, closure)
    if refusal is None and target is not None:
        refusal = doubts.check_operator_result(state, closure, result)
    if refusal is None and target is not None:
        done_records.forget_if_expired(state, key)
        refusal = _check_room_for_result(state, closure, result) or check_tokens_not_exhausted(
            state
        )
    out.append((origin, refusal or Resolved(is_repeat or target is not None)))
    if refusal is not None or target is None:
        return None
    if closure is not None:
        reopen_key(state, closure)
    if marks_last_hold:
        state.history.resolve(key, token)
    drop_checkpoint(state, key)
    _append_resolved_event(
        state, operation, target.ended, wire.CONTEXT_DONE, closure and closure.result, result
    )
    deadline_ms = state.cluster_time_ms + operation.retain_ms
    digest = None if closure is None else closure.digest
    state.last_token += 1
    done = Closure(key, "done", state.last_token, "completed", deadline_ms, result, digest)
    unbooked = doubts.record_operator_result(state, closure, result, done.token)
    return run_first_steps(_close_key_as_done(state, unbooked or done, out))


def resolve_if_unchanged(
    state: State, origin: Origin, operation: ResolveIfUnchanged, out: OutcomeList
) -> Steps | None:
    """Apply an operator's request, unless its key's outcome or pending state is not the one that the operator saw."""
    if refusal := check_conditional_resolve(operation) or state.seal:
        out.append((origin, refusal))
        return None
    request = operation.request
    key, result = request.key, request.result if type(request) is ResolveDone else None
    closure = state.find_closure(key)
    decision = _decide(state, request, result, closure)
    last = None if key in state.occupants else state.history.last_hold(key)
    generation = generations.find_generation(state, key)
    pending = classify_pending(state, closure)
    is_resolved = decide_condition(operation, decision, closure, last, generation, pending)
    if is_resolved is not None:
        out.append((origin, Resolved(is_resolved)))
        return None
    if type(request) is ResolveDone:
        return resolve_done(state, origin, request, out)
    return resolve(state, origin, request, out)


def _decide(
    state: State, operation: Resolve, result: str | None, closure: Closure | None
) -> ResolveDecision:
    key = operation.key
    # A doubt belongs to the attempt that is recovering it, and returns if that attempt fails.
    last = None if key in state.recoveries else state.history.last_hold(key)
    is_held = not isinstance(state.occupants.get(key), Closure | None)
    return decide_resolution(operation.token, result, closure, last, is_held=is_held)


def _check_room_for_result(state: State, closure: Closure | None, result: str) -> Refused | None:
    size, keys_max = len(result.encode()), state.limits.keys_held_max
    if closure is not None:
        has_record = closure.by == "done" or closure.digest is not None
        return check_result_capacity(
            state, int(not has_record), size - len((closure.result or "").encode())
        )
    if not state.records.is_enabled and state.keys_in_use >= keys_max:
        return limit_reached("keys_held_max", keys_max, "keys held or waited for")
    return check_result_capacity(state, 1, size)


def _close_key_as_done(state: State, done: Closure, out: OutcomeList) -> Steps:
    changed: dict[str, None] = {done.key: None}  # a payment that has waited may reopen it
    yield from close_key(state, done, changed, out)
    yield from grant_unblocked_waiters(state, changed, out) or ()


def _append_resolved_event(
    state: State,
    operation: Resolve,
    ended: Ended | None,
    context: str | None = None,
    before: str | None = None,
    after: str | None = None,
) -> None:
    """Append a `resolved` event. The event format is fixed, so the results `before` and `after` go into its `mode` field."""
    results = None
    if state.level >= DOUBT_DETAILS_LEVEL and (before, after) != (None, None):
        results = json.dumps([before, after], ensure_ascii=False)
    head = ("resolved", state.cluster_time_ms, state.wall_ms, operation.token, (operation.key,))
    details = (None, context, results, None, None, None, ended)
    state.event_log.append((*head, *details, operation.operator, operation.reason), 1)


def confirm_backup(
    state: State, origin: Origin, _operation: ConfirmBackup, out: OutcomeList
) -> None:
    """Record the present cluster time as that of the last backup."""
    state.backup_confirmed_ms = state.cluster_time_ms
    out.append((origin, Applied()))
