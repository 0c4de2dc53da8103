"""Recognizes a duplicate of finished work by reading the lock table, so that a leader can refuse it without a log entry.

Invariant: `find_refusal` changes nothing, and returns either None or the outcome that `lock_rules.acquire` would give.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from holdfast.table.limits.definitions import ELAPSED_MS_MAX
from holdfast.table.once import attempts, succession
from holdfast.table.rules.repeats import check_outcome_cache_capacity, is_request_acknowledged
from holdfast.table.rules.validation import check_acquire
from holdfast.wire import DONE_CODES

if TYPE_CHECKING:
    from holdfast.table.entities import Session
    from holdfast.table.operations import Acquire
    from holdfast.table.outcomes import Refused
    from holdfast.table.state import State


def find_refusal(state: State, operation: Acquire) -> Refused | None:
    """Return the `already_done` or `declined` of a new attempt whose key is done, or None if the log must decide the request."""
    attempt = operation.terms.attempt
    if attempt is None or state.seal is not None:
        return None
    if (done := state.records.find_done(attempt.key)) is None:
        return None
    if (done.deadline_ms or 0) <= state.cluster_time_ms + ELAPSED_MS_MAX:
        return None  # the time in the request's own entry could expire the record
    session = state.sessions.get(operation.session)
    if state.is_behind or session is None or not _is_new_request(state, session, operation):
        return None
    if check_acquire(operation, state.limits) or succession.check_attempt(
        state, session, attempt.key
    ):
        return None
    refusal = attempts.check_closed_key_refusal(state, done, operation.terms)
    return refusal if refusal is not None and refusal.code in DONE_CODES else None


def _is_new_request(state: State, session: Session, operation: Acquire) -> bool:
    """Return whether `session` accepts the request, and has no outcome for its id. An earlier copy may have been granted."""
    request_id, cache = operation.request_id, session.requests
    if request_id is None or session.implicit or operation.ttl_ms is not None:
        return False
    if isinstance(request_id, int) and request_id <= (operation.settled or 0):
        return False
    return cache is None or not (
        request_id in cache.by_id
        or is_request_acknowledged(cache, request_id)
        or check_outcome_cache_capacity(state, cache)
    )
