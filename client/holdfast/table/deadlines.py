"""The expiry schedule of sessions, waiters, closed keys and Redis keys.

Items are ordered by deadline, then kind (session, wait, closure, Redis key), then id.

Sessions are renewed all the time, so their items are kept exact. Otherwise the entry that ends a long cleanup would meet a stale
item of every healthy session.

The other records are in a heap, in which the current item of each is the one whose time equals its `scheduled_ms`. Extending a
deadline leaves the heap alone; the item pops early and is pushed back. Shortening a deadline pushes a new item. Stale items are
swept once they outnumber current ones.
"""

from __future__ import annotations

from collections.abc import Callable, Generator, Mapping
from typing import Any, Final

from holdfast.table.containers.sorted_keys import SortedKeys
from holdfast.table.containers.swept_heap import STALE_ITEMS_SLACK, LazyDeletionHeap
from holdfast.table.entities import Closure, Occupant, RedisKey, Session, Waiter
from holdfast.table.redis.redis_keys import RedisKeyspace

SESSION: Final = 0
WAIT: Final = 1
CLOSURE: Final = 2
REDIS_KEY: Final = 3


SWEEP_ITEMS_PER_ENTRY: Final = 256
"""Stale heap items examined per log entry (about 0.1 ms). An entry creates at most 64 waiters."""

Item = tuple[int, int, str | int]
Expiring = Session | Waiter | Closure | RedisKey


class ExpirySchedule:
    """The expiry times of sessions, waiters, closed keys and Redis keys."""

    __slots__ = (
        "_closures",
        "_lookup_by_kind",
        "_redis",
        "_sessions",
        "_waiters",
        "heap",
        "leases",
    )

    def __init__(
        self,
        sessions: dict[str, Session],
        waiters: dict[int, Waiter],
        closures: dict[str, Closure],
        occupants: Mapping[str, Occupant],
        redis: RedisKeyspace,
    ) -> None:
        self._sessions = sessions
        self._waiters = waiters
        self._closures = closures
        self._redis = redis
        self.leases: SortedKeys[Item] = SortedKeys()
        self.heap: LazyDeletionHeap[Item] = LazyDeletionHeap()
        self.use_occupants(occupants)

    def use_occupants(self, occupants: Mapping[str, Occupant]) -> None:
        """Look Redis keys up in `occupants` from now on."""

        def find_redis_key(key: str) -> RedisKey | None:
            record = occupants.get(key)
            return record if type(record) is RedisKey else None

        self._lookup_by_kind: dict[int, Callable[[Any], Waiter | Closure | RedisKey | None]] = {
            WAIT: self._waiters.get,
            CLOSURE: self._closures.get,
            REDIS_KEY: find_redis_key,
        }

    def schedule_session_expiry(self, session: Session) -> None:
        """Schedule the expiry of a session, if its lease has started."""
        if session.deadline_ms is not None:
            self.leases.add((session.deadline_ms, SESSION, session.id))

    def cancel_session_expiry(self, session: Session) -> None:
        """Take a session out of the schedule, before it is deleted or its deadline changes."""
        if session.deadline_ms is not None:
            self.leases.discard((session.deadline_ms, SESSION, session.id))

    def schedule_waiter_timeout(self, waiter: Waiter) -> None:
        """Schedule the timeout of a waiter."""
        waiter.scheduled_ms = waiter.deadline_ms
        self.heap.push((waiter.deadline_ms, WAIT, waiter.number))

    def schedule_key_reopening(self, closure: Closure) -> None:
        """Schedule the reopening of a closed key, if it has a deadline."""
        if closure.deadline_ms is not None:
            closure.scheduled_ms = closure.deadline_ms
            self.heap.push((closure.deadline_ms, CLOSURE, closure.key))

    def schedule_redis_key_expiry(self, record: RedisKey) -> None:
        """Schedule the expiry of a Redis key, if it has a TTL."""
        if record.deadline_ms is not None:
            record.scheduled_ms = record.deadline_ms
            self.heap.push((record.deadline_ms, REDIS_KEY, record.key))

    def first(self) -> Item | None:
        """Return the earliest item, which may be stale, or None."""
        lease = self.leases.first()
        other = self.heap.first()
        if lease is None or other is None:
            return lease or other
        return min(lease, other)

    def find_due(self, now_ms: int) -> Generator[None, None, Expiring | None]:
        """Find the first record that is due at cluster time `now_ms`, in one step for each stale item before it.

        The generator returns the record, or None. The record stays first until it is removed or extended.
        """
        while (first := self.first()) is not None and first[0] <= now_ms:
            scheduled_ms, kind, name = first
            if kind == SESSION:
                return self._sessions[str(name)]
            record = self._lookup_by_kind[kind](name)
            is_current = record is not None and record.scheduled_ms == scheduled_ms
            if record is not None and is_current and (record.deadline_ms or 0) <= scheduled_ms:
                return record
            self.heap.pop()
            if record is not None and is_current and record.deadline_ms is not None:
                record.scheduled_ms = record.deadline_ms
                self.heap.push((record.deadline_ms, kind, name))
            yield
        return None

    def sweep(self, count: int = SWEEP_ITEMS_PER_ENTRY) -> None:
        """Examine `count` heap items if stale ones outnumber the current ones. Called after every log entry."""
        heap = self.heap
        if len(heap.items) <= STALE_ITEMS_SLACK and not heap.aside:  # too small to need sweeping
            return
        records = len(self._waiters) + len(self._closures) + self._redis.count
        if not heap.needs_no_sweep(records):
            heap.sweep(self._without_stale_deadlines, count)

    def _without_stale_deadlines(self, items: list[Item]) -> list[Item]:
        """Return the heap items that still match the scheduled time of their record.

        A key that is deleted and set again with the same deadline leaves equal items, of which one is enough.
        """
        found = self._lookup_by_kind
        return [
            item
            for item in dict.fromkeys(items)
            if (record := found[item[1]](item[2])) is not None and record.scheduled_ms == item[0]
        ]
