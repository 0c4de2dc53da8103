"""The property that everything ends, on a SQL or Redis store.

When the faults have stopped and the callers have ended, every key is free, done, pending or in doubt, and a new caller gets each
free one. The clients must still be open, because closing a session would end whatever it has stranded.

The check waits out the session of a dead process, and that of a lock with its own `ttl`. Clients of an older release are stopped
before it, so whatever they have stranded expires with their sessions.

It misses a leftover wait that reaches its own deadline while the check waits.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

import holdfast
from holdfast.stores.capabilities import REDIS, SQL_STORES
from holdfast_jepsen.live.processes import poll

if TYPE_CHECKING:
    from collections.abc import Collection

STORES: Final = (*SQL_STORES, REDIS.store)
LEASES: Final = 2
"""The number of leases within which the product ends what no caller has. No workload gives a lock a longer `ttl` of its own."""
GRACE_SECONDS: Final = 10.0
"""Further time for a busy machine, and for the leases of older clients. A stranded hold stays for ever, so it is still found."""
ENDED_STATES: Final = ("done", "declined", "pending", "in_doubt")
"""The reasons for which a key may stay closed. A declined key is done with a final error."""


def compute_patience(lease_seconds: float) -> float:
    """Return the seconds after the end of the callers by which nothing may be left, given their longest lease."""
    return LEASES * lease_seconds + GRACE_SECONDS


async def list_open_locks(client: holdfast.AsyncClient) -> list[holdfast.LockInfo]:
    """Return the state of every key that has a holder or a waiter."""
    page = await client.list_locks()
    locks = list(page.locks)
    while page.next is not None:
        page = await client.list_locks(after=page.next)
        locks += page.locks
    return locks


async def check(judge: holdfast.AsyncClient, keys: Collection[str], patience: float) -> list[str]:
    """Return the violations of the property among `keys`, after waiting up to `patience` seconds for holds and waits to end.

    The new caller may wait as long for a free key, because a store that has noticed a loss grants nothing until the lost leases
    are over. Only the first key that it does not get is reported.

    Other keys are ignored, because a server that the run has not started may have other users.
    """
    leftovers: list[str] = []

    async def is_nothing_left() -> bool:
        locks = [each for each in await list_open_locks(judge) if each.key in keys]
        leftovers[:] = [line for each in locks for line in _describe_leftovers(each)]
        return not leftovers

    if not await poll(is_nothing_left, patience):
        return [f"{patience:g} s after the callers have ended, {each}" for each in leftovers]
    for key in sorted(keys):
        if violation := await _visit(judge, key, patience):
            return [violation]
    return []


def _describe_leftovers(lock: holdfast.LockInfo) -> list[str]:
    holds = [f"{each.owner} still holds {lock.key} (token {each.token})" for each in lock.holders]
    return holds + [f"{each.owner} still waits for {lock.key}" for each in lock.waiters]


async def _visit(judge: holdfast.AsyncClient, key: str, wait: float) -> str | None:
    """Acquire and release `key` if it is free, and return the violation if that fails or the key is closed for another reason."""
    try:
        if (closure := (await judge.read_lock(key)).closed) is not None:
            return None if closure.by in ENDED_STATES else f"{key} stays closed by {closure.by}"
        async with judge.lock(key, wait=wait):
            return None
    except holdfast.NotAcquired as error:
        return f"a new caller does not get the free key {key}: {error}"
