"""The ranking of locks and the chains of waiting holders, computed from a listing. A node computes both in its lock table.

The pages of a listing are read one after another, so a cycle is only a probable deadlock.
"""

from __future__ import annotations

import re
from collections import defaultdict
from typing import TYPE_CHECKING, Final

import msgspec

from holdfast.protocol.views import HolderView, LockState, QueuedView

if TYPE_CHECKING:
    from collections.abc import Sequence

    from holdfast.table.queries.top import RankBy

CHAIN_LINKS_MAX: Final = 10
"""The holders that a chain follows. A person reads no longer one."""

_TASK_AFTER_NOTE: Final = re.compile(r" \(((?:task|thread) [0-9]+)\)\Z")


class RankedLock(msgspec.Struct, frozen=True):
    """One row of a ranking. `holder` is the oldest one, and `waited_ms` is that of the first waiter, if it is known."""

    key: str
    holder: HolderView | None
    waits_for: list[str]
    holder_count: int
    queue_length: int
    waited_ms: int | msgspec.UnsetType
    quietest: HolderView | msgspec.UnsetType
    """Of several listed holders, the one with the smallest part of its lease left."""


class Ranking(msgspec.Struct, frozen=True):
    """The first rows of a ranking of `ranked` locks. With `is_partial`, locks with later names were not listed."""

    locks: list[RankedLock]
    ranked: int
    is_partial: bool


class ChainLink(msgspec.Struct, frozen=True):
    """A lock, its oldest holder, and the keys for which that holder waits."""

    key: str
    holder: HolderView
    waits_for: list[str]


class Chain(msgspec.Struct, frozen=True):
    """Holders that each wait for the next. With `is_partial`, a wait for a lock that was not listed may be missing."""

    links: list[ChainLink]
    cycle: bool
    is_partial: bool


class Overview:
    """The listed locks that are held or waited for. With `is_partial`, the store has more."""

    def __init__(self, locks: Sequence[LockState], *, is_partial: bool) -> None:
        self._locks = {lock.key: lock for lock in locks}
        self._is_partial = is_partial
        self._waiters_by_session: dict[str, list[QueuedView]] = defaultdict(list)
        for lock in locks:
            for waiter in lock.waiters:
                self._waiters_by_session[waiter.session_ref].append(waiter)

    def rank(self, by: RankBy, limit: int) -> Ranking:
        """Return the locks with the longest queues, or those that have been held the longest."""

        def weigh(lock: LockState) -> tuple[int, int]:
            held_ms = (lock.holders[0].held_ms or 0) if lock.holders else 0
            return (lock.queue_length if by == "waiters" else 0), held_ms

        first = sorted(self._locks.values(), key=weigh, reverse=True)[:limit]
        return Ranking(list(map(self._build_row, first)), len(self._locks), self._is_partial)

    def trace_chain(self, start: LockState) -> Chain:
        """Follow the oldest holder of `start` to the first held lock for which it waits, and so on."""
        passed: dict[str, LockState] = {}
        lock = start if start.holders else None
        while lock is not None and lock.key not in passed and len(passed) < CHAIN_LINKS_MAX:
            passed[lock.key] = lock
            awaited = (self._locks.get(key) for key in self._list_awaited_keys(lock))
            lock = next((each for each in awaited if each is not None and each.holders), None)
        links = [
            ChainLink(each.key, each.holders[0], self._list_awaited_keys(each))
            for each in passed.values()
        ]
        has_returned = lock is not None and lock.key in passed
        is_cycle = has_returned and not any(map(_has_other_permits, passed.values()))
        return Chain(links, is_cycle, self._is_partial)

    def _build_row(self, lock: LockState) -> RankedLock:
        return RankedLock(
            key=lock.key,
            holder=lock.holders[0] if lock.holders else None,
            waits_for=self._list_awaited_keys(lock),
            holder_count=lock.holder_count or len(lock.holders),
            queue_length=lock.queue_length,
            waited_ms=lock.waiters[0].waited_ms if lock.waiters else msgspec.UNSET,
            quietest=min(lock.holders, key=_measure_lease_left)
            if len(lock.holders) > 1
            else msgspec.UNSET,
        )

    def _list_awaited_keys(self, lock: LockState) -> list[str]:
        """Return the keys of the first request that the oldest holder of `lock` has queued for other locks."""
        if not lock.holders:
            return []
        holder = lock.holders[0]
        for waiter in self._waiters_by_session.get(holder.session_ref, ()):
            if lock.key not in waiter.keys and _may_be_one_task(holder.context, waiter.context):
                return waiter.keys
        return []


def _measure_lease_left(holder: HolderView) -> float:
    return holder.remaining_ms / holder.ttl_ms if holder.ttl_ms else 1.0


def _may_be_one_task(context: str | None, other: str | None) -> bool:
    """Return whether two requests of a session may come from one task. One without a context may come from any."""
    return context is None or other is None or _name_task(context) == _name_task(other)


def _name_task(context: str) -> str:
    """Return `task 3` for `import (task 3)`, because each request of a task can have a note of its own."""
    found = _TASK_AFTER_NOTE.search(context)
    return context if found is None else found[1]


def _has_other_permits(lock: LockState) -> bool:
    """Return whether `lock` is a semaphore with further holders, any of which can let its waiter in."""
    return lock.holders[0].limit is not None and len(lock.holders) > 1
