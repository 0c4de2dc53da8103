"""Late writes that resources have refused, as their writers report them: for people who look at a lock.

Rule: what is here is told, not known. It decides nothing. It is in the memory of this node alone (clients tell every node), and the
oldest reports are dropped. The lock table and the event log do not know of it.
"""

from __future__ import annotations

from datetime import UTC, datetime
from typing import TYPE_CHECKING, Final

from holdfast.protocol.history_views import LateWriteView

if TYPE_CHECKING:
    from collections.abc import Callable

    from holdfast.protocol.bodies import LateWriteBody

KEPT_MAX: Final = 1_000
"""Less than a megabyte with the longest keys, and a search among them takes a tenth of a millisecond."""

SHOWN_MAX: Final = 20
"""In one response: the latest."""


class LateWrites:
    """What this node was told, oldest first."""

    def __init__(self) -> None:
        self._reports: dict[tuple[str, int], LateWriteView] = {}

    def note(self, told: LateWriteBody) -> None:
        """A repeat changes nothing."""
        wall_ms = int(datetime.now(UTC).timestamp() * 1000)  # for people: nothing compares it
        report = LateWriteView(told.key, told.fence, told.highest, wall_ms)
        self._reports.setdefault((told.key, told.fence), report)
        if len(self._reports) > KEPT_MAX:
            del self._reports[next(iter(self._reports))]

    def latest(self, is_wanted: Callable[[LateWriteView], bool]) -> list[LateWriteView]:
        """The last of those that are wanted, oldest first."""
        return [each for each in self._reports.values() if is_wanted(each)][-SHOWN_MAX:]
