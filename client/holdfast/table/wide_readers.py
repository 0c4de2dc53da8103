"""The order of the *wide* sessions, which hold so many shared keys that a renewal could not move them in the order of each key.

All keys share this order, so the search for one key's readers also meets *foreign* sessions, which do not hold that key:

    w: 2,000   x: 2,400   y: 2,500   z: 9,200      of which w and z hold "config"

At time 3,000, the search for "config" passes y and x, and finds w. It does not visit z. Two rules keep long runs of foreign
sessions cheap. A search that has passed more of them than its key has wide readers visits those readers instead. And the key
remembers the run as its *gap*, which later searches skip.

Invariant: no wide reader of a key has its end in that key's gap.
"""

from __future__ import annotations

import sys
from collections.abc import Iterator
from typing import Final, NamedTuple

from holdfast.table.containers.sorted_keys import SortedKeys
from holdfast.table.entities import SessionEnd

GAP_SESSIONS_MIN: Final = 32
"""The length from which a run of foreign sessions is remembered."""

_BEGINNING: Final = SessionEnd(-1, 0, "")


class _Gap(NamedTuple):
    """A range of ends, including both bounds."""

    first: SessionEnd
    last: SessionEnd


class WideReaders:
    """The wide sessions in the order of their ends, and the keys that they hold."""

    __slots__ = ("_ends", "_gaps", "_gaps_until", "_order", "_passed", "_sessions_by_key")

    def __init__(self) -> None:
        self._order: SortedKeys[SessionEnd] = SortedKeys()
        self._ends: dict[str, SessionEnd] = {}
        self._sessions_by_key: dict[str, set[str]] = {}
        self._gaps: dict[str, _Gap] = {}
        self._gaps_until = _BEGINNING  # no gap reaches beyond it
        self._passed = 0

    def has_session(self, session: str) -> bool:
        """Return whether a session is wide."""
        return session in self._ends

    def has_key(self, key: str) -> bool:
        """Return whether a wide session holds `key`."""
        return key in self._sessions_by_key

    def set_end(self, end: SessionEnd) -> None:
        """Add a session, or move it in the order."""
        self.discard_session(end.session)
        self._ends[end.session] = end
        self._order.add(end)
        self._forget_gaps_around(end)

    def discard_session(self, session: str) -> None:
        """Take a session out of the order, if it is wide."""
        if session in self._ends:
            self._order.discard(self._ends.pop(session))

    def join_key(self, session: str, key: str) -> None:
        """Note that a wide session holds `key`."""
        self._sessions_by_key.setdefault(key, set()).add(session)
        self._forget_gaps_around(self._ends[session])

    def leave_key(self, session: str, key: str) -> None:
        """Note that a wide session no longer holds `key`."""
        self._sessions_by_key[key].remove(session)
        if not self._sessions_by_key[key]:
            del self._sessions_by_key[key]
            self._gaps.pop(key, None)

    def take_passed_count(self) -> int:
        """Return the number of foreign sessions in the gaps that searches have found since the last call."""
        passed = self._passed
        self._passed = 0
        return passed

    def iterate_below(self, key: str, bound: SessionEnd) -> Iterator[SessionEnd]:
        """Yield the end of each wide session that holds `key` and ends before `bound`, latest first."""
        own = self._sessions_by_key[key]
        run: list[SessionEnd] = []  # the foreign sessions since the last own one
        for end in self._iterate_outside_gap(key, bound):
            if end.session in own:
                self._finish_run(key, run, end, bound)
                yield end
                continue
            run.append(end)
            if len(run) > len(own):
                rest = self._sort_ends_below(own, end)
                self._finish_run(key, run, rest[0] if rest else _BEGINNING, bound)
                yield from rest
                return
        self._finish_run(key, run, _BEGINNING, bound)

    def _iterate_outside_gap(self, key: str, bound: SessionEnd) -> Iterator[SessionEnd]:
        gap = self._gaps.get(key)
        for end in self._order.iterate_below(bound):
            if gap is not None and gap.first <= end <= gap.last:
                yield from self._order.iterate_below(gap.first)
                return
            yield end

    def _sort_ends_below(self, sessions: set[str], bound: SessionEnd) -> list[SessionEnd]:
        ends = (self._ends[session] for session in sessions)
        return sorted((end for end in ends if end < bound), reverse=True)

    def _finish_run(
        self, key: str, run: list[SessionEnd], next_own: SessionEnd, bound: SessionEnd
    ) -> None:
        """Empty `run`. A long one becomes the key's gap, unless the search has covered open sessions, which renewals move."""
        if len(run) >= GAP_SESSIONS_MIN and bound.time_ms < sys.maxsize:
            self._passed += len(run)
            just_after = next_own._replace(session=next_own.session + "\0")
            self._gaps[key] = _Gap(just_after, run[0])
            self._gaps_until = max(self._gaps_until, run[0])
        run.clear()

    def _forget_gaps_around(self, end: SessionEnd) -> None:
        """Forget all gaps if one may contain `end`. That is rare, because gaps are in the past."""
        if end <= self._gaps_until:
            self._gaps.clear()
            self._gaps_until = _BEGINNING
