"""Bounded records of ended holds and sessions.

Three mappings are kept: the last ended hold of each key (`previous`); how each token's hold ended, to answer a retried release
or force-release; and how each session ended. From format level 7 on, an unresolved unclean end is in `StoredRecords` instead of
`previous`, so that clean ends of other keys cannot evict it. The end of a Redis key is not, because many expire on purpose.

A mapping that is larger than a lowered limit keeps its size.

Invariant: every token evicted from `previous` is at or below `horizon`, so "not retained" can be distinguished from "never
held".
"""

from __future__ import annotations

from collections import deque
from heapq import heappush
from typing import Final

from msgspec.structs import replace

from holdfast.table.containers.swept_heap import STALE_ITEMS_SLACK, LazyDeletionHeap
from holdfast.table.formats.record_store import UNCLEAN_END
from holdfast.table.formats.stored_records import StoredRecords
from holdfast.table.limits.definitions import Limits
from holdfast.table.outcomes import UNCLEAN, Ended, Previous, is_unresolved_unclean_end

SWEEP_ITEMS_PER_KEY: Final = 4
"""Stale heap items examined for each key whose hold ends."""

EVICTION_HEAP_THRESHOLD: Final = 2_000
"""The number of keys above which the eviction heap is built, which takes about a millisecond."""


class HoldAndSessionEndHistory:
    """Bounded records of how recent holds and sessions ended."""

    __slots__ = (
        "completed",
        "ended_order",
        "ended_sessions",
        "ended_sessions_max",
        "ending_order",
        "endings",
        "endings_max",
        "forced",
        "horizon",
        "previous",
        "previous_heap",
        "previous_max",
        "records",
        "unclean_max",
        "unranked_max",
    )

    def __init__(self, limits: Limits, records: StoredRecords) -> None:
        self.records = records
        self.previous: dict[str, Previous] = {}
        self.previous_heap: LazyDeletionHeap[tuple[int, str]] | None = None  # built on demand
        self.horizon = 0
        self.endings: dict[int, tuple[str, Ended]] = {}
        self.ending_order: deque[int] = deque()
        self.forced: dict[int, tuple[tuple[str, ...], int]] = {}  # evicted with `endings`
        self.completed: dict[int, tuple[str, ...]] = {}  # likewise; from format level 7 on
        self.ended_sessions: dict[str, Ended] = {}
        self.ended_order: deque[str] = deque()
        self.set_limits(limits)

    def set_limits(self, limits: Limits) -> None:
        """Apply new limits on the number of ended holds and sessions that are remembered."""
        self.previous_max = limits.previous_max
        self.endings_max = limits.endings_max
        self.ended_sessions_max = limits.ended_sessions_max
        self.unclean_max = limits.unclean_max
        self.unranked_max = min(EVICTION_HEAP_THRESHOLD, self.previous_max)
        if self.previous_heap is None and len(self.previous) > self.unranked_max:
            self._build_eviction_heap()

    def last_hold(self, key: str) -> Previous | None:
        """Return how the last hold of a key ended, or None if that is not retained."""
        return self.previous.get(key) or self.records.find_unclean_end(key)

    def record_hold_end(
        self,
        token: int,
        session: str,
        keys: tuple[str, ...],
        ended: Ended,
        floor: int | None = None,
        by_key: dict[str, Previous] | None = None,
    ) -> None:
        """Record the end of a hold. `by_key` gives each key its own record; keys missing from it keep the one they have."""
        self._record_token_end(token, session, keys, ended, floor)
        if by_key is None:
            by_key = dict.fromkeys(keys, Previous(token, ended, floor))
        elif self.records.is_enabled:
            unclean = {key: end for key, end in by_key.items() if is_unresolved_unclean_end(end)}
            for key, end in unclean.items():
                self._store_unclean_end(key, end)
            by_key = {key: end for key, end in by_key.items() if key not in unclean}
        self._record_last_holds(token, by_key)

    def record_completed_key(self, token: int, key: str) -> None:
        """Remember a key that a hold has marked as done, for as long as its `complete` can be retried."""
        if token in self.endings:
            self.completed[token] = (*self.completed.get(token, ()), key)

    def store_if_unclean(self, key: str) -> None:
        """Move the record of the last lock on `key` to the record store, if that lock ended uncleanly and is unresolved."""
        if is_unresolved_unclean_end(end := self.previous[key]):
            self._store_unclean_end(key, end)

    def unstore_unclean_end(self, key: str) -> None:
        """Move any unclean-end record of `key` into `previous`, so that the record store can hold the key's result instead."""
        if (end := self.records.find_unclean_end(key)) is not None:
            self._record_last_holds(end.token, {key: end})

    def _store_unclean_end(self, key: str, end: Previous) -> None:
        records = self.records
        count_max = max(self.unclean_max, records.counts[UNCLEAN_END])
        self.previous.pop(key, None)
        records.put_unclean_end(key, end)
        if records.counts[UNCLEAN_END] > count_max:
            self.horizon = max(self.horizon, records.drop_first(UNCLEAN_END).token)

    def record_redis_key_end(self, key: str, ending: Previous) -> None:
        """Record how the lock on a Redis key ended. A force-release is also indexed by token, to answer a retried request.

        The token may be indexed already, because Redis keys that were migrated from one multi-key lock share a token.
        """
        if ending.floor is not None and ending.token not in self.endings:
            self._record_token_end(ending.token, "", (key,), ending.ended, ending.floor)
        self._record_last_holds(ending.token, {key: ending})

    def _record_token_end(
        self, token: int, session: str, keys: tuple[str, ...], ended: Ended, floor: int | None
    ) -> None:
        endings = self.endings
        endings[token] = (session, ended)
        self.ending_order.append(token)
        if floor is not None:
            self.forced[token] = (keys, floor)
        if len(endings) > self.endings_max:
            oldest = self.ending_order.popleft()
            del endings[oldest]
            self.forced.pop(oldest, None)
            self.completed.pop(oldest, None)

    def _record_last_holds(self, token: int, by_key: dict[str, Previous]) -> None:
        previous, heap = self.previous, self.previous_heap
        if self.records.counts[UNCLEAN_END]:
            for key in by_key:
                if key not in previous and self.records.find_unclean_end(key):
                    self.records.delete(key)
        count_before = len(previous)
        previous.update(by_key)
        if heap is not None:
            for key in by_key:
                heappush(heap.items, (token, key))
        else:
            if len(previous) <= self.unranked_max:
                return
            heap = self._build_eviction_heap()
        while len(previous) > self.previous_max and len(previous) > count_before:
            self._evict_oldest_key_record(heap)
        if heap.aside or len(heap.items) > 2 * len(previous) + STALE_ITEMS_SLACK:
            heap.sweep(self._without_stale_heap_items, SWEEP_ITEMS_PER_KEY * len(by_key))

    def _build_eviction_heap(self) -> LazyDeletionHeap[tuple[int, str]]:
        """Build the eviction heap, which orders keys by the token of their last hold."""
        heap = self.previous_heap = LazyDeletionHeap()
        heap.items = sorted([(each.token, key) for key, each in self.previous.items()])
        return heap

    def has_unresolved_unclean_end(self, key: str) -> bool:
        """Return whether the last recorded hold of `key` ended uncleanly and is still unresolved."""
        previous = self.last_hold(key)
        return previous is not None and is_unresolved_unclean_end(previous)

    def is_unfinished(self, key: str) -> bool:
        """Return whether the last stored hold of `key` failed, expired or was forced."""
        previous = self.last_hold(key)
        return previous is not None and (previous.failed or previous.ended in UNCLEAN)

    def resolve(self, key: str, token: int) -> bool:
        """Mark the unclean end of a hold as resolved. Return False if it is not the last hold of `key` or ended cleanly."""
        previous = self.last_hold(key)
        if previous is None or previous.token != token or not is_unresolved_unclean_end(previous):
            return False
        resolved = replace(previous, resolved=True)
        if key in self.previous:
            self.previous[key] = resolved
        else:
            self._record_last_holds(token, {key: resolved})
        return True

    def session_ended(self, session: str, ended: Ended) -> None:
        """Record how a session ended, evicting the oldest records beyond the limit."""
        self.ended_sessions[session] = ended
        self.ended_order.append(session)
        if len(self.ended_sessions) > self.ended_sessions_max:
            del self.ended_sessions[self.ended_order.popleft()]

    def restore_last_hold_record(self, key: str, previous: Previous) -> None:
        """Reinsert the record of a key's last hold, as when loading a snapshot."""
        self.previous[key] = previous
        if self.previous_heap is not None:
            self.previous_heap.push((previous.token, key))
        elif len(self.previous) > self.unranked_max:
            self._build_eviction_heap()

    def forget_clean_ends(self, horizon: int) -> None:
        """Delete the records of cleanly ended holds after a restore, since unknown holds up to `horizon` may have followed."""
        kept = [each for each in self.previous.items() if self.is_unfinished(each[0])]
        self.previous, self.previous_heap, self.horizon = {}, None, horizon
        for key, previous in kept:
            self.restore_last_hold_record(key, previous)

    def _without_stale_heap_items(self, items: list[tuple[int, str]]) -> list[tuple[int, str]]:
        """Return the heap items whose token is still the last hold of their key."""
        found = self.previous.get
        return [each for each in items if (last := found(each[1])) and last.token == each[0]]

    def _evict_oldest_key_record(self, heap: LazyDeletionHeap[tuple[int, str]]) -> None:
        """Drop the key whose last hold has the smallest token; outdated items of the heap are skipped."""
        while True:
            item = heap.pop()
            if self._without_stale_heap_items([item]):
                del self.previous[item[1]]
                self.horizon = max(self.horizon, item[0])
                return
