"""Redaction of responses: removes the lock keys that an identity may not read.

`rights` authorizes the requested key. These functions filter the other keys that appear in waiters, records and
deadlock cycles. A query that selects, orders or truncates must filter first, with `build_read_check`, or its result would
depend on the keys that it omits.
"""

from __future__ import annotations

from functools import partial
from typing import TYPE_CHECKING

import msgspec

from holdfast.table.queries.views import permit_all_keys
from holdfast_coordinator.access import Right

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable, Sequence

    from holdfast.protocol.history.history_views import ExplanationView
    from holdfast.protocol.views import DeadlockEdgeView, LockState, QueuedView
    from holdfast.table.outcomes import DetailedHolder
    from holdfast_coordinator.access import Identity


def build_read_check(identity: Identity) -> Callable[[str], bool]:
    """Return a function that tells whether `identity` may read a lock key."""
    if identity.can_access_all_keys(Right.READ):
        return permit_all_keys
    return partial(identity.can_access, Right.READ)


def filter_readable_keys(identity: Identity, keys: Iterable[str]) -> list[str]:
    """Return the lock keys that `identity` may read."""
    return [key for key in keys if identity.can_access(Right.READ, key)]


def redact_lock_state(identity: Identity, lock: LockState) -> LockState:
    """Return a lock's state without the waiters' keys that `identity` may not read."""
    if identity.can_access_all_keys(Right.READ):
        return lock
    waiters = [_redact_waiter(identity, waiter) for waiter in lock.waiters]
    return msgspec.structs.replace(lock, waiters=waiters)


def redact_holder(identity: Identity, holder: DetailedHolder) -> DetailedHolder:
    """Return a holder with only the keys that `identity` may read or force. It cannot force a hold that has any other key."""
    keys = [
        key
        for key in holder.keys
        if identity.can_access(Right.READ, key) or identity.can_access(Right.FORCE, key)
    ]
    return msgspec.structs.replace(holder, keys=tuple(keys))


def redact_explanation(identity: Identity, explanation: ExplanationView) -> ExplanationView:
    """Return a lock's explanation without the waiters' keys that `identity` may not read."""
    if identity.can_access_all_keys(Right.READ):
        return explanation
    waiters = [_redact_waiter(identity, waiter) for waiter in explanation.waiters]
    return msgspec.structs.replace(explanation, waiters=waiters)


def redact_deadlock_cycle(
    identity: Identity, cycle: Sequence[DeadlockEdgeView]
) -> list[DeadlockEdgeView]:
    """Return the steps of a deadlock cycle whose keys `identity` may acquire or read."""
    return [
        step
        for step in cycle
        if identity.can_access(Right.ACQUIRE, step.key) or identity.can_access(Right.READ, step.key)
    ]


def _redact_waiter[WaiterViewT: QueuedView](identity: Identity, waiter: WaiterViewT) -> WaiterViewT:
    return msgspec.structs.replace(waiter, keys=filter_readable_keys(identity, waiter.keys))
