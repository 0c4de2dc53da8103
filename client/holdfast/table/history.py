"""What is stored about holds and sessions that have ended. All of it is limited.

There are three stores: the last ended hold of each key (`previous`); how the hold of each token ended (for a repeated release,
and of a forced one also its keys and its floor, for a repeated force); and how each session ended. Rule: everything that is
dropped from `previous` is at or below `horizon`. So "none stored" is never mistaken for "there was none". This module does not
know sessions or locks, only names and numbers.
"""

from __future__ import annotations

from collections import deque
from heapq import heappush
from typing import Final

from msgspec.structs import replace

from holdfast.table.limits import Limits
from holdfast.table.outcomes import UNCLEAN, Ended, Previous
from holdfast.table.swept_heap import LEFT_OVERS_SLACK, SweptHeap

LOOKED_AT_PER_KEY: Final = 4
"""Outdated items of the heap, for each key whose hold ends."""

UNRANKED_MAX: Final = 2_000
"""Up to so many keys nothing says which is the oldest: that is found out in a millisecond once there are more."""


class History:
    __slots__ = (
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
        "unranked_max",
    )

    def __init__(self, limits: Limits) -> None:
        self.previous_max = limits.previous_max
        self.endings_max = limits.endings_max
        self.ended_sessions_max = limits.ended_sessions_max
        self.previous: dict[str, Previous] = {}
        self.previous_heap: SweptHeap[tuple[int, str]] | None = None  # until there are more keys
        self.unranked_max = min(UNRANKED_MAX, self.previous_max)
        self.horizon = 0
        self.endings: dict[int, tuple[str, Ended]] = {}
        self.ending_order: deque[int] = deque()
        self.forced: dict[int, tuple[tuple[str, ...], int]] = {}  # as long as in `endings`
        self.ended_sessions: dict[str, Ended] = {}
        self.ended_order: deque[str] = deque()

    def hold_ended(
        self,
        token: int,
        session: str,
        keys: tuple[str, ...],
        ended: Ended,
        floor: int | None = None,
        by_key: dict[str, Previous] | None = None,
    ) -> None:
        """Record the end of a hold. `by_key` gives each key its own record; keys missing from it keep the one they have."""
        previous, heap, endings = self.previous, self.previous_heap, self.endings
        ending = Previous(token, ended, floor)
        for key in keys if by_key is None else by_key:
            previous[key] = ending if by_key is None else by_key[key]
            if heap is not None:
                heappush(heap.items, (token, key))
        endings[token] = (session, ended)
        self.ending_order.append(token)
        if floor is not None:
            self.forced[token] = (keys, floor)
        while len(endings) > self.endings_max:
            oldest = self.ending_order.popleft()
            del endings[oldest]
            self.forced.pop(oldest, None)
        if heap is None:
            if len(previous) <= self.unranked_max:
                return
            heap = self._rank()
        while len(previous) > self.previous_max:
            self._drop_oldest(heap)
        if heap.aside or len(heap.items) > 2 * len(previous) + LEFT_OVERS_SLACK:
            heap.sweep(self._living, LOOKED_AT_PER_KEY * len(keys))

    def _rank(self) -> SweptHeap[tuple[int, str]]:
        """From now on the keys are known by the age of their last hold."""
        heap = self.previous_heap = SweptHeap()
        heap.items = sorted([(each.token, key) for key, each in self.previous.items()])
        return heap

    def is_unclean(self, key: str) -> bool:
        """Whether the last stored hold of `key` ended uncleanly, and no operator has checked it."""
        previous = self.previous.get(key)
        if previous is None or previous.resolved:
            return False
        return previous.ended in UNCLEAN if previous.unclean is None else previous.unclean

    def is_unfinished(self, key: str) -> bool:
        """Return whether the last stored hold of `key` failed, expired or was forced."""
        previous = self.previous.get(key)
        return previous is not None and (previous.failed or previous.ended in UNCLEAN)

    def resolve(self, key: str, token: int) -> bool:
        """An operator has checked the unclean end of this hold. False: it is not the last one of `key`, or ended cleanly."""
        previous = self.previous.get(key)
        if previous is None or previous.token != token or not self.is_unclean(key):
            return False
        self.previous[key] = replace(previous, resolved=True)
        return True

    def session_ended(self, session: str, ended: Ended) -> None:
        self.ended_sessions[session] = ended
        self.ended_order.append(session)
        while len(self.ended_sessions) > self.ended_sessions_max:
            del self.ended_sessions[self.ended_order.popleft()]

    def remember(self, key: str, previous: Previous) -> None:
        """As it was stored before: for a state that is read."""
        self.previous[key] = previous
        if self.previous_heap is not None:
            self.previous_heap.push((previous.token, key))
        elif len(self.previous) > self.unranked_max:
            self._rank()

    def forget_clean_ends(self, horizon: int) -> None:
        """Delete the records of clean ends: each such hold may have been followed by another one, up to `horizon`."""
        kept = [each for each in self.previous.items() if self.is_unfinished(each[0])]
        self.previous, self.previous_heap, self.horizon = {}, None, horizon
        for key, previous in kept:
            self.remember(key, previous)

    def _living(self, items: list[tuple[int, str]]) -> list[tuple[int, str]]:
        """Those whose hold is still the last one of its key."""
        found = self.previous.get
        return [each for each in items if (last := found(each[1])) and last.token == each[0]]

    def _drop_oldest(self, heap: SweptHeap[tuple[int, str]]) -> None:
        """Drop the key whose last hold has the smallest token; outdated items of the heap are skipped."""
        while True:
            item = heap.pop()
            if self._living([item]):
                del self.previous[item[1]]
                self.horizon = max(self.horizon, item[0])
                return
