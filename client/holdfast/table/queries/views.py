"""Read-only views of the state of a key.

The views still contain secret session ids, which the API layer must hide.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from itertools import islice
from typing import Final

from msgspec.structs import replace

from holdfast.table.entities import Closure, Hold, Queue, Waiter
from holdfast.table.once.closed_views import build_closed_key_view
from holdfast.table.once.generations import find_generation
from holdfast.table.outcomes import (
    Blocker,
    ClosedView,
    DetailedHolder,
    Explanation,
    LockView,
    WaiterView,
)
from holdfast.table.overdue import read_checkpoint, read_last_hold, read_occupant
from holdfast.table.rules.deadlocks import blocking_holds
from holdfast.table.state import State
from holdfast.table.table import describe_holder, list_holders, read_visible_lease, visible_holds_on

WAITERS_EXPLAINED_MAX: Final = 100
"""The maximum number of waiters whose blockers are reported. Later waiters have the same blockers."""
BLOCKERS_MAX: Final = 100
"""The maximum number of blocking holds reported per waiter."""


_EMPTY_QUEUE: Final = Queue()


def permit_all_keys(_key: str) -> bool:
    """Permit every key: the `permits` argument for a caller whose reads are not restricted."""
    return True


def lock_view(state: State, key: str, shown_max: int | None) -> LockView:
    """Return the state of one key, listing at most `shown_max` holders and waiters each."""
    queue = state.queues.get(key, _EMPTY_QUEUE)
    found, more = list_holders(state, (key,), shown_max)
    waiters = [_waiter_view(state, each) for each in islice(queue.values(), shown_max)]
    return LockView(
        key,
        found,
        tuple(waiters),
        _closed_view(state, key),
        read_checkpoint(state, key),
        read_last_hold(state, key),
        more,
        len(queue) - len(waiters),
        find_generation(state, key),
    )


def list_holders_after(state: State, key: str, token: int, count_max: int) -> list[DetailedHolder]:
    """Return the oldest holders of `key` whose tokens are above `token`."""
    later = (each for each in visible_holds_on(state, key) if each.token > token)
    return [
        DetailedHolder(describe_holder(state, each), each.keys, read_visible_lease(state, each)[0])
        for each in islice(later, count_max)
    ]


def _closed_view(state: State, key: str) -> ClosedView | None:
    closure = read_occupant(state, key)
    if type(closure) is not Closure:
        return None
    view = build_closed_key_view(state, closure)
    if view.doubt and view.doubt.recovering:  # by an attempt whose session has ended
        return replace(view, doubt=replace(view.doubt, recovering=False))
    return view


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


def explain_key(
    state: State, key: str, shown_max: int | None, permits: Callable[[str], bool]
) -> Explanation:
    """Return the state of a key and the holds that block each waiter on keys that pass `permits`."""
    waiters = islice(state.queues.get(key, {}).values(), WAITERS_EXPLAINED_MAX)
    return Explanation(
        lock_view(state, key, shown_max),
        tuple([_list_waiter_blockers(state, waiter, permits) for waiter in waiters]),
    )


def find_permitted_blockers(
    state: State, waiter: Waiter, permits: Callable[[str], bool]
) -> Iterator[tuple[str, Hold]]:
    """Yield (key, hold) for each hold that blocks `waiter` on a key that passes `permits`."""
    keys = tuple(filter(permits, waiter.keys))
    return blocking_holds(state, replace(waiter, keys=keys))


def _list_waiter_blockers(
    state: State, waiter: Waiter, permits: Callable[[str], bool]
) -> tuple[Blocker, ...]:
    return tuple(
        [
            Blocker(key, hold.token, hold.session, hold.owner, hold.context)
            for key, hold in islice(find_permitted_blockers(state, waiter, permits), BLOCKERS_MAX)
        ]
    )
