"""When sessions, waits and closures end: one heap, with exactly one current item for each of them.

Rule: a deadline that moves later does not change the heap; its item comes up early and is put back at the real deadline. A
deadline that moves earlier is added again. An item is current if its instant equals the `scheduled_ms` of its record. Others are
outdated, and are swept away once they outnumber the current ones. Order among due items: deadline, sessions, waits, closures,
then id.

This module does not know what an ending means.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, Final

from holdfast.table.records import Closure, Session, Waiter
from holdfast.table.swept_heap import LEFT_OVERS_SLACK, SweptHeap

SESSION: Final = 0
WAIT: Final = 1
CLOSURE: Final = 2


LOOKED_AT_PER_ENTRY: Final = 256
"""Left-overs: an entry makes no more than 64 sessions and waits, or it ends others. A tenth of a millisecond."""

Item = tuple[int, int, str | int]


class Deadlines:
    """Of the records in these dicts."""

    __slots__ = ("_closures", "_found", "_sessions", "_waiters", "heap")

    def __init__(
        self,
        sessions: dict[str, Session],
        waiters: dict[int, Waiter],
        closures: dict[str, Closure],
    ) -> None:
        self._sessions = sessions
        self._waiters = waiters
        self._closures = closures
        self._found: tuple[Callable[[Any], Session | Waiter | Closure | None], ...]
        self._found = (sessions.get, waiters.get, closures.get)  # by SESSION, WAIT, CLOSURE
        self.heap: SweptHeap[Item] = SweptHeap()

    def add_session(self, session: Session) -> None:
        if session.deadline_ms is not None:
            session.scheduled_ms = session.deadline_ms
            self.heap.push((session.deadline_ms, SESSION, session.id))

    def add_wait(self, waiter: Waiter) -> None:
        waiter.scheduled_ms = waiter.deadline_ms
        self.heap.push((waiter.deadline_ms, WAIT, waiter.number))

    def add_closure(self, closure: Closure) -> None:
        if closure.deadline_ms is not None:
            closure.scheduled_ms = closure.deadline_ms
            self.heap.push((closure.deadline_ms, CLOSURE, closure.key))

    def pop_due(self, now_ms: int) -> Session | Waiter | Closure | None:
        """The next record whose deadline is at or before `now_ms`, the cluster time; the caller ends it. None: nothing is due."""
        heap = self.heap
        items = heap.items
        if not heap.aside and (not items or items[0][0] > now_ms):
            return None  # nearly always; asked for every entry
        while (first := heap.first()) is not None and first[0] <= now_ms:
            scheduled_ms, kind, name = heap.pop()
            record = self._found[kind](name)
            if record is None or record.scheduled_ms != scheduled_ms:
                continue
            if record.deadline_ms is not None and record.deadline_ms > scheduled_ms:
                record.scheduled_ms = record.deadline_ms
                heap.push((record.deadline_ms, kind, name))
                continue
            return record
        return None

    def sweep(self) -> None:
        """Clear some left-overs away if they dominate. Asked after every entry."""
        heap = self.heap
        if len(heap.items) <= LEFT_OVERS_SLACK and not heap.aside:  # whatever lives
            return
        if not heap.is_swept(len(self._sessions) + len(self._waiters) + len(self._closures)):
            heap.sweep(self._living, LOOKED_AT_PER_ENTRY)

    def _living(self, items: list[Item]) -> list[Item]:
        """Those that are the current item of their record."""
        found = self._found
        return [
            item
            for item in items
            if (record := found[item[1]](item[2])) is not None and record.scheduled_ms == item[0]
        ]
