"""Read-only views of closed keys (delayed, in doubt or done), for refusals and listings."""

from __future__ import annotations

from holdfast.table.outcomes import ClosedView
from holdfast.table.records import Closure
from holdfast.table.state import State


def build_closed_key_view(state: State, closure: Closure) -> ClosedView:
    """Return a read-only view of a closed key, with the time left until it reopens."""
    remaining_ms = None
    if closure.deadline_ms is not None:
        remaining_ms = max(0, closure.deadline_ms - state.cluster_time_ms)
    return ClosedView(
        closure.key, closure.by, closure.token, closure.ended, remaining_ms, closure.result
    )


def in_doubt_view_of_unclean_key(state: State, key: str) -> ClosedView:
    """Return the in-doubt view with which a `require_clean` request is refused.

    The key is not actually closed. The caller has checked that its last hold ended uncleanly.
    """
    previous = state.history.last_hold(key)
    assert previous is not None
    return ClosedView(key, "in_doubt", previous.token, previous.ended, None)
