"""Keeps results out of the refusals that are stored for retries, because a refusal can outlive any retention.

From format level 12 on, a stored `already_done` or `declined` names only the key and the token of its result. A retry gets the
result from the key's own record. If that record was replaced, as by a payment's lookup, the retry gets what a new request would,
provided that the code is the same. Otherwise the refusal keeps its code, but has no `closed` field at all: clients would take a
`closed` without a result for the result `null`.
"""

from __future__ import annotations

from msgspec.structs import replace

from holdfast.table.containers.steps import Steps
from holdfast.table.entities import Closure, Hold
from holdfast.table.formats.levels import REFUSAL_RETENTION_LEVEL
from holdfast.table.once.attempts import check_closed_key_refusal
from holdfast.table.operations import Terms
from holdfast.table.outcomes import Refused
from holdfast.table.refused_acquires import without_result
from holdfast.table.state import State


def prepare_to_store(state: State, refusal: Refused) -> Refused:
    """Return the form in which the refusal of an acquire is stored."""
    return without_result(refusal) if state.level >= REFUSAL_RETENTION_LEVEL else refusal


def prepare_to_repeat(state: State, stored: Refused, terms: Terms) -> Refused:
    """Return the answer to the retry of an acquire whose stored refusal is `stored`."""
    view = stored.closed
    if view is None or view.by not in ("done", "declined") or view.result is not None:
        return stored
    done = _find_done_record(state, view.key)
    if done is not None and done.token == view.token:
        return replace(stored, closed=replace(view, result=done.result))
    current = None if done is None else check_closed_key_refusal(state, done, terms)
    if current is not None and current.code == stored.code:
        return current
    detail = f"{stored.detail}, but the key no longer has that result; send a new request"
    return replace(stored, detail=detail, closed=None)


def remove_stored_results(state: State) -> Steps:
    """Remove the results from all stored refusals, on the upgrade to format level 12."""
    yield from state.refused.remove_results()
    for session in state.sessions.values():
        yield
        if session.requests is None:
            continue
        for request in session.requests.by_id.values():
            if request.refused is not None:
                request.refused = without_result(request.refused)
            yield


def _find_done_record(state: State, key: str) -> Closure | None:
    """Return the unexpired done record of a key, even while a payment's lookup holds the key, or None."""
    record = state.find_occupant(key)
    if type(record) is Hold:
        record = record.reopened
    if type(record) is not Closure or record.key != key or record.by != "done":
        return None
    return None if state.is_overdue(record) else record
