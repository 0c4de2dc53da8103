"""Handlers that change the lease or the holder of a lock whose session was created for that lock alone (an implicit session).

Each handler appends one outcome to `out`, and never raises. Both operations name a token, so they cannot affect a later holder of
the key. The Redis port uses these operations below format level 6.
"""

from __future__ import annotations

from holdfast.table.entities import Hold, Session
from holdfast.table.operations import Acquire, Origin, ReplaceHold, SetLease
from holdfast.table.outcomes import Refused, Renewed
from holdfast.table.rules.lock_rules import remove_session
from holdfast.table.rules.refusals import field_conflict_refusal, not_held
from holdfast.table.rules.validation import check_acquire, check_new_session_id
from holdfast.table.state import OutcomeList, State
from holdfast.table.table import check_tokens_not_exhausted, end_hold, grant, remaining_lease_ms


def set_lease(state: State, origin: Origin, operation: SetLease, out: OutcomeList) -> None:
    """Reset the lease of a hold to `ttl_ms` from now, which may shorten it."""
    hold = _find_implicit_session_hold(state, operation.session, operation.token)
    if isinstance(hold, Refused):
        out.append((origin, hold))
        return
    session = state.sessions[hold.session]
    refusal = check_acquire(Acquire(hold.keys, session.id, operation.ttl_ms), state.limits)
    if refusal is None and operation.deadline_ms not in (None, session.deadline_ms):
        refusal = field_conflict_refusal(
            "deadline_ms", "the lease changed concurrently; read it again"
        )
    if refusal is not None:
        out.append((origin, refusal))
        return
    session.ttl_ms = operation.ttl_ms
    state.move_deadline(session, state.cluster_time_ms + operation.ttl_ms)
    out.append((origin, Renewed(remaining_lease_ms(state, session))))


def replace_hold(state: State, origin: Origin, operation: ReplaceHold, out: OutcomeList) -> None:
    """Transfer the keys of a hold to a new holder atomically.

    Waiters are bypassed. Quotas are not checked, since the number of held keys stays the same.
    """
    hold = _find_implicit_session_hold(state, operation.session, operation.token)
    if isinstance(hold, Refused):
        out.append((origin, hold))
        return
    request = Acquire(
        hold.keys,
        operation.successor,
        operation.ttl_ms,
        owner=operation.owner,
        context=operation.context,
    )
    refusal = (
        check_acquire(request, state.limits)
        or _check_session_id_unused(state, operation.successor)
        or state.seal
        or check_tokens_not_exhausted(state)
    )
    if hold.terms.attempt is not None:
        refusal = field_conflict_refusal(
            "token", "the hold of a `once` attempt cannot be transferred"
        )
    if refusal is not None:
        out.append((origin, refusal))
        return
    before = state.sessions[hold.session]
    end_hold(state, before, hold, "released")
    remove_session(state, before, "released")
    session = Session(operation.successor, operation.ttl_ms, operation.owner, True, None)
    state.sessions[session.id] = session
    _, granted = grant(state, session, request, operation.owner, 0)
    out.append((origin, granted))


def _find_implicit_session_hold(state: State, session: str, token: int) -> Hold | Refused:
    """Return the exclusive lock with `token` if its session is `session` and exists for that lock alone, or else a refusal."""
    hold = state.holds.get(token)
    if hold is None or hold.session != session:
        ended_session, ended = state.history.endings.get(token, (None, None))
        return not_held(ended if ended_session == session else None)
    if not state.sessions[session].implicit or hold.terms.mode != "exclusive":
        return field_conflict_refusal(
            "session", "the operation requires an exclusive hold with an implicit session"
        )
    return hold


def _check_session_id_unused(state: State, session: str) -> Refused | None:
    if session in state.sessions or session in state.history.ended_sessions:
        return field_conflict_refusal(
            "successor", "the session id was already used; choose a new one"
        )
    return check_new_session_id(session)
