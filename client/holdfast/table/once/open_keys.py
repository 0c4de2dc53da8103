"""The index of the open keys (pending or in doubt), from which listings take a page without a scan.

The index is derived: no decision reads it, and no snapshot contains it. The first listing builds it. From then on the table only
notes which keys have changed, and the next listing sorts them in, a step at a time.

Invariant: once `update` has returned True, and until the table changes, each open key is in the group that `classify_open_key`
names, and in no other.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping
from heapq import heappop, heappush, merge
from itertools import takewhile
from operator import methodcaller
from typing import TYPE_CHECKING, Final, Literal, Protocol

from holdfast.table.containers.sorted_keys import SortedKeys

if TYPE_CHECKING:
    from holdfast.table.entities import Closure

Group = Literal["pending", "doubts", "checks"]

GROUPS_BY_FILTER: Final[dict[str | None, tuple[Group, ...]]] = {
    "pending": ("pending",),
    "in_doubt": ("doubts", "checks"),
    "doubts": ("doubts",),
    "checks": ("checks",),
}
"""The groups that a listing shows, for each value of its `by` or `due` that selects only open keys."""

KEYS_PER_STEP: Final = 500
"""The keys that one step sorts in, which takes about two milliseconds."""

BACKLOG_SLACK: Final = 10_000
"""Keeps a small index from being dropped for a few changes."""


class IndexedState(Protocol):
    """The part of the lock table's `State` that the index uses."""

    cluster_time_ms: int
    open_keys: OpenKeyIndex | None

    @property
    def closures(self) -> Mapping[str, Closure]:
        """The closed keys that are in memory."""

    @property
    def recoveries(self) -> Mapping[str, Closure]:
        """The doubts that running attempts have taken over."""


def classify_open_key(closure: Closure, now_ms: int) -> Group | None:
    """Return whether an open key can wait (`pending`) or which kind of lookup it needs now. Return None for any other key."""
    if closure.by != "in_doubt":
        return None
    if (details := closure.details) is None or details.check_at_ms is None:
        return "doubts"
    if details.check_at_ms > now_ms:
        return "pending"
    return "doubts" if details.note else "checks"


class OpenKeyIndex:
    """The open keys of a lock table, by group and in key order."""

    __slots__ = ("_changed", "_groups", "_timers", "_unsorted")

    def __init__(self, state: IndexedState) -> None:
        # A list, because a set would take too long to build.
        self._unsorted = [*state.recoveries, *state.closures]
        self._unsorted.reverse()
        self._changed: set[str] = set()
        self._groups: dict[str, SortedKeys[str]] = {
            each: SortedKeys() for each in ("pending", "doubts", "checks")
        }
        self._timers: list[tuple[int, str]] = []
        """A heap of check times. An outdated one is dropped when it is due."""

    def note_change(self, state: IndexedState, key: str) -> None:
        """Note that the record of `key` has changed. If the notes pile up, as on a node that nobody asks, drop the index."""
        self._changed.add(key)
        # Sorting in a changed key takes about four times as long as adding a key to a new index.
        if 4 * len(self._changed) + len(self._timers) > 3 * len(state.closures) + BACKLOG_SLACK:
            state.open_keys = None

    def update(self, state: IndexedState) -> bool:
        """Sort in some of the keys that have changed or become due, and return whether the index is current."""
        unsorted, timers = self._unsorted, self._timers
        for _ in range(KEYS_PER_STEP):
            if unsorted or self._changed:
                key = unsorted.pop() if unsorted else self._take_out(self._changed.pop())
                if (check_at_ms := self._sort_in(state, key)) is not None:
                    heappush(timers, (check_at_ms, key))
            elif timers and timers[0][0] <= state.cluster_time_ms:
                self._sort_in(state, self._take_out(heappop(timers)[1]))
            else:
                return True
        return False

    def _take_out(self, key: str) -> str:
        for keys in self._groups.values():
            keys.discard(key)
        return key

    def _sort_in(self, state: IndexedState, key: str) -> int | None:
        """Add `key` to its present group, if it has one. Return its check time if that is still to come."""
        closure = state.recoveries.get(key) or state.closures.get(key)
        if closure is None or (group := classify_open_key(closure, state.cluster_time_ms)) is None:
            return None
        self._groups[group].add(key)
        return closure.details.check_at_ms if group == "pending" and closure.details else None

    def iterate(self, groups: Iterable[Group], prefix: str, after: str) -> Iterator[str]:
        """Yield, in order, the keys of `groups` that start with `prefix` and sort after `after`."""
        first = max(prefix, after + "\0")
        keys = merge(*[self._groups[each].iterate_from(first) for each in groups])
        return takewhile(methodcaller("startswith", prefix), keys)
