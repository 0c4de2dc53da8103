"""An index that finds the ended holds of a shared key without visiting its healthy ones.

A session ends by the passage of time alone, so nothing marks its holds. Instead, a key with many holds keeps the sessions of its
readers sorted by their ends, and each renewal moves its session in that order. The holds of any other key are simply visited.

A renewal must stay cheap too. So a *wide* session, which holds many such keys, has its place in one order that all keys share:

    order of "config"   a: 1,000   b: 9,000   c: 9,500
    wide sessions       w: 2,000   x: 2,500   y: 9,200      of which w and y hold "config"

At time 3,000, the search for "config" visits x, w and a, and finds the holds of w and a. It does not visit b, c or y.
If it meets more foreign sessions, such as x, than the key has wide readers, it visits those readers instead.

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
    """A session that holds indexed keys. `end` is its item in the orders."""

    end: SessionEnd
    keys: dict[str, None] = field(default_factory=dict)
    is_wide: bool = False


@dataclass(slots=True)
class _IndexedKey:
    """The holds of one key, by session and in token order. Each of these sessions is either in `order` or in `wide_readers`."""

    holds_by_session: dict[str, dict[int, Hold]] = field(default_factory=dict)
    order: SortedKeys[SessionEnd] = field(default_factory=SortedKeys)
    wide_readers: dict[str, _Reader] = field(default_factory=dict)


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
            ends = merge(ends, self._iterate_wide_readers(indexed, bound), reverse=True)
        for _, _, session in ends:
            yield from reversed(indexed.holds_by_session[session].values())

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
        holds = self._keys[key].holds_by_session[hold.session]
        del holds[hold.token]
        if not holds:
            self._leave_key(hold.session, key)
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
        return [self._keys[key].order for key in reader.keys]

    def _search_all_holds(self, group: SharedHoldGroup, until_ms: int) -> list[Hold]:
        sessions = self._sessions
        found = [each for each in group.holds.values() if sessions[each.session].end[0] <= until_ms]
        found.sort(key=lambda each: (sessions[each.session].end, each.token), reverse=True)
        return found

    def _iterate_wide_readers(
        self, indexed: _IndexedKey, bound: SessionEnd
    ) -> Iterator[SessionEnd]:
        """Yield the ends of a key's wide readers that are below `bound`, latest first."""
        foreign_sessions = 0
        for end in self._wide_order.iterate_below(bound):
            _, _, session = end
            if session in indexed.wide_readers:
                yield end
                continue
            foreign_sessions += 1
            if foreign_sessions > len(indexed.wide_readers):
                earlier = [each.end for each in indexed.wide_readers.values() if each.end < end]
                yield from sorted(earlier, reverse=True)
                return

    def _add_hold(self, key: str, hold: Hold) -> None:
        holds_by_session = self._keys[key].holds_by_session
        if hold.session not in holds_by_session:
            self._join_key(hold.session, key)
        holds_by_session[hold.session][hold.token] = hold

    def _join_key(self, session: str, key: str) -> None:
        if session not in self._readers:
            self._readers[session] = _Reader(self._sessions[session].end)
        reader = self._readers[session]
        if not reader.is_wide and len(reader.keys) >= ORDERS_PER_SESSION_MAX:
            self._make_wide(session)
        reader.keys[key] = None
        indexed = self._keys[key]
        indexed.holds_by_session[session] = {}
        if reader.is_wide:
            indexed.wide_readers[session] = reader
        else:
            indexed.order.add(reader.end)

    def _leave_key(self, session: str, key: str) -> None:
        reader = self._readers[session]
        del reader.keys[key]
        indexed = self._keys[key]
        del indexed.holds_by_session[session]
        if reader.is_wide:
            del indexed.wide_readers[session]
        else:
            indexed.order.discard(reader.end)
        if not reader.keys:
            self._wide_order.discard(reader.end)
            del self._readers[session]

    def _make_wide(self, session: str) -> None:
        reader = self._readers[session]
        reader.is_wide = True
        self._wide_order.add(reader.end)
        for key in reader.keys:
            self._keys[key].order.discard(reader.end)
            self._keys[key].wide_readers[session] = reader
