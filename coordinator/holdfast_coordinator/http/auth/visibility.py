"""Which keys an identity may see in a response.

Rule: a key that an identity may not read is removed from everything that it gets: among the keys of a waiter or a record, as the
key of another hold, in a listing. Pure. `rights` has checked before whether it may read the key that it asks about.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, TypeVar

import msgspec

from holdfast_coordinator.access import Right

if TYPE_CHECKING:
    from collections.abc import Iterable, Sequence

    from holdfast.protocol.history_views import ExplanationView
    from holdfast.protocol.views import BlockedView, LockState, QueuedView
    from holdfast_coordinator.access import Identity

Queued = TypeVar("Queued", bound="QueuedView")


def keys_shown(identity: Identity, keys: Iterable[str]) -> list[str]:
    return [key for key in keys if identity.may(Right.READ, key)]


def lock_shown(identity: Identity, lock: LockState) -> LockState:
    if identity.may_all(Right.READ):
        return lock
    waiters = [_queued(identity, waiter) for waiter in lock.waiters]
    return msgspec.structs.replace(lock, waiters=waiters)


def explanation_shown(identity: Identity, explanation: ExplanationView) -> ExplanationView:
    if identity.may_all(Right.READ):
        return explanation
    waiters = []
    for waiter in explanation.waiters:
        waits_for = [each for each in waiter.waits_for if identity.may(Right.READ, each.key)]
        waiters.append(msgspec.structs.replace(_queued(identity, waiter), waits_for=waits_for))
    return msgspec.structs.replace(explanation, waiters=waiters)


def cycle_shown(identity: Identity, cycle: Sequence[BlockedView]) -> list[BlockedView]:
    """Of a circle, the steps at keys that the caller may lock or read; its own step is among them."""
    return [
        step
        for step in cycle
        if identity.may(Right.ACQUIRE, step.key) or identity.may(Right.READ, step.key)
    ]


def _queued(identity: Identity, waiter: Queued) -> Queued:
    return msgspec.structs.replace(waiter, keys=keys_shown(identity, waiter.keys))
