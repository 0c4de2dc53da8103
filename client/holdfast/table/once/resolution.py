"""Decides whether an operator's `resolve` request may reopen a key or mark it as done. Shared by the lock table and SQL stores."""

from __future__ import annotations

from typing import NamedTuple

from holdfast.table.entities import Closure
from holdfast.table.once.doubts import repeats_operator_result
from holdfast.table.once.moment import Moment
from holdfast.table.operations import ResolveDone, ResolveIfUnchanged, ResolveWithNewIdempotencyKey
from holdfast.table.outcomes import UNCLEAN, Previous, is_unresolved_unclean_end
from holdfast.wire import PendingState


class ResolveDecision(NamedTuple):
    """The changes that an operator's `resolve` request should make to one key."""

    target: Closure | Previous | None = None
    """The closure or ended hold that the operator resolves, or None if nothing changes."""
    marks_last_hold: bool = False
    """Whether the last hold of the key is to be marked as resolved."""
    is_repeat: bool = False
    """Whether the key already has the operator's result, so that the request succeeds without a change."""


def decide_resolution(
    token: int, result: str | None, closure: Closure | None, last: Previous | None, *, is_held: bool
) -> ResolveDecision:
    """Decide whether an operator may reopen the key that was locked with `token`, or mark the key as done with `result`.

    `closure` is the key's done, in-doubt or delay record, and `last` describes the key's last lock. If `closure` is None, reopening
    requires that the last lock ended uncleanly and is unresolved, whereas a result is accepted for any unfinished work.
    """
    if result is not None and closure and repeats_operator_result(closure, result, token):
        return ResolveDecision(is_repeat=True)
    if result is not None and is_held:
        return ResolveDecision()
    named = last if last and last.token == token else None
    is_unclean = named is not None and is_unresolved_unclean_end(named)
    if closure and closure.token == token:
        return ResolveDecision(closure, is_unclean)
    is_unfinished = closure is None and named and (named.failed or named.ended in UNCLEAN)
    is_resolvable = is_unclean if result is None else is_unfinished
    return ResolveDecision(named, is_unclean) if is_resolvable else ResolveDecision()


def classify_pending(state: Moment, closure: Closure | None) -> PendingState:
    """Return whether the key with the record `closure` is pending, overdue or neither."""
    if closure is None or closure.details is None or closure.details.check_at_ms is None:
        return "no"
    return "yes" if closure.details.check_at_ms > state.cluster_time_ms else "overdue"


def decide_condition(
    operation: ResolveIfUnchanged,
    decision: ResolveDecision,
    closure: Closure | None,
    last: Previous | None,
    generation: int | None,
    pending: PendingState,
) -> bool | None:
    """Return True if `operation` is in effect already, False if the key is not as it expects, and None to apply `decision`.

    `last` is None while the key is held, and `generation` is the version of its idempotency key. The token is not enough:

        time 0  the operator reads a payment in doubt, with token 17 and no outcome
        time 1  a lookup records `Paid`, and fails to book it; the token stays 17
        time 2  the operator's request arrives, and would discard `Paid`

    Nor is the outcome enough: a lookup that finds `Processing` records none, and changes only `pending`.
    """
    if decision.is_repeat:
        return True
    if decision.target is None and _is_reopened(operation, closure, last, generation):
        return True
    found = "" if closure is None else closure.result or closure.note or ""
    if found != operation.recorded or _has_pending_changed(operation.pending, pending):
        return False
    return None


def _has_pending_changed(seen: PendingState | None, now: PendingState) -> bool:
    """Return whether a key's pending state differs from the one that was `seen`, other than by the passing of time."""
    if seen is None:
        return False
    has_become_due = seen == "yes" and now == "overdue"
    return now != seen and not has_become_due


def _is_reopened(
    operation: ResolveIfUnchanged,
    closure: Closure | None,
    last: Previous | None,
    generation: int | None,
) -> bool:
    """Return whether the key is as an earlier copy of `operation` would have left it by reopening it."""
    request = operation.request
    is_renewed = generation == request.token
    if type(request) is ResolveWithNewIdempotencyKey:
        return is_renewed
    if type(request) is ResolveDone or is_renewed or closure is not None or last is None:
        return False
    # An operator's result has a token of its own, above that of the last hold.
    return last.token == request.token or (last.token < request.token and operation.recorded != "")
