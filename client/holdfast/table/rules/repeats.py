"""Idempotent acquires: outcomes are stored by request id and replayed to retries.

Invariant: a repeated request never acts twice and gets the same outcome. A request id is deleted when its client has
acknowledged up to it (integers), when its session ends, or when its wait was withdrawn because the caller had disconnected. In
the last case the caller had no outcome, and a repeat queues again. Refusals that have no session are in `refused_acquires.py`.
"""

from __future__ import annotations

from bisect import bisect_left, bisect_right, insort
from typing import Final

from holdfast.table.containers.steps import Steps, run_first_steps
from holdfast.table.entities import (
    AcquireOutcomeCache,
    Fingerprint,
    RequestId,
    Session,
    StoredAcquireOutcome,
    Waiter,
)
from holdfast.table.once.attempts import add_attempt_fields
from holdfast.table.once.doubts import without_kept_arguments
from holdfast.table.operations import Acquire, Origin
from holdfast.table.outcomes import Detached, Granted, Queued, Refused
from holdfast.table.rules.refusals import (
    field_conflict_refusal,
    limit_reached,
    not_held,
    wait_ended_refusal,
)
from holdfast.table.state import OutcomeList, State
from holdfast.table.stored_refusals import prepare_to_repeat
from holdfast.table.table import (
    dequeue,
    fence_of,
    grant_unblocked_waiters,
    queue_position,
    remaining_lease_ms,
    remember_refusal,
)

_ID_REUSED: Final = field_conflict_refusal(
    "request_id", "the request id was already used for a different request"
)


def acquire_retry_fingerprint(operation: Acquire) -> Fingerprint:
    """Return the fields that a retried acquire must repeat: all but `wait_ms`, `settled` and the arguments that `keep=` stores."""
    terms = operation.terms
    if terms.attempt is not None:
        terms = without_kept_arguments(terms)
    return (operation.keys, operation.ttl_ms, operation.owner, operation.context, terms)


def store_request_outcome(
    session: Session, request_id: RequestId, request: StoredAcquireOutcome
) -> None:
    """Store the outcome of a request in its session, for answering retries."""
    cache = session.requests
    if cache is None:
        cache = session.requests = AcquireOutcomeCache()
    cache.by_id[request_id] = request
    if isinstance(request_id, int):
        ids = cache.integer_ids
        if not ids or request_id > ids[-1]:
            ids.append(request_id)
        else:
            insort(ids, request_id)


def delete_request_outcome(session: Session, request_id: RequestId) -> None:
    """Delete the stored outcome of a request, so that its id can be reused."""
    cache = session.requests
    if cache is None or cache.by_id.pop(request_id, None) is None:
        return
    if isinstance(request_id, int):
        del cache.integer_ids[bisect_left(cache.integer_ids, request_id)]


def is_request_acknowledged(cache: AcquireOutcomeCache, request_id: RequestId) -> bool:
    """Return whether the client has acknowledged this request id, which may then never execute again."""
    return isinstance(request_id, int) and request_id <= cache.settled


def check_outcome_cache_capacity(state: State, cache: AcquireOutcomeCache) -> Refused | None:
    """Return a refusal if the session cannot store another request outcome, or None."""
    maximum = state.limits.request_ids_per_session_max
    if len(cache.by_id) >= maximum:
        return limit_reached("request_ids_per_session_max", maximum, "stored requests per session")
    return None


def delete_acknowledged_outcomes(
    state: State, session: Session, settled: int, out: OutcomeList
) -> Steps | None:
    """Delete the stored outcomes of integer request ids up to `settled`, which the client has acknowledged.

    Requests that are still waiting are cancelled, since the client would never receive their grant.
    """
    cache = session.requests
    if cache is None:
        cache = session.requests = AcquireOutcomeCache()
    if settled <= cache.settled:
        return None
    cache.settled = settled
    ids, by_id = cache.integer_ids, cache.by_id
    count = bisect_right(ids, settled)
    waiters = []
    for request_id in ids[:count]:
        waiter = by_id.pop(request_id).waiter
        if waiter is not None:
            waiters.append(waiter)
    del ids[:count]
    return (
        run_first_steps(_cancel_abandoned_waiters(state, session, waiters, out))
        if waiters
        else None
    )


def _cancel_abandoned_waiters(
    state: State, session: Session, waiters: list[Waiter], out: OutcomeList
) -> Steps:
    changed: dict[str, None] = {}
    refusal = wait_ended_refusal("the client abandoned the request by settling its id")
    for waiter in waiters:
        dequeue(state, waiter)
        if session.implicit and waiter.request_id is not None:
            del state.sessions[session.id]  # without a lease, the session would never expire
            remember_refusal(state, session.id, waiter.request_id, None, refusal)
        out.append((waiter.attachment, refusal))
        changed.update(dict.fromkeys(waiter.keys))
        yield
    yield from grant_unblocked_waiters(state, changed, out) or ()


def replay_refusal(state: State, operation: Acquire) -> Refused | None:
    """Return the answer to a repeat of a refused acquire that would have created its session, or None for any other acquire."""
    if operation.ttl_ms is None or operation.request_id is None:
        return None
    fingerprint = acquire_retry_fingerprint(operation)
    if (known := state.refused.find(operation.session, operation.request_id, fingerprint)) is None:
        return None
    refusal, is_same_request = known
    return prepare_to_repeat(state, refusal, operation.terms) if is_same_request else _ID_REUSED


def replay_outcome(
    state: State,
    origin: Origin,
    operation: Acquire,
    session: Session,
    request: StoredAcquireOutcome,
    out: OutcomeList,
) -> None:
    """Respond to a retried acquire with its stored outcome, or attach the retry to the queued waiter."""
    if request.fingerprint is not None and request.fingerprint != acquire_retry_fingerprint(
        operation
    ):
        out.append((origin, _ID_REUSED))
    elif request.waiter is not None:
        _redirect_waiter_to_retry(state, request.waiter, origin, operation.wait_ms, out)
    elif request.hold is not None:
        hold = request.hold
        if hold.ended is not None:
            out.append((origin, not_held(hold.ended)))
            return
        granted = Granted(
            hold.token,
            fence_of(state, hold),
            hold.keys,
            hold.terms.mode,
            session.id,
            remaining_lease_ms(state, session),
            request.previous,
            request.previous_horizon,
            request.checkpoints,
            hold.terms.limit,
        )
        if hold.terms.attempt is not None:
            granted = add_attempt_fields(state, hold, granted)
        out.append((origin, granted))
    elif request.refused is not None:
        out.append((origin, prepare_to_repeat(state, request.refused, operation.terms)))


def _redirect_waiter_to_retry(
    state: State, waiter: Waiter, origin: Origin, wait_ms: int, out: OutcomeList
) -> None:
    """Redirect a waiter's outcome to the newest retry, keeping its position in the queue."""
    out.append((waiter.attachment, Detached()))
    del state.attachments[waiter.attachment]
    waiter.attachment = origin
    state.attachments[origin] = waiter
    waiter.deadline_ms = max(waiter.deadline_ms, state.cluster_time_ms + wait_ms)
    out.append((origin, Queued(queue_position(state, waiter))))
