"""Handlers for session, acquire and release operations, and for expiries.

Contract: a handler never raises, and appends exactly one final outcome to `out` (later, for an acquire that waits). It may
return remaining `Steps` for the caller to run. `machine.py` decides the order of handlers within an entry.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence
from typing import Final, cast

from holdfast import wire
from holdfast.table import outcomes
from holdfast.table.containers.steps import Steps, run_first_steps
from holdfast.table.deadlines import Expiring
from holdfast.table.endings import list_closures_after_hold
from holdfast.table.entities import (
    AcquireOutcomeCache,
    Closure,
    Hold,
    RedisKey,
    Session,
    SessionEnd,
    StoredAcquireOutcome,
    Waiter,
    build_stored_grant,
)
from holdfast.table.formats.levels import (
    ATTEMPTS_LEVEL,
    BOUNDED_REFUSALS_LEVEL,
    ORDERED_CLEANUP_LEVEL,
    REDIS_KEYS_LEVEL,
    REFUSED_ACQUIRES_LEVEL,
)
from holdfast.table.formats.record_store import DONE
from holdfast.table.limits import quotas
from holdfast.table.limits.definitions import REPORTED_CYCLE_EDGES_MAX, REPORTED_HOLDERS_MAX
from holdfast.table.once import attempts, done_records, doubts, succession
from holdfast.table.once.closed_views import build_refusal_view
from holdfast.table.operations import (
    Acquire,
    Barrier,
    Cancel,
    CloseSession,
    Malformed,
    OpenSession,
    Origin,
    Release,
    ReleaseOutcome,
    ReleaseWithError,
    ReleaseWithOutcome,
    RenewSession,
    Withdraw,
)
from holdfast.table.outcomes import Ended, Queued, Refused, Released, Renewed
from holdfast.table.redis import redis_rules
from holdfast.table.redis.redis_keys import SESSION_PREFIX
from holdfast.table.rules import refusals
from holdfast.table.rules.deadlocks import find_deadlock_cycle
from holdfast.table.rules.repeats import (
    acquire_retry_fingerprint,
    check_outcome_cache_capacity,
    delete_acknowledged_outcomes,
    delete_request_outcome,
    is_request_acknowledged,
    replay_outcome,
    replay_refusal,
    store_request_outcome,
)
from holdfast.table.rules.validation import (
    check_acquire,
    check_cancel,
    check_new_session_id,
    check_open_session,
    relax_for_retry,
)
from holdfast.table.state import OutcomeList, State
from holdfast.table.stored_refusals import prepare_to_store
from holdfast.table.table import (
    are_keys_available,
    check_options_allow_grant,
    check_tokens_not_exhausted,
    close_key,
    dequeue,
    end_hold,
    enqueue,
    grant,
    grant_unblocked_waiters,
    key_use_and_semaphore_limit,
    list_holders,
    longest_queue_length,
    refuse_waiter,
    remaining_lease_ms,
    remember_refusal,
    reopen_key,
)
from holdfast.wire import UNSTATED_FORMAT_LEVEL

CLOSE_OVERDRAFT_KEYS: Final = 512
"""The keys that closing sessions may clean up beyond the allowance, so that an ordinary close does not wait for a mass expiry."""

_CANCELLED_EARLY: Final = refusals.wait_ended_refusal("cancelled by its client before it arrived")

# --- sessions ---------------------------------------------------------------------------------------------------------


def open_session(state: State, origin: Origin, operation: OpenSession, out: OutcomeList) -> None:
    """Open a session, or confirm one that is already open with the same TTL."""
    refusal = check_open_session(operation, state.limits)
    session = state.find_open_session(operation.session)
    if refusal is not None and session is not None and state.limits_revision:
        refusal = check_open_session(operation, relax_for_retry(state.limits))
    if refusal is None and session is None:
        refusal = _check_can_open_session(state, operation.session)
        if refusal is None and state.limits.quotas:
            refusal = quotas.check_session_quota(state, operation.owner)
    elif refusal is None and session is not None and session.implicit:
        refusal = refusals.field_conflict_refusal(
            "session", "the id is in use by an implicit session; choose another"
        )
    elif refusal is None and session is not None and session.ttl_ms != operation.ttl_ms:
        refusal = refusals.field_conflict_refusal(
            "ttl_ms", f"the session is already open with ttl_ms={session.ttl_ms}"
        )
    if refusal is not None:
        out.append((origin, refusal))
        return
    created = session is None
    if session is None:
        deadline_ms = state.cluster_time_ms + operation.ttl_ms
        session = Session(operation.session, operation.ttl_ms, operation.owner, False, deadline_ms)
        state.sessions[session.id] = session
        state.deadlines.schedule_session_expiry(session)
        if state.limits.quotas:
            quotas.adjust_session_usage(state, session, 1)
    cluster_id = succession.compare_cluster_ids(state, operation, created)
    left_ms, level = remaining_lease_ms(state, session), _find_stated_level(state)
    opened = outcomes.SessionOpened(session.id, session.ttl_ms, left_ms, created, cluster_id, level)
    out.append((origin, opened))


def renew_session(state: State, origin: Origin, operation: RenewSession, out: OutcomeList) -> None:
    """Restart the lease of a session, unless it has ended."""
    session = state.find_open_session(operation.session)
    if session is None:
        out.append((origin, _refuse_missing_session(state, operation.session)))
    else:
        restart_lease(state, origin, session, out)


def restart_lease(state: State, origin: Origin, session: Session, out: OutcomeList) -> None:
    """Restart a lease and answer its renewal."""
    if session.deadline_ms is not None:
        state.move_deadline(session, state.cluster_time_ms + session.ttl_ms)
    cluster_id = succession.tell_cluster_id(state, session)
    forced = tuple(session.forced or ())
    out.append((origin, Renewed(session.ttl_ms, forced, cluster_id, _find_stated_level(state))))


def _find_stated_level(state: State) -> int:
    """Return the format level that a session is told. Lower levels occur only in replays, whose outcomes must not change."""
    return max(state.level, UNSTATED_FORMAT_LEVEL)


def close_session(
    state: State, origin: Origin, operation: CloseSession, out: OutcomeList
) -> Steps | None:
    """Close a session and release its holds. Closing it again succeeds without effect."""
    session = state.find_open_session(operation.session)
    if session is not None:
        released = tuple(session.holds)
        out.append((origin, outcomes.Closed(released)))
        if session.implicit and len(released) == 1 and not session.waiters:
            return _release_hold(state, session.holds[released[0]], out)
        return run_first_steps(
            end_session(state, session, "released", out, None, CLOSE_OVERDRAFT_KEYS)
        )
    if state.find_session_end(operation.session) == "released":
        out.append((origin, outcomes.Closed(())))
    else:
        out.append((origin, _refuse_missing_session(state, operation.session)))
    return None


def end_session(
    state: State,
    session: Session,
    ended: Ended,
    out: OutcomeList,
    records: Iterable[Hold | Waiter] | None = None,
    overdraft: int = 0,
) -> Steps:
    """End a session unless it has ended before, and clean up `records`, or else as many as the allowance and `overdraft` cover.

    A session that has more records stays overdue, and `cleanup.py` continues with it after the other overdue records.
    """
    if session.ended is None:
        quotas.adjust_session_usage(state, session, -1)
        state.totals.expired_sessions += ended == "expired"
    ended = session.ended = session.ended or ended
    if session.fixed_end is None and state.level >= ORDERED_CLEANUP_LEVEL:
        _fix_session_end(state, session)
    if not state.is_overdue(session):  # a close makes it overdue
        state.move_deadline(session, state.cluster_time_ms)
    session.requests = None
    changed: dict[str, None] = {}
    for record in _take_remains(state, session, overdraft) if records is None else records:
        state.cleanup_allowance -= len(record.keys)
        if type(record) is Hold:
            end_hold(state, session, record, ended)
            yield from close_keys_after_hold(state, record, ended, changed, out)
        else:
            dequeue(state, record)
            changed.update(dict.fromkeys(record.keys))
            out.append((record.attachment, refusals.session_ended(ended)))
        yield
    if not (session.holds or session.waiters):
        remove_session(state, session, ended)
    else:
        state.is_behind = True
        state.move_deadline(session, state.cluster_time_ms)  # other overdue records go first
    yield from grant_unblocked_waiters(state, changed, out) or ()


def _fix_session_end(state: State, session: Session) -> None:
    """Note that a session has ended at its deadline, or else that it ends now, after all others that await the cleanup."""
    if state.is_overdue(session):
        session.fixed_end = session.end
        return
    if state.is_behind:
        state.closes_while_behind += 1
    session.fixed_end = SessionEnd(state.cluster_time_ms, state.closes_while_behind, session.id)


def _take_remains(state: State, session: Session, overdraft: int) -> Iterator[Hold | Waiter]:
    """Yield the waiters and then the holds of an ended session, oldest first: at least one, and more while the allowance lasts."""
    waiters = session.waiters or {}
    if session.remains is None:  # finding the first item of a dict is slow after many deletions
        session.remains = [*reversed(session.holds.values()), *reversed(waiters.values())]
    while session.remains:
        record = session.remains.pop()
        if record.ended is None if type(record) is Hold else record.number in waiters:
            yield record
            if state.cleanup_allowance + overdraft <= 0:
                return


def close_keys_after_hold(
    state: State,
    hold: Hold,
    ended: Ended,
    changed: dict[str, None],
    out: OutcomeList,
    outcome: ReleaseOutcome | None = None,
) -> Steps:
    """Close the keys of an ended hold if its `on_unclean` policy or its attempt requires that.

    Keys whose waiters may now be grantable are added to `changed`.
    """
    changed.update(dict.fromkeys(hold.keys))
    closures = list_closures_after_hold(state, hold, ended, outcome)
    if hold.terms.attempt is not None:
        doubts.erase_kept_arguments(state, hold)
    for closure in closures:
        yield from close_key(state, closure, changed, out)


def remove_session(state: State, session: Session, ended: Ended) -> None:
    """Delete a session that has no holds or waiters left, and record how it ended."""
    del state.sessions[session.id]
    state.deadlines.cancel_session_expiry(session)
    if state.limits.quotas:
        quotas.adjust_session_usage(state, session, -1)
    state.history.session_ended(session.id, ended)


def _refuse_missing_session(state: State, session: str) -> Refused:
    ended = state.find_session_end(session)
    return refusals.no_such_session() if ended is None else refusals.session_ended(ended)


def _check_can_open_session(state: State, session: str) -> Refused | None:
    """Return a refusal if a session with this id cannot be opened, or None."""
    refusal = check_new_session_id(session)
    if refusal is not None:
        return refusal
    if (ended := state.find_session_end(session)) is not None:
        return refusals.session_ended(ended)
    if len(state.sessions) >= state.limits.sessions_max:
        return refusals.limit_reached("sessions_max", state.limits.sessions_max, "sessions")
    return None


# --- acquire ----------------------------------------------------------------------------------------------------------


def acquire(state: State, origin: Origin, operation: Acquire, out: OutcomeList) -> Steps | None:
    """Validate an acquire, then replay its stored outcome or grant, queue or refuse it."""
    session = state.find_open_session(operation.session)
    refusal = check_acquire(operation, state.limits)
    if refusal is not None and state.limits_revision and _is_retry(session, operation):
        refusal = check_acquire(operation, relax_for_retry(state.limits))
    if refusal is None and (session is None or operation.ttl_ms is not None):
        refusal = replay_refusal(state, operation)
        if refusal is None and (refusal := _check_acquire_session(state, operation, session)):
            _remember_if_sessionless(state, operation, refusal)
    if refusal is not None:
        out.append((origin, refusal))
        return None
    if session is not None and operation.settled is not None:
        steps = delete_acknowledged_outcomes(state, session, operation.settled, out)
        if steps is not None:
            return _drop_acknowledged_then_acquire(steps, state, origin, operation, session, out)
    _replay_or_acquire(state, origin, operation, session, out)
    return None


def _is_retry(session: Session | None, operation: Acquire) -> bool:
    cache = None if session is None else session.requests
    return cache is not None and operation.request_id in cache.by_id


def _drop_acknowledged_then_acquire(
    steps: Steps,
    state: State,
    origin: Origin,
    operation: Acquire,
    session: Session,
    out: OutcomeList,
) -> Steps:
    """Finish deleting acknowledged requests, then process the acquire."""
    yield from steps
    _replay_or_acquire(state, origin, operation, session, out)


def _replay_or_acquire(
    state: State, origin: Origin, operation: Acquire, session: Session | None, out: OutcomeList
) -> None:
    request_id = operation.request_id
    refusal: Refused | None = None
    if session is not None:
        cache = session.requests
        if request_id is not None and cache is not None:
            request = cache.by_id.get(request_id)
            if request is not None:
                replay_outcome(state, origin, operation, session, request, out)
                return
            if is_request_acknowledged(cache, request_id):
                detail = "the request id was already settled (acknowledged); use a higher one"
                refusal = refusals.field_conflict_refusal("request_id", detail)
            elif len(cache.by_id) >= state.limits.request_ids_per_session_max:
                refusal = check_outcome_cache_capacity(state, cache)
        if session.implicit:
            refusal = refusals.field_conflict_refusal(
                "session", "an implicit session allows only one acquire; use a new id"
            )
        if refusal is not None:
            _remember_if_sessionless(state, operation, refusal)
            out.append((origin, refusal))
            return
    refusal = _grant_or_enqueue(state, origin, operation, session, out)
    if refusal is not None:
        if request_id is not None and session is not None:
            stored = prepare_to_store(state, refusal)
            request = StoredAcquireOutcome(acquire_retry_fingerprint(operation), refused=stored)
            store_request_outcome(session, request_id, request)
        else:
            _remember_if_sessionless(state, operation, refusal)
        out.append((origin, refusal))


def _remember_if_sessionless(state: State, operation: Acquire, refusal: Refused) -> None:
    """Remember the refusal of a repeatable acquire that would have created its session. An ended session refuses by itself."""
    request_id = operation.request_id
    if operation.ttl_ms is not None and request_id is not None and refusal.ended is None:
        fingerprint = acquire_retry_fingerprint(operation)
        remember_refusal(state, operation.session, request_id, fingerprint, refusal)


def _check_acquire_session(
    state: State, operation: Acquire, session: Session | None
) -> Refused | None:
    """Return a refusal if an acquire cannot use the session that it names, or None.

    An acquire with `ttl_ms` must create its session or retry the request that did. Any other needs an open session.
    """
    if operation.ttl_ms is None:
        return _refuse_missing_session(state, operation.session) if session is None else None
    if session is None:
        if state.level >= REDIS_KEYS_LEVEL and operation.session.startswith(SESSION_PREFIX):
            return redis_rules.STALE_READ  # a Redis port built it before the level rose
        return _check_can_open_session(state, operation.session)
    if not session.implicit or operation.request_id is None:
        return refusals.field_conflict_refusal(
            "session", "ttl_ms creates a new session, but this session id is in use"
        )
    return None


def _grant_or_enqueue(
    state: State, origin: Origin, operation: Acquire, session: Session | None, out: OutcomeList
) -> Refused | None:
    """Grant or queue a new acquire request, or return its refusal."""
    if state.seal is not None:
        return state.seal
    keys, terms = operation.keys, operation.terms
    if terms.attempt and (refusal := succession.check_attempt(state, session, terms.attempt.key)):
        return refusal
    owner = operation.owner
    if owner is None and session is not None:
        owner = session.owner
    is_grantable = are_keys_available(state, keys, terms)
    if state.records.counts[DONE]:
        for key in keys:
            if state.records.find_done(key) is not None:
                done_records.forget_if_expired(state, key)
                if (done := state.records.find_done(key)) is not None:
                    is_grantable = is_grantable and attempts.may_take_over_in_doubt_key(
                        state, done, terms
                    )
    refusal = (
        check_options_allow_grant(state, keys, terms)
        if is_grantable
        else _check_can_wait(state, operation, session, owner)
    )
    if refusal is None:
        refusal = _check_acquire_capacity(state, keys, owner, is_grantable)
    if refusal is not None:
        return refusal
    if session is None:  # an implicit session; validation has ensured that ttl_ms is set
        session = Session(operation.session, operation.ttl_ms or 0, operation.owner, True, None)
        state.sessions[session.id] = session
    request_id = operation.request_id
    if is_grantable:
        hold, granted = grant(state, session, operation, owner, 0)
        out.append((origin, granted))
        if request_id is not None:
            request = build_stored_grant(acquire_retry_fingerprint(operation), hold, granted)
            store_request_outcome(session, request_id, request)
        return None
    waiter, position = enqueue(state, session, operation, owner, origin)
    out.append((origin, Queued(position)))
    if request_id is not None:
        store_request_outcome(
            session,
            request_id,
            StoredAcquireOutcome(acquire_retry_fingerprint(operation), waiter=waiter),
        )
    return None


def _check_can_wait(
    state: State, operation: Acquire, session: Session | None, owner: str | None
) -> Refused | None:
    """Return the refusal of a request that cannot be granted now, or None if it may wait."""
    keys, terms = operation.keys, operation.terms
    if terms.attempt is not None and (
        refusal := attempts.check_holder_digest_matches(state, terms.attempt)
    ):
        return refusal
    delay: Closure | None = None
    for key in keys:
        closure = state.find_closure(key)
        if closure is not None:
            if refusal := attempts.check_closed_key_refusal(state, closure, terms):
                return refusal
            if closure.by == "delay":
                delay = delay or closure
        is_key_held_or_awaited, limit = key_use_and_semaphore_limit(state, key)
        if is_key_held_or_awaited and limit != terms.limit:
            return refusals.limit_conflict_refusal(limit)
    if operation.wait_ms == 0:
        is_bounded = state.level >= BOUNDED_REFUSALS_LEVEL
        found, more = list_holders(state, keys, REPORTED_HOLDERS_MAX if is_bounded else None)
        state.effort += len(found)
        if delay is not None and not found:
            return refusals.closed_key_refusal(build_refusal_view(state, delay))
        return refusals.key_held_refusal(found, longest_queue_length(state, keys), more)
    if session is not None and (cycle := find_deadlock_cycle(state, session, operation, owner)):
        state.totals.deadlocks += 1
        if state.level >= BOUNDED_REFUSALS_LEVEL and len(cycle) > REPORTED_CYCLE_EDGES_MAX:
            cycle = (*cycle[: REPORTED_CYCLE_EDGES_MAX - 1], cycle[-1])  # keep the closing edge
        return refusals.deadlock_refusal(cycle)
    return None


def _check_acquire_capacity(
    state: State, keys: tuple[str, ...], owner: str | None, is_grantable: bool
) -> Refused | None:
    limits = state.limits
    if state.keys_in_use + len(keys) > limits.keys_held_max:
        return refusals.limit_reached(
            "keys_held_max", limits.keys_held_max, "keys held or waited for"
        )
    if limits.quotas:
        refusal = quotas.check_key_quota(state, keys, owner, waiting=not is_grantable)
        if refusal is not None:
            return refusal
    if is_grantable:
        return check_tokens_not_exhausted(state)
    if len(state.waiters) >= limits.waiters_max:
        return refusals.limit_reached("waiters_max", limits.waiters_max, "waiters")
    if longest_queue_length(state, keys) >= limits.waiters_per_key_max:
        return refusals.limit_reached(
            "waiters_per_key_max", limits.waiters_per_key_max, "waiters for one key"
        )
    return None


# --- release, cancel, withdraw ----------------------------------------------------------------------------------------


def release(state: State, origin: Origin, operation: Release, out: OutcomeList) -> Steps | None:
    """Release a hold and grant its keys to waiters. A retried release gets the original response."""
    token = operation.token
    hold = state.holds.get(token)
    if hold is not None and hold.session == operation.session:
        out.append((origin, Released(token)))
        if type(operation) is Release:
            return _release_hold(state, hold, out)
        if type(operation) is ReleaseWithError:
            hold.error = wire.to_error_label(operation.error)
        return _release_hold(state, hold, out, cast("ReleaseWithOutcome", operation).outcome)
    session, ended = state.history.endings.get(token, (None, None))
    if _acknowledge_forced_token(state, operation.session, token):
        out.append((origin, refusals.not_held("forced")))
    elif session != operation.session:
        out.append((origin, refusals.not_held(None)))
    elif ended == "released":
        out.append((origin, Released(token)))
    else:
        out.append((origin, refusals.not_held(ended)))
    return None


def _acknowledge_forced_token(state: State, session_id: str, token: int) -> bool:
    """Stop reporting a force-released token to its session, and return whether it was being reported.

    The session keeps the token until this call, even if the history has evicted the hold.
    """
    session = state.find_open_session(session_id)
    if session is None or session.forced is None or token not in session.forced:
        return False
    session.forced.remove(token)
    return True


def _release_hold(
    state: State, hold: Hold, out: OutcomeList, outcome: ReleaseOutcome | None = None
) -> Steps | None:
    session = state.sessions[hold.session]
    end_hold(state, session, hold, "released", outcome=outcome)
    if session.implicit:
        remove_session(state, session, "released")
    if outcome is not None or hold.terms.attempt is not None:
        return run_first_steps(_close_keys_and_grant_waiters(state, hold, out, outcome))
    return grant_unblocked_waiters(state, hold.keys, out) if state.queues else None


def _close_keys_and_grant_waiters(
    state: State, hold: Hold, out: OutcomeList, outcome: ReleaseOutcome | None
) -> Steps:
    changed: dict[str, None] = {}
    yield from close_keys_after_hold(state, hold, "released", changed, out, outcome)
    yield from grant_unblocked_waiters(state, changed, out) or ()


def cancel(state: State, origin: Origin, operation: Cancel, out: OutcomeList) -> Steps | None:
    """Cancel an acquire by request id, removing its waiter or releasing its hold.

    An unknown id is stored as cancelled: the acquire may still be in flight and must have no effect when it arrives.
    """
    session, request_id = state.find_open_session(operation.session), operation.request_id
    if refusal := check_cancel(operation):
        out.append((origin, refusal))
        return None
    if session is None:
        if state.find_session_end(operation.session) is None:
            remember_refusal(state, operation.session, request_id, None, _CANCELLED_EARLY)
        out.append((origin, _refuse_missing_session(state, operation.session)))
        return None
    cache = session.requests or AcquireOutcomeCache()
    request = cache.by_id.get(request_id)
    if request is None:
        is_over = is_request_acknowledged(cache, request_id)
        refusal = None if is_over else check_outcome_cache_capacity(state, cache)
        if refusal is None and not is_over:
            stored = StoredAcquireOutcome(None, refused=_CANCELLED_EARLY)
            store_request_outcome(session, request_id, stored)
        if refusal is None and session.implicit:  # it leaves no trace if its wait ends
            remember_refusal(state, session.id, request_id, None, _CANCELLED_EARLY)
        out.append((origin, refusal or outcomes.Cancelled(None)))
    elif (waiter := request.waiter) is not None:
        out.append((origin, outcomes.Cancelled(None)))
        refuse_waiter(state, waiter, refusals.wait_ended_refusal("cancelled by its client"), out)
        if session.implicit and state.level < REFUSED_ACQUIRES_LEVEL:
            state.history.session_ended(session.id, "released")
        return grant_unblocked_waiters(state, waiter.keys, out)
    elif request.hold is not None and request.hold.ended is None:
        out.append((origin, outcomes.Cancelled(request.hold.token)))
        return _release_hold(
            state, request.hold, out, "unused" if state.level >= ATTEMPTS_LEVEL else None
        )
    else:
        out.append((origin, outcomes.Cancelled(None)))
    return None


def withdraw(state: State, origin: Origin, operation: Withdraw, out: OutcomeList) -> Steps | None:
    """Remove the waiter of a disconnected caller, and grant any waiters that it blocked."""
    waiter = state.attachments.get(Origin(operation.node, operation.boot, operation.sequence))
    out.append((origin, outcomes.Withdrawn(waiter is not None)))
    if waiter is None:
        return None
    _withdraw_waiter(state, waiter, out)
    return grant_unblocked_waiters(state, waiter.keys, out)


def _withdraw_waiter(state: State, waiter: Waiter, out: OutcomeList) -> None:
    """Remove a disconnected caller's waiter and free its request id. A retry joins the end of the queue."""
    session = state.sessions[waiter.session]
    dequeue(state, waiter)
    if waiter.request_id is not None:
        delete_request_outcome(session, waiter.request_id)
    if session.implicit:
        del state.sessions[session.id]
    out.append((waiter.attachment, outcomes.Withdrawn(True)))


def withdraw_all_waiters(state: State, out: OutcomeList) -> None:
    """Remove all waiters without granting any, as when every caller has disconnected."""
    for waiter in list(state.waiters.values()):
        _withdraw_waiter(state, waiter, out)


def withdraw_waiters_of_restarted_nodes(
    state: State, newer_boots: Sequence[Origin], out: OutcomeList
) -> Steps:
    """Remove the waiters that lost their connection in a node restart and have no request id to retry with.

    All of them are removed before any waiter is promoted. Time 0: two such waiters are in one queue, the first blocked by another
    key. Time 1: the first is removed; a promotion now would grant the key to the second one, whose caller is disconnected too.
    """
    changed: dict[str, None] = {}
    boots = {origin.node: origin.boot for origin in newer_boots}
    for waiter in list(state.waiters.values()):
        attachment = waiter.attachment
        if waiter.request_id is None and attachment.boot < boots.get(attachment.node, 0):
            _withdraw_waiter(state, waiter, out)
            changed.update(dict.fromkeys(waiter.keys))
            yield
    yield from grant_unblocked_waiters(state, changed, out) or ()


# --- the rest ---------------------------------------------------------------------------------------------------------


def acknowledge_read_barrier(
    _state: State, origin: Origin, _operation: Barrier, out: OutcomeList
) -> None:
    """Acknowledge a read barrier without changing the state."""
    out.append((origin, outcomes.Passed()))


def refuse_malformed(_state: State, origin: Origin, operation: Malformed, out: OutcomeList) -> None:
    """Refuse an operation that could not be decoded."""
    out.append((origin, refusals.bad_request("operation", operation.reason)))


def expire_due_record(state: State, record: Expiring, out: OutcomeList) -> Steps | None:
    """Expire a session or Redis key, time out a waiter, or reopen a closed key whose deadline has passed."""
    if type(record) is Session:
        state.cleanup_allowance -= not (record.holds or record.waiters)
        return run_first_steps(end_session(state, record, "expired", out))
    state.cleanup_allowance -= len(record.keys) if type(record) is Waiter else 1
    if type(record) is Waiter:
        state.totals.wait_timeouts += state.seal is None
        refusal = state.seal or refusals.wait_ended_refusal("waited in vain")
        refuse_waiter(state, record, refusal, out)
        return grant_unblocked_waiters(state, record.keys, out)
    if type(record) is RedisKey:
        redis_rules.end_key(state, record, "expired")
        return grant_unblocked_waiters(state, (record.key,), out)
    reopen_key(state, record)
    if record.by == "done":
        done_records.append_forgotten_event(state, record.key, record.token)
    return grant_unblocked_waiters(state, (record.key,), out)
