"""Read-only views of the state of a key.

The views still contain secret session ids, which the API layer must hide.
"""

from __future__ import annotations

from itertools import islice
from typing import Final

from holdfast.table.closed_views import build_closed_key_view
from holdfast.table.deadlocks import blocking_holds
from holdfast.table.outcomes import Blocker, Durations, Explanation, LockView, WaiterView
from holdfast.table.records import Queue, Waiter
from holdfast.table.state import State
from holdfast.table.table import list_holders

WAITERS_EXPLAINED_MAX: Final = 100
"""The maximum number of waiters whose blockers are reported. Later waiters have the same blockers."""
RECORDS_EXPLAINED_MAX: Final = 4_096
"""The number of recent events searched for a key's wait and hold times, which takes up to 20 ms."""
BLOCKERS_MAX: Final = 100
"""The maximum number of blocking holds reported per waiter."""


_EMPTY_QUEUE: Final = Queue()


def lock_view(state: State, key: str, shown_max: int | None) -> LockView:
    """Return the state of one key, listing at most `shown_max` holders and waiters each."""
    closure, queue = state.find_closure(key), state.queues.get(key, _EMPTY_QUEUE)
    found, more = list_holders(state, (key,), shown_max)
    waiters = [_waiter_view(state, each) for each in islice(queue.values(), shown_max)]
    return LockView(
        key,
        found,
        tuple(waiters),
        None if closure is None else build_closed_key_view(state, closure),
        state.checkpoints.get(key),
        state.history.last_hold(key),
        more,
        len(queue) - len(waiters),
    )


def _waiter_view(state: State, waiter: Waiter) -> WaiterView:
    now_ms = state.cluster_time_ms
    return WaiterView(
        waiter.session,
        waiter.owner,
        waiter.keys,
        waiter.terms.mode,
        max(0, waiter.deadline_ms - now_ms),
        waiter.terms.limit,
        waiter.context,
        now_ms - waiter.since_ms,
    )


def explain_key(state: State, key: str, shown_max: int | None) -> Explanation:
    """Return the state of a key, the holds that block each waiter, and recent wait and hold times."""
    waiters = islice(state.queues.get(key, {}).values(), WAITERS_EXPLAINED_MAX)
    waited, held = [], []
    log = state.event_log
    since = max(log.first_revision, log.last_revision + 1 - RECORDS_EXPLAINED_MAX)
    for record in log.events_of_key(key, since - 1):
        if record.kind == "granted":
            waited.append(record.waited_ms or 0)
        elif record.kind == "ended":
            held.append(record.held_ms or 0)
    return Explanation(
        lock_view(state, key, shown_max),
        tuple([_list_waiter_blockers(state, waiter) for waiter in waiters]),
        _summarize_durations(waited),
        _summarize_durations(held),
        since,
    )


def _list_waiter_blockers(state: State, waiter: Waiter) -> tuple[Blocker, ...]:
    return tuple(
        [
            Blocker(key, hold.token, hold.session, hold.owner, hold.context)
            for key, hold in islice(blocking_holds(state, waiter), BLOCKERS_MAX)
        ]
    )


def _summarize_durations(values: list[int]) -> Durations:
    if not values:
        return Durations(0, 0, 0)
    values.sort()
    return Durations(len(values), values[(len(values) - 1) // 2], values[-1])
