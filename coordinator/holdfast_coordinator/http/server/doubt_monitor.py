"""Cached summaries of the lock table, such as the count of keys in doubt, which metrics, node reports and health checks share.

A small table is counted for each request. A large one is counted in time slices, by one scan at a time, and its summary is reused,
so that any number of scrapers and consoles cost about one percent of the event loop.
"""

from __future__ import annotations

import asyncio
from abc import ABC, abstractmethod
from typing import TYPE_CHECKING, Final, Protocol

from holdfast.table.once import doubt_summary
from holdfast.table.once.doubt_summary import DoubtScan
from holdfast.wire import DoubtSummary

if TYPE_CHECKING:
    from collections.abc import Callable

    from holdfast.table.state import State
    from holdfast_coordinator.http.server.time_slices import TimeSliceScheduler
    from holdfast_coordinator.node.types import NodePort

REFRESH_SECONDS_PER_KEY: Final = 1e-5
"""How long a cached summary stays fresh, per key in the table: 10 s for a million keys, about 100 times the scan's duration."""

AGE_SECONDS_MAX: Final = 20.0
"""The maximum age of a cached summary that is served during a new scan. Waiting for the scan would skew `doctor`'s clock check."""


class _Scan[Summary](Protocol):
    def step(self) -> Summary | None: ...


class SummaryMonitor[Summary](ABC):
    """The base class of monitors that scan a node's lock table and cache a summary of it. `now` returns monotonic seconds."""

    def __init__(
        self, node: NodePort, time_slices: TimeSliceScheduler, now: Callable[[], float]
    ) -> None:
        self._node = node
        self._time_slices = time_slices
        self._now = now
        self._last: tuple[float, Summary] | None = None
        self._task: asyncio.Task[Summary] | None = None

    def _count_records(self, state: State) -> int:
        return len(state.closures) + len(state.recoveries)

    @abstractmethod
    def _create_scan(self, state: State) -> _Scan[Summary]: ...

    async def read_summary(self) -> Summary:
        """Return the summary, which for a large table may be `AGE_SECONDS_MAX` old."""
        state = (await self._node.table_for_diagnostics()).state
        count = self._count_records(state)
        if count <= doubt_summary.KEYS_PER_STEP and (summary := self._create_scan(state).step()):
            self._last = None
            return summary
        if self._last is not None:
            scanned_at, summary = self._last
            age_seconds = self._now() - scanned_at
            if age_seconds < AGE_SECONDS_MAX:
                if age_seconds >= count * REFRESH_SECONDS_PER_KEY:
                    self._start_scan()
                return summary
        return await asyncio.shield(self._start_scan())  # other requests share the scan

    def _start_scan(self) -> asyncio.Task[Summary]:
        if self._task is None or self._task.done():
            self._task = asyncio.create_task(self._scan_in_slices(), name=type(self).__name__)
        return self._task

    async def _scan_in_slices(self) -> Summary:
        scan, summary = None, None
        while summary is None:
            await self._time_slices.wait_for_slice()
            state = (await self._node.table_for_diagnostics()).state
            began = self._now()
            if scan is None:
                scan = self._create_scan(state)
            else:
                summary = scan.step()
            self._time_slices.charge_time(self._now() - began)
        self._last = (self._now(), summary)
        return summary

    async def stop(self) -> None:
        """Cancel a running scan."""
        if self._task is not None:
            self._task.cancel()
            await asyncio.wait({self._task})


class DoubtMonitor(SummaryMonitor[DoubtSummary]):
    """The monitor that counts the keys in doubt in a node's lock table, and caches the result."""

    def _create_scan(self, state: State) -> DoubtScan:
        return DoubtScan(state)
