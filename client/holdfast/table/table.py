"""Holds and wait queues, and the rule by which a waiter is granted its keys.

Invariant: a request is granted when it is at the head of the queue of each of its keys, and each key is open to it. A key is
open if it is free, or if it is in a shared phase that the request may join. All queues are in the order of the log. So requests
for several keys cannot deadlock among themselves, and none overtakes another: a reader that comes after a waiting writer waits
for it.

After an exclusive grant its keys are held, and no other waiter can be granted. After a shared one the next head may join, so
`grant_unblocked_waiters` continues with that. Numbers in a queue only rise, so grants are made in the order of the log.
"""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Collection, Iterable
from heapq import heappop, heappush
from typing import Any

from holdfast import wire
from holdfast.table.checkpoints import keep_checkpoint_for_next_holder
from holdfast.table.containers.steps import STEPS_BEFORE_PAUSE, Steps, run_first_steps
from holdfast.table.endings import has_holder_abandoned_work, record_hold_end
from holdfast.table.entities import (
    Closure,
    Fingerprint,
    Hold,
    Occupant,
    RedisKey,
    RequestId,
    Session,
    SharedHoldGroup,
    Waiter,
    build_stored_grant,
)
from holdfast.table.formats.levels import DOUBT_DETAILS_LEVEL, REFUSED_ACQUIRES_LEVEL
from holdfast.table.limits import quotas
from holdfast.table.limits.definitions import INCARNATION_TOKENS_MAX
from holdfast.table.once import attempts, done_records, verification
from holdfast.table.once.closed_views import in_doubt_view_of_unclean_key
from holdfast.table.once.doubts import describe_attempt_end, inherit_closed_key
from holdfast.table.operations import DEFAULT_TERMS, Acquire, Origin, ReleaseOutcome, Terms
from holdfast.table.outcomes import (
    UNCLEAN,
    Ended,
    Granted,
    Holder,
    Previous,
    Refused,
    StoredCheckpoint,
)
from holdfast.table.overdue import read_occupant, read_open_holds
from holdfast.table.redis.redis_keys import describe_as_hold
from holdfast.table.rules.refusals import closed_key_refusal, limit_reached, tokens_exhausted
from holdfast.table.shared_ends import record_latest_ends
from holdfast.table.state import OutcomeList, State
from holdfast.table.stored_refusals import prepare_to_store


def are_keys_available(state: State, keys: tuple[str, ...], terms: Terms) -> bool:
    """Return whether a request can be granted now: each key is free or joinable, and has no waiters."""
    occupants, queues = state.occupants, state.queues
    for key in keys:
        if key in queues:
            return False
        occupant = occupants.get(key)
        if occupant is not None and not can_share_or_recover_key(state, occupant, terms):
            return False
    return True


def can_share_or_recover_key(state: State, occupant: Occupant, terms: Terms) -> bool:
    """Return whether a key that is not free admits the request: as one more shared hold, or to recover an attempt."""
    if type(occupant) is Closure:
        return attempts.may_take_over_in_doubt_key(state, occupant, terms)
    if (
        type(occupant) is not SharedHoldGroup
        or terms.mode != "shared"
        or occupant.limit != terms.limit
    ):
        return False
    return occupant.limit is None or len(occupant.holds) < occupant.limit


def holds_on(state: State, key: str) -> Collection[Hold]:
    """Return the holds of a key that belong to open sessions."""
    occupant = read_occupant(state, key) if state.is_behind else state.occupants.get(key)
    if type(occupant) is Hold:
        return (occupant,)
    return read_open_holds(state, key, occupant) if type(occupant) is SharedHoldGroup else ()


def visible_holds_on(state: State, key: str) -> Collection[Hold]:
    """Return the holds of a key for views, in which a Redis key appears as a hold."""
    occupant = state.occupants.get(key)
    if type(occupant) is RedisKey:
        return () if state.is_overdue(occupant) else (describe_as_hold(occupant),)
    return holds_on(state, key)


def find_visible_hold(state: State, key: str, token: int) -> Hold | None:
    """Return the hold of `key` with this token unless it has ended, or None. A Redis key counts as a hold."""
    group = state.occupants.get(key)
    if type(group) is not SharedHoldGroup:
        return next((each for each in visible_holds_on(state, key) if each.token == token), None)
    hold = group.holds.get(token)
    if hold is None or state.find_open_session(hold.session) is None:
        return None
    return hold


def read_visible_lease(state: State, hold: Hold) -> tuple[int, int]:
    """Return the TTL and the remaining lease of a visible hold. A Redis key without a TTL shows the longest lease."""
    record = state.occupants[hold.keys[0]]
    if type(record) is not RedisKey:
        session = state.sessions[hold.session]
        return session.ttl_ms, remaining_lease_ms(state, session)
    if record.ttl_ms is None or record.deadline_ms is None:
        return state.limits.ttl_ms_max, state.limits.ttl_ms_max
    return record.ttl_ms, max(0, record.deadline_ms - state.cluster_time_ms)


def list_holders(
    state: State, keys: tuple[str, ...], count_max: int | None = None
) -> tuple[tuple[Holder, ...], int]:
    """Return views of up to `count_max` distinct holds of `keys`, and the number omitted.

    An omitted multi-key hold is counted once per key.
    """
    found: dict[int, Holder] = {}
    more = 0
    for key in keys:
        holds = visible_holds_on(state, key)
        for number, hold in enumerate(holds):
            if len(found) == count_max:
                more += len(holds) - number
                break
            if hold.token not in found:
                found[hold.token] = describe_holder(state, hold)
    return tuple(found.values()), more


def describe_holder(state: State, hold: Hold) -> Holder:
    """Return the view of a visible hold."""
    return Holder(
        hold.token,
        hold.session,
        hold.owner,
        hold.terms.mode,
        read_visible_lease(state, hold)[1],
        hold.terms.limit,
        hold.context,
        state.cluster_time_ms - hold.granted_ms,
    )


def remaining_lease_ms(state: State, session: Session) -> int:
    """Return the milliseconds left of a session's lease, or the full TTL if the lease has not started."""
    if session.deadline_ms is None:
        return session.ttl_ms
    return max(0, session.deadline_ms - state.cluster_time_ms)


def key_use_and_semaphore_limit(state: State, key: str) -> tuple[bool, int | None]:
    """Return whether a key is held or waited for, and the semaphore limit that its current users gave."""
    occupant = state.occupants.get(key)
    if occupant is not None and type(occupant) is not Closure:
        return True, occupant.limit if type(occupant) is SharedHoldGroup else None
    queue = state.queues.get(key)
    if queue is None:
        return False, None
    return True, next(iter(queue.values())).terms.limit


# --- tokens and holds -------------------------------------------------------------------------------------------------


def check_tokens_not_exhausted(state: State) -> Refused | None:
    """Return a refusal if the fencing tokens of this incarnation are exhausted, or None."""
    if state.last_token & INCARNATION_TOKENS_MAX == INCARNATION_TOKENS_MAX:
        return tokens_exhausted()
    return None


def grant(
    state: State, session: Session, request: Acquire | Waiter, owner: str | None, waited_ms: int
) -> tuple[Hold, Granted]:
    """Create a hold with the next fencing token.

    The caller has checked that the keys are available, the session is alive, and a token is left.
    """
    token = state.last_token = state.last_token + 1
    state.totals.grants += 1
    now_ms = state.cluster_time_ms
    if session.deadline_ms is None:
        session.deadline_ms = now_ms + session.ttl_ms
        state.deadlines.schedule_session_expiry(session)
    keys, terms, context = request.keys, request.terms, request.context
    hold = Hold(token, session.id, keys, owner, terms, context, now_ms)
    if (attempt := terms.attempt) is not None:
        closure = attempts.find_closure_to_take(state, attempt)
        if closure is not None:
            reopen_key(state, closure)
        inherit_closed_key(state, hold, attempt, closure)
        verification.set_first_stage(
            hold, state.periods, now_ms, has_waited=type(request) is Waiter
        )
    index_hold(state, session, hold)
    mode, limit = terms.mode, terms.limit
    record = ("granted", now_ms, state.wall_ms, token, keys, owner, context, mode, limit, waited_ms)
    state.event_log.append(record, len(keys))
    history, checkpoints = state.history, state.checkpoints
    granted = Granted(
        token,
        token if mode == "exclusive" else fence_of(state, hold),
        keys,
        mode,
        session.id,
        session.deadline_ms - now_ms,
        tuple(map(history.last_hold, keys)),
        history.horizon,
        _checkpoints_of(checkpoints, keys) if checkpoints else (),
        limit,
    )
    return hold, granted if attempt is None else attempts.add_attempt_fields(state, hold, granted)


def _checkpoints_of(
    checkpoints: dict[str, StoredCheckpoint], keys: tuple[str, ...]
) -> tuple[StoredCheckpoint | None, ...]:
    notes = tuple([checkpoints.get(key) for key in keys])
    return notes if any(notes) else ()


def fence_of(state: State, hold: Hold) -> int | tuple[int, ...] | None:
    """Return the fencing value of a hold: its token if exclusive, its phases' tokens if shared, or None for a semaphore."""
    if hold.terms.mode == "exclusive":
        return hold.token
    if hold.terms.limit is not None:
        return None
    fences = shared_hold_fences_per_key(state, hold)
    return fences[0] if len(fences) == 1 else fences


def shared_hold_fences_per_key(state: State, hold: Hold) -> tuple[int, ...]:
    """Return, for each key of a shared hold, the token of the hold that began the sharing."""
    phases = [state.occupants[key] for key in hold.keys]
    return tuple([phase.fence for phase in phases if type(phase) is SharedHoldGroup])


def index_hold(state: State, session: Session, hold: Hold) -> None:
    """Index a hold by token, session, task and key."""
    token, context = hold.token, hold.context
    state.holds[token] = hold
    session.holds[token] = hold
    if context is not None:
        tasks = session.tasks
        if tasks is None:
            tasks = session.tasks = {}
        tasks[context] = tasks.get(context, 0) + 1
    occupants = state.occupants
    if hold.terms.mode == "exclusive":
        for key in hold.keys:
            occupants[key] = hold
    else:
        for key in hold.keys:
            phase = occupants.get(key)
            if type(phase) is not SharedHoldGroup:
                phase = occupants[key] = SharedHoldGroup(token, hold.terms.limit)
            phase.holds[token] = hold
            state.readers.note_added_hold(key, phase, hold)
    if hold.terms.attempt is not None:
        state.tally.attempts_held += 1
        if hold.doubt is not None:
            state.recoveries[hold.doubt.key] = hold.doubt
            state.note_changed_closure(hold.doubt.key)
    if state.limits.quotas:
        quotas.adjust_hold_usage(state, hold, 1)


def end_hold(
    state: State,
    session: Session,
    hold: Hold,
    ended: Ended,
    floor: int | None = None,
    attribution: tuple[str | None, ...] = (),
    *,
    outcome: ReleaseOutcome | None = None,
    completed: tuple[str, ...] = (),
) -> None:
    """Free the keys of a hold and record how it ended. The caller then closes the keys or grants them to waiters.

    `attribution` is the operator and reason of a force-release, `outcome` is what a release reported, and `completed` the done
    keys.
    """
    token, keys, context, terms = hold.token, hold.keys, hold.context, hold.terms
    del state.holds[token]
    del session.holds[token]
    tasks = session.tasks
    if context is not None and tasks is not None:
        left = tasks[context] - 1
        if left:
            tasks[context] = left
        else:
            del tasks[context]
    occupants = state.occupants
    for key in keys:
        occupant = occupants[key]
        if type(occupant) is SharedHoldGroup:
            del occupant.holds[token]
            state.readers.note_removed_hold(key, occupant, hold)
            if occupant.holds:
                continue
        del occupants[key]
    if state.limits.quotas:
        quotas.adjust_hold_usage(state, hold, -1)
    if terms.attempt is not None:
        state.tally.attempts_held -= 1
        if state.recoveries.pop(keys[0], None) is not None:
            state.note_changed_closure(keys[0])
    hold.ended = ended
    count_hold_end(state, ended)
    failed = has_holder_abandoned_work(hold, ended, outcome)
    record_hold_end(state, hold, Previous(token, ended, floor, False, failed), outcome, completed)
    if terms.attempt is not None and not attribution and state.level >= DOUBT_DETAILS_LEVEL:
        reason = describe_attempt_end(hold, outcome, failed=failed)
        attribution = () if reason is None else (None, reason)
    elif failed:
        attribution = (None, wire.REASON_FAILED)
    now_ms = state.cluster_time_ms
    end_ms = now_ms if session.fixed_end is None else session.fixed_end.time_ms
    record: tuple[Any, ...] = (
        "ended",
        now_ms,
        state.wall_ms,
        token,
        keys,
        hold.owner,
        context,
        terms.mode,
        terms.limit,
        None,
        end_ms - hold.granted_ms,
        ended,
    )
    state.event_log.append(record + attribution if attribution else record, len(keys))


def count_hold_end(state: State, ended: Ended) -> None:
    """Add an ended hold to the lifetime counters."""
    if ended not in UNCLEAN:
        state.totals.releases += 1
    elif ended == "expired":
        state.totals.expired_holds += 1
    else:
        state.totals.forced_holds += 1


# --- queues -----------------------------------------------------------------------------------------------------------


def enqueue(
    state: State, session: Session, operation: Acquire, owner: str | None, attachment: Origin
) -> tuple[Waiter, int]:
    """Append a request to the queue of each of its keys, and return the waiter and its position in the longest queue."""
    now_ms = state.cluster_time_ms
    waiter = Waiter(
        state.next_waiter,
        session.id,
        operation.keys,
        owner,
        operation.terms,
        operation.context,
        operation.request_id,
        attachment,
        now_ms,
        now_ms + operation.wait_ms,
    )
    state.next_waiter += 1
    return waiter, index_waiter(state, session, waiter)


def index_waiter(state: State, session: Session, waiter: Waiter) -> int:
    """Add a waiter to its queues and all indexes, and return its position in the longest queue."""
    position = 0
    for key in waiter.keys:
        queue = state.queues.get(key)
        if queue is None:
            queue = state.queues[key] = OrderedDict()
        elif len(queue) > position:
            position = len(queue)
        queue[waiter.number] = waiter
    state.waiters[waiter.number] = waiter
    state.attachments[waiter.attachment] = waiter
    state.tally.keys_waited += len(waiter.keys)
    if len(waiter.keys) > 1:
        state.tally.waiters_of_several += 1
    if state.limits.quotas:
        quotas.adjust_waiter_usage(state, waiter, 1)
    if session.waiters is None:
        session.waiters = {}
    session.waiters[waiter.number] = waiter
    state.deadlines.schedule_waiter_timeout(waiter)
    return position


def dequeue(state: State, waiter: Waiter) -> None:
    """Remove a request from every queue. The caller promotes the waiters behind it."""
    for key in waiter.keys:
        queue = state.queues[key]
        del queue[waiter.number]
        if not queue:
            del state.queues[key]
    del state.waiters[waiter.number]
    del state.attachments[waiter.attachment]
    state.tally.keys_waited -= len(waiter.keys)
    if len(waiter.keys) > 1:
        state.tally.waiters_of_several -= 1
    if state.limits.quotas:
        quotas.adjust_waiter_usage(state, waiter, -1)
    waiters = state.sessions[waiter.session].waiters
    if waiters is not None:
        del waiters[waiter.number]


def longest_queue_length(state: State, keys: tuple[str, ...]) -> int:
    """Return the length of the longest wait queue among `keys`."""
    return max([len(state.queues.get(key, ())) for key in keys], default=0)


def queue_position(state: State, waiter: Waiter) -> int:
    """Return the largest number of requests ahead of a waiter in any queue. This takes linear time; only retries need it."""
    return max(
        sum(1 for number in state.queues[key] if number < waiter.number) for key in waiter.keys
    )


def refuse_waiter(state: State, waiter: Waiter, refusal: Refused, out: OutcomeList) -> None:
    """Remove a waiter and send it a refusal. The caller promotes the waiters behind it."""
    dequeue(state, waiter)
    session = state.sessions[waiter.session]
    if waiter.request_id is not None and session.requests is not None:
        request = session.requests.by_id[waiter.request_id]
        request.waiter, request.refused = None, prepare_to_store(state, refusal)
        if session.implicit:
            remember_refusal(state, session.id, waiter.request_id, request.fingerprint, refusal)
    if session.implicit:
        del state.sessions[session.id]
    out.append((waiter.attachment, refusal))


def remember_refusal(
    state: State,
    session: str,
    request_id: RequestId,
    fingerprint: Fingerprint | None,
    refusal: Refused,
) -> None:
    """Remember the refusal of an acquire that has no session in which to store it, if the format level allows that."""
    if state.level >= REFUSED_ACQUIRES_LEVEL:
        state.refused.remember(session, request_id, fingerprint, prepare_to_store(state, refusal))


def grant_unblocked_waiters(state: State, keys: Collection[str], out: OutcomeList) -> Steps | None:
    """Grant, in log order, the waiters of `keys` that are no longer blocked."""
    return run_first_steps(_grant_waiters_in_steps(state, keys, out)) if state.queues else None


def _grant_waiters_in_steps(state: State, keys: Collection[str], out: OutcomeList) -> Steps:
    heads: list[int] = []
    if len(keys) < STEPS_BEFORE_PAUSE:
        _push_first_waiters_to_heap(state, keys, heads)
    else:
        for each in keys:
            _push_first_waiters_to_heap(state, (each,), heads)
            yield
    while heads:
        yield
        waiter = state.waiters.get(heappop(heads))
        if waiter is None or not _is_grantable(state, waiter) or check_tokens_not_exhausted(state):
            continue  # if tokens are exhausted, the waiter times out
        if waiter.terms.attempt is not None and waiter.terms.attempt.reopen:
            done_records.forget_if_expired(state, waiter.keys[0])  # it may have waited beside one
        record_latest_ends(state, waiter.keys)
        refusal = state.seal or check_options_allow_grant(state, waiter.keys, waiter.terms)
        if refusal is not None:
            refuse_waiter(state, waiter, refusal, out)
        else:
            grant_waiter(state, waiter, out)
            if waiter.terms.mode == "exclusive":
                continue
        _push_first_waiters_to_heap(state, waiter.keys, heads)


def _push_first_waiters_to_heap(state: State, keys: Iterable[str], heads: list[int]) -> None:
    for key in keys:
        queue = state.queues.get(key)
        if queue is not None:
            heappush(heads, next(iter(queue)))


def check_options_allow_grant(state: State, keys: tuple[str, ...], terms: Terms) -> Refused | None:
    """Return why the terms of a request forbid its grant although its keys are open, or None."""
    if terms is DEFAULT_TERMS:
        return None
    if terms.attempt is not None:
        if attempts.is_exempt_from_limits(state, terms.attempt):
            return None
        # At the levels that have refusing periods, an attempt that is not exempt finds no record.
        now_ms = state.cluster_time_ms
        if refusal := verification.check_missing_record(state.periods, terms.attempt, now_ms):
            return refusal
    if refusal := _check_room_to_close_keys(state, keys, terms):
        return refusal
    if terms.attempt is not None:
        return attempts.check_room_for_attempt_result(state, terms.attempt)
    if terms.require_clean and (key := find_unclean_key(state, keys)) is not None:
        return closed_key_refusal(in_doubt_view_of_unclean_key(state, key))
    return None


def _check_room_to_close_keys(state: State, keys: tuple[str, ...], terms: Terms) -> Refused | None:
    """Refuse an acquire that could add an in-doubt or delayed key beyond `in_doubt_max`. Recovering such a key stays allowed."""
    can_close = terms.on_unclean != "grant" or terms.attempt is not None
    count_max = state.limits.in_doubt_max
    is_full = state.records.is_enabled and len(state.closures) >= count_max
    if can_close and is_full and keys[0] not in state.closures:
        return limit_reached("in_doubt_max", count_max, "keys in doubt or delayed")
    return None


def find_unclean_key(state: State, keys: tuple[str, ...]) -> str | None:
    """Return the first of `keys` whose last hold ended uncleanly, or None."""
    return next((key for key in keys if state.history.has_unresolved_unclean_end(key)), None)


def _is_grantable(state: State, waiter: Waiter) -> bool:
    """Return whether a waiter heads all its queues, its keys are available, and its session is alive.

    The cleanup of a session past its deadline promotes the waiters behind this one.
    """
    if state.is_overdue(state.sessions[waiter.session]):
        return False
    number = waiter.number
    for key in waiter.keys:
        occupant = state.occupants.get(key)
        if occupant is not None and not can_share_or_recover_key(state, occupant, waiter.terms):
            return False
        if next(iter(state.queues[key])) != number:
            return False
    return True


def grant_waiter(state: State, waiter: Waiter, out: OutcomeList) -> None:
    """Turn a waiter into a holder and emit its grant."""
    dequeue(state, waiter)
    session = state.sessions[waiter.session]
    waited_ms = state.cluster_time_ms - waiter.since_ms
    hold, granted = grant(state, session, waiter, waiter.owner, waited_ms)
    if waiter.request_id is not None and session.requests is not None:
        by_id = session.requests.by_id
        fingerprint = by_id[waiter.request_id].fingerprint
        by_id[waiter.request_id] = build_stored_grant(fingerprint, hold, granted)
    out.append((waiter.attachment, granted))


# --- closed keys ------------------------------------------------------------------------------------------------------


def close_key(state: State, closure: Closure, changed: dict[str, None], out: OutcomeList) -> Steps:
    """Close a key and refuse the waiters that cannot get it. Add their keys to `changed`, for the caller to promote."""
    register_closed_key(state, closure)
    if closure.by == "in_doubt":
        keep_checkpoint_for_next_holder(state, closure.key, evictable=False)
    if closure.by != "delay":
        yield from refuse_waiters_of_closed_key(state, closure, changed, out)


def refuse_waiters_of_closed_key(
    state: State, closure: Closure, changed: dict[str, None], out: OutcomeList
) -> Steps:
    """Refuse the waiters of a closed key, except those that may recover it, and add their keys to `changed`."""
    for waiter in list(state.queues.get(closure.key, {}).values()):
        refusal = attempts.check_closed_key_refusal(state, closure, waiter.terms)
        if refusal is not None:
            refuse_waiter(state, waiter, refusal, out)
            changed.update(dict.fromkeys(waiter.keys))
        yield


def refuse_waiters_for_doubts_of_payments(state: State, out: OutcomeList) -> Steps:
    """Refuse the waiting attempts that may no longer take the doubt of their key, on the upgrade to format level 13."""
    changed: dict[str, None] = {}
    for waiter in list(state.waiters.values()):
        closure = state.closures.get(waiter.keys[0])
        if closure and (refusal := attempts.check_closed_key_refusal(state, closure, waiter.terms)):
            refuse_waiter(state, waiter, refusal, out)
            changed.update(dict.fromkeys(waiter.keys))
        yield
    yield from grant_unblocked_waiters(state, changed, out) or ()


def register_closed_key(state: State, closure: Closure) -> None:
    """Record a key as closed, and update the deadlines and usage counts."""
    if closure.by == "done" and state.records.is_enabled:
        state.history.unstore_unclean_end(closure.key)
        state.records.put_done(closure)
        return
    state.occupants[closure.key] = closure
    state.closures[closure.key] = closure
    state.note_changed_closure(closure.key)
    state.deadlines.schedule_key_reopening(closure)
    state.tally.closed[closure.by] += 1
    if closure.result is not None:
        state.tally.done_bytes += len(closure.result.encode())
        state.done[closure.token] = (*state.done.get(closure.token, ()), closure)
    elif closure.digest is not None:
        state.tally.attempts_in_doubt += 1
        state.tally.kept_bytes += closure.kept_bytes


def reopen_key(state: State, closure: Closure) -> None:
    """Reopen a closed key. The caller promotes its waiters."""
    if closure.by == "done" and state.records.is_enabled:
        state.records.delete(closure.key)
        return
    del state.occupants[closure.key]
    del state.closures[closure.key]
    state.note_changed_closure(closure.key)
    state.tally.closed[closure.by] -= 1
    if closure.result is not None:
        state.tally.done_bytes -= len(closure.result.encode())
        left = tuple([each for each in state.done[closure.token] if each is not closure])
        if left:
            state.done[closure.token] = left
        else:
            del state.done[closure.token]
    elif closure.digest is not None:
        state.tally.attempts_in_doubt -= 1
        state.tally.kept_bytes -= closure.kept_bytes


def migrate_to_stored_records(state: State) -> Steps:
    """Move stored results and records of uncleanly ended locks into `State.records`, on the upgrade to format level 7."""
    history, closures = state.history, []
    for closure in list(state.closures.values()):
        if closure.by == "done":
            reopen_key(state, closure)
            closures.append(closure)
        yield
    state.records.is_enabled = True
    for key in list(history.previous):
        history.store_if_unclean(key)
        yield
    for closure in closures:
        register_closed_key(state, closure)
        history.record_completed_key(closure.token, closure.key)
        yield
    state.deadlines.sweep()
