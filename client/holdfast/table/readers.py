"""An index that finds the ended holds of a shared key without visiting its healthy ones.

A session ends by the passage of time alone, so nothing marks its holds. Instead, a key with many holds keeps the sessions of its
readers sorted by their ends, and each renewal moves its session in that order. The holds of any other key are simply visited.

A renewal must stay cheap too. So a *wide* session, which holds more than two such keys, is instead in one order that all keys
share (`wide_readers.py`).

The index is derived. Replicas may differ in which keys it covers and which sessions are wide, but never in what it finds.

The index covers each key that has over 32 shared holds. It takes up to 0.7 KiB for each session that holds the key, and adds some
microseconds to each renewal. If thousands of sessions end that each hold three or more indexed keys, the first request for
another indexed key may take 1 ms for each 1,000 of those sessions.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from dataclasses import dataclass, field
from heapq import merge
from typing import Final

from holdfast.table.containers.sorted_keys import SortedKeys
from holdfast.table.entities import Hold, Session, SessionEnd, SharedHoldGroup
from holdfast.table.wide_readers import WideReaders

UNINDEXED_HOLDS_MAX: Final = 32
"""A key is indexed from the moment when it has more shared holds than this, until it has none."""

ORDERS_PER_SESSION_MAX: Final = 2
"""A session becomes wide when it holds more indexed keys than this. Each order costs a renewal a few microseconds."""


@dataclass(slots=True)
class _Reader:
    """A session that holds indexed keys. `end` is its item in the orders."""

    end: SessionEnd
    keys: dict[str, None] = field(default_factory=dict)


@dataclass(slots=True)
class _IndexedKey:
    """The holds of one key, by session and in token order. `order` has those of these sessions that are not wide."""

    holds_by_session: dict[str, dict[int, Hold]] = field(default_factory=dict)
    order: SortedKeys[SessionEnd] = field(default_factory=SortedKeys)


class ReaderIndex:
    """The shared holds of each key, in the order in which their sessions end."""

    __slots__ = ("_keys", "_readers", "_sessions", "_wide")

    def __init__(self, sessions: Mapping[str, Session]) -> None:
        self._sessions = sessions
        self._keys: dict[str, _IndexedKey] = {}
        self._readers: dict[str, _Reader] = {}
        self._wide = WideReaders()

    def iterate_latest_first(
        self, key: str, group: SharedHoldGroup, until_ms: int
    ) -> Iterator[Hold]:
        """Yield the holds of a key whose sessions end at or before `until_ms`, in reverse order of their ends and tokens.

        `until_ms` is the present, or `sys.maxsize` for all holds. The table must not change during the iteration.
        """
        if key not in self._keys:
            yield from self._search_all_holds(group, until_ms)
            return
        indexed = self._keys[key]
        bound = SessionEnd(until_ms + 1, 0, "")
        ends = indexed.order.iterate_below(bound)
        if self._wide.has_key(key):
            ends = merge(ends, self._wide.iterate_below(key, bound), reverse=True)
        for end in ends:
            yield from reversed(indexed.holds_by_session[end.session].values())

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
        if reader is None:
            return
        former_end = reader.end
        reader.end = session.end
        if reader.end == former_end:
            return
        if self._wide.has_session(session.id):
            self._wide.set_end(reader.end)
            return
        for key in reader.keys:
            self._keys[key].order.discard(former_end)
            self._keys[key].order.add(reader.end)

    def take_effort(self) -> int:
        """Return the number of sessions that searches have visited in vain since the last call."""
        return self._wide.take_passed_count()

    def _search_all_holds(self, group: SharedHoldGroup, until_ms: int) -> list[Hold]:
        sessions = self._sessions
        holds = group.holds.values()
        found = [each for each in holds if (sessions[each.session].deadline_ms or 0) <= until_ms]
        found.sort(key=lambda each: (sessions[each.session].end, each.token), reverse=True)
        return found

    def _add_hold(self, key: str, hold: Hold) -> None:
        holds_by_session = self._keys[key].holds_by_session
        if hold.session not in holds_by_session:
            self._join_key(hold.session, key)
        holds_by_session[hold.session][hold.token] = hold

    def _join_key(self, session: str, key: str) -> None:
        if session not in self._readers:
            self._readers[session] = _Reader(self._sessions[session].end)
        reader = self._readers[session]
        if len(reader.keys) >= ORDERS_PER_SESSION_MAX and not self._wide.has_session(session):
            self._make_wide(session)
        reader.keys[key] = None
        self._keys[key].holds_by_session[session] = {}
        if self._wide.has_session(session):
            self._wide.join_key(session, key)
        else:
            self._keys[key].order.add(reader.end)

    def _leave_key(self, session: str, key: str) -> None:
        reader = self._readers[session]
        del reader.keys[key]
        del self._keys[key].holds_by_session[session]
        if self._wide.has_session(session):
            self._wide.leave_key(session, key)
        else:
            self._keys[key].order.discard(reader.end)
        if not reader.keys:
            self._wide.discard_session(session)
            del self._readers[session]

    def _make_wide(self, session: str) -> None:
        reader = self._readers[session]
        self._wide.set_end(reader.end)
        for key in reader.keys:
            self._keys[key].order.discard(reader.end)
            self._wide.join_key(session, key)
