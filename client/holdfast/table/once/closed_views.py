"""Read-only views of closed keys (delayed, in doubt or done), for refusals and listings."""

from __future__ import annotations

from typing import TYPE_CHECKING

from msgspec import UNSET

from holdfast import wire
from holdfast.table.entities import Closure, DoubtDetails
from holdfast.table.formats.levels import DOUBT_DETAILS_LEVEL
from holdfast.table.once.moment import Moment
from holdfast.table.outcomes import ClosedBy, ClosedView
from holdfast.wire import DoubtView

if TYPE_CHECKING:
    from holdfast.table.state import State


def classify_closed_key(state: Moment, closure: Closure) -> ClosedBy:
    """Classify the key of `closure` as done, declined, pending, delayed or in doubt. An overdue pending key is in doubt."""
    if closure.result is not None:
        is_error = closure.result.startswith(wire.ERROR_RESULT_PREFIX)
        return "declined" if is_error and state.level >= DOUBT_DETAILS_LEVEL else "done"
    check_at_ms = None if closure.details is None else closure.details.check_at_ms
    return "pending" if (check_at_ms or 0) > state.cluster_time_ms else closure.by


def build_refusal_view(state: Moment, closure: Closure) -> ClosedView:
    """Summarize a done, in-doubt or delayed key for a refused acquire. A pending key shows as pending even when overdue."""
    by = "pending" if closure.is_pending else classify_closed_key(state, closure)
    remaining_ms = _time_until(state, closure.deadline_ms)
    return ClosedView(closure.key, by, closure.token, closure.ended, remaining_ms, closure.result)


def build_closed_key_view(state: Moment, closure: Closure) -> ClosedView:
    """Return a read-only view of a done, in-doubt or delayed key, including the time until the key can be acquired again."""
    head = (closure.key, classify_closed_key(state, closure), closure.token, closure.ended)
    remaining_ms = _time_until(state, closure.deadline_ms)
    if (details := closure.details) is None:
        return ClosedView(*head, remaining_ms, closure.result)
    doubt = build_doubt_view(state, closure.key, details)
    holder = (details.owner, details.context, details.ended_wall_ms)
    return ClosedView(*head, remaining_ms, None, *holder, doubt)


def build_doubt_view(state: Moment, key: str, details: DoubtDetails) -> DoubtView:
    """Convert the stored `details` of an in-doubt key to their response form, in which timestamps become ages."""
    now_ms = state.cluster_time_ms
    return DoubtView(
        now_ms - details.body_ended_ms,
        details.error,
        details.arguments,
        _time_until(state, details.check_at_ms),
        details.later_attempts,
        None if details.later_ms is None else now_ms - details.later_ms,
        details.later_wall_ms,
        details.later_error,
        key in state.recoveries,
        details.note or UNSET,
        details.note == "" or UNSET,
    )


def _time_until(state: Moment, deadline_ms: int | None) -> int | None:
    return None if deadline_ms is None else max(0, deadline_ms - state.cluster_time_ms)


def in_doubt_view_of_unclean_key(state: State, key: str) -> ClosedView:
    """Return the in-doubt view with which a `require_clean` request is refused.

    The key is not actually closed. The caller has checked that its last hold ended uncleanly.
    """
    previous = state.history.last_hold(key)
    assert previous is not None
    return ClosedView(key, "in_doubt", previous.token, previous.ended, None)
