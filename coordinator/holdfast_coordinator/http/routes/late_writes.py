"""Client reports of late writes: writes that a resource rejected because of a stale fencing token.

Reports are unverified and purely diagnostic. They are kept in this node's memory, outside the lock table and the event
log, so clients report to every node.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from holdfast.protocol.history.history_views import LateWriteView
from holdfast.runtime.wall_clock import wall_time_ms

if TYPE_CHECKING:
    from collections.abc import Callable

    from holdfast.protocol.bodies import StaleWriteReportBody

STORED_REPORTS_MAX: Final = 1_000
"""Maximum late-write reports kept in memory: under 1 MB, searchable in 0.1 ms."""

REPORTS_PER_RESPONSE_MAX: Final = 20
"""Maximum late-write reports in one response; the newest are chosen."""


class RejectedStaleWriteLog:
    """A bounded in-memory log of writes that were rejected for a stale fencing token."""

    def __init__(self) -> None:
        self._reports: dict[tuple[str, int], LateWriteView] = {}

    def record_report(self, body: StaleWriteReportBody) -> None:
        """Store a report of a rejected write, ignoring duplicates and evicting the oldest report when full."""
        wall_ms = wall_time_ms()  # diagnostic only
        report = LateWriteView(body.key, body.fence, body.highest, wall_ms)
        self._reports.setdefault((body.key, body.fence), report)
        if len(self._reports) > STORED_REPORTS_MAX:
            del self._reports[next(iter(self._reports))]

    def find_recent(self, matches: Callable[[LateWriteView], bool]) -> list[LateWriteView]:
        """Return the most recent late-write reports that match a predicate, oldest first."""
        return list(filter(matches, self._reports.values()))[-REPORTS_PER_RESPONSE_MAX:]
