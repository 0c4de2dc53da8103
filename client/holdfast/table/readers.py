"""An index that finds the ended holds of a shared key without visiting its healthy ones.

A session ends by the passage of time alone, so nothing marks its holds. Instead, a key with many holds keeps the sessions of its
readers sorted by their ends, and each renewal moves its session in that order. The holds of any other key are simply visited.

A renewal must stay cheap too. So a *wide* session, which holds many such keys, has its place in one order that all keys share:

    order of "config"   a: 1,000   b: 9,000   c: 9,500
    wide sessions       w: 2,000   x: 2,500   y: 9,200      of which w and y hold "config"

At time 3,000, the search for "config" visits x, w and a, and finds the holds of w and a. It never visits b, c or y.

The index is derived. Replicas may differ in which keys it covers and which sessions are wide, but never in what it finds.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from dataclasses import dataclass, field
from heapq import merge
from typing import Final

from holdfast.table.containers.sorted_keys import SortedKeys
from holdfast.table.entities import Hold, Session, SessionEnd, SharedHoldGroup

UNINDEXED_HOLDS_MAX: Final = 32
"""A key is indexed from the moment when it has more shared holds than this, until it has none."""

ORDERS_PER_SESSION_MAX: Final = 16
"""A session is wide from the moment when it holds more indexed keys than this, until it holds none."""


@dataclass(slots=True)
class _Reader:
    """A session that holds indexed keys. `end` is its item in the orders, and the holds of each key are in token order."""

    end: SessionEnd
    holds_by_key: dict[str, dict[int, Hold]] = field(default_factory=dict)
    is_wide: bool = False


@dataclass(slots=True)
class _IndexedKey:
    """The readers of one key: the order of those that are not wide, and the number of those that are."""

    order: SortedKeys[SessionEnd] = field(default_factory=SortedKeys)
    wide_readers: int = 0


class ReaderIndex:
    """The shared holds of each key, in the order in which their sessions end."""

    __slots__ = ("_keys", "_readers", "_sessions", "_wide_order")

    def __init__(self, sessions: Mapping[str, Session]) -> None:
        self._sessions = sessions
        self._keys: dict[str, _IndexedKey] = {}
        self._readers: dict[str, _Reader] = {}
        self._wide_order: SortedKeys[SessionEnd] = SortedKeys()

    def iterate_latest_first(
        self, key: str, group: SharedHoldGroup, until_ms: int
    ) -> Iterator[Hold]:
        """Yield the holds of a key whose sessions end at or before `until_ms`, in reverse order of their ends and tokens.

        The table must not change during the iteration.
        """
        if key not in self._keys:
            yield from self._search_all_holds(group, until_ms)
            return
        indexed = self._keys[key]
        bound = (until_ms + 1, 0, "")
        ends = indexed.order.iterate_below(bound)
        if indexed.wide_readers:
            ends = merge(ends, self._iterate_wide_readers(key, bound), reverse=True)
        for _, _, session in ends:
            yield from reversed(self._readers[session].holds_by_key[key].values())

    def note_added_hold(self, key: str, group: SharedHoldGroup, hold: Hold) -> None:
        """Update the index after `hold` has joined the group of `key`."""
        if key in self._keys:
            self._add_hold(key, hold)
        elif len(group.holds) > UNINDEXED_HOLDS_MAX:
            self._keys[key] = _IndexedKey()
            for each in group.holds.values():
                self._add_hold(key, each)

    def note_removed_hold(self, key: str, group: SharedHoldGroup, hold: Hold) -> None:
        """Update the index after `hold` has left the group of `key`."""
        if key not in self._keys:
            return
        reader = self._readers[hold.session]
        del reader.holds_by_key[key][hold.token]
        if not reader.holds_by_key[key]:
            self._leave_key(reader, key)
        if not reader.holds_by_key:
            self._wide_order.discard(reader.end)
            del self._readers[hold.session]
        if not group.holds:
            del self._keys[key]

    def note_moved_end(self, session: Session) -> None:
        """Update the index after `session.end` may have changed."""
        reader = self._readers.get(session.id)
        if reader is None or reader.end == session.end:
            return
        former_end = reader.end
        reader.end = session.end
        for order in self._list_orders(reader):
            order.discard(former_end)
            order.add(reader.end)

    def _list_orders(self, reader: _Reader) -> list[SortedKeys[SessionEnd]]:
        if reader.is_wide:
            return [self._wide_order]
        return [self._keys[key].order for key in reader.holds_by_key]

    def _search_all_holds(self, group: SharedHoldGroup, until_ms: int) -> list[Hold]:
        sessions = self._sessions
        found = [each for each in group.holds.values() if sessions[each.session].end[0] <= until_ms]
        found.sort(key=lambda each: (sessions[each.session].end, each.token), reverse=True)
        return found

    def _iterate_wide_readers(self, key: str, bound: SessionEnd) -> Iterator[SessionEnd]:
        for end in self._wide_order.iterate_below(bound):
            _, _, session = end
            if key in self._readers[session].holds_by_key:
                yield end

    def _add_hold(self, key: str, hold: Hold) -> None:
        if hold.session not in self._readers:
            self._readers[hold.session] = _Reader(self._sessions[hold.session].end)
        reader = self._readers[hold.session]
        if key not in reader.holds_by_key:
            self._join_key(reader, key)
        reader.holds_by_key[key][hold.token] = hold

    def _join_key(self, reader: _Reader, key: str) -> None:
        if not reader.is_wide and len(reader.holds_by_key) >= ORDERS_PER_SESSION_MAX:
            self._make_wide(reader)
        reader.holds_by_key[key] = {}
        if reader.is_wide:
            self._keys[key].wide_readers += 1
        else:
            self._keys[key].order.add(reader.end)

    def _leave_key(self, reader: _Reader, key: str) -> None:
        del reader.holds_by_key[key]
        if reader.is_wide:
            self._keys[key].wide_readers -= 1
        else:
            self._keys[key].order.discard(reader.end)

    def _make_wide(self, reader: _Reader) -> None:
        reader.is_wide = True
        self._wide_order.add(reader.end)
        for key in reader.holds_by_key:
            self._keys[key].order.discard(reader.end)
            self._keys[key].wide_readers += 1
