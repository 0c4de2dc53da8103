"""When a leader waits a moment before it appends an entry, because more operations are about to come.

Rule: an entry costs all nodes together as much as twenty operations, whatever is in it. Callers that were answered by one entry ask
again within a moment of each other, each through its own node. So the first operation waits for the others: at the most as long as
it has been since the last entry. Where entries answer fewer than ANSWERED_MIN callers, nobody ever waits.

Not known here: what is asked, and the log.
"""

from __future__ import annotations

import asyncio
from typing import TYPE_CHECKING, Final

from holdfast.table.outcomes import Outcome, Queued, Renewed

if TYPE_CHECKING:
    from collections.abc import Callable, Sequence

    from holdfast.table.operations import Origin

ANSWERED_MIN: Final = 8
"""So many callers are expected back. With fewer there is little to gain."""

ENOUGH: Final = 32
"""So many operations are worth an entry."""

BACK_WITHIN_NS: Final = 10_000_000
"""Whoever was answered and has not asked again for so long does something else."""

_NO_ANSWERS: Final = (Renewed, Queued)
"""Behind them nobody waits for anything, or still."""


class Returning:
    """Callers that were answered and are about to ask again: `count` of them."""

    __slots__ = ("_late", "count")

    def __init__(self) -> None:
        self.count = 0
        self._late = 0
        """Of these, who was waited for before."""

    def came(self, number: int, *, has_waited: bool) -> None:
        """So many asked. `has_waited`: for the others, until the time was over. Whoever does not come a second time does something
        else, and so do all where few have come."""
        missing = max(0, self.count - number)
        if has_waited:
            missing = max(0, missing - self._late) if missing <= number else 0
            self._late = missing
        self.count = missing


class Gathering:
    """Of one leader. `look_again`: it is asked for the next entry."""

    def __init__(self, look_again: Callable[[], None]) -> None:
        self._look_again = look_again
        self._returning = Returning()
        self._timer: asyncio.TimerHandle | None = None
        self._has_waited = False

    def answered(self, outcomes: Sequence[tuple[Origin, Outcome]]) -> None:
        """An entry was applied."""
        if len(outcomes) >= ANSWERED_MIN:
            for _, outcome in outcomes:
                if type(outcome) not in _NO_ANSWERS:
                    self._returning.count += 1

    def waits(self, count: int, since_ns: int) -> bool:
        """Whether the `count` operations that are here wait for others. `since_ns`: how long ago the last entry was appended."""
        expected = self._returning.count
        if expected < ANSWERED_MIN or count >= min(expected, ENOUGH):
            return False
        if self._timer is None and not self._has_waited:
            if since_ns > BACK_WITHIN_NS:
                self._returning.count = 0
                return False
            self._timer = asyncio.get_running_loop().call_later(since_ns / 1e9, self._end)
        return not self._has_waited

    def appended(self, count: int) -> None:
        """An entry has so many operations."""
        self._returning.came(count, has_waited=self._has_waited)
        self._has_waited = False
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None

    def begin(self) -> None:
        """A new term."""
        self._returning.count = 0
        self.appended(0)

    def _end(self) -> None:
        self._timer, self._has_waited = None, True
        self._look_again()
