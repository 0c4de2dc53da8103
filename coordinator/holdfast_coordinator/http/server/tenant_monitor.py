"""Counts the locks of a tenant, which is an identity that is limited to key prefixes, for its node reports and metrics."""

from __future__ import annotations

from collections import Counter
from functools import partial
from itertools import batched
from typing import TYPE_CHECKING, NamedTuple

import msgspec

from holdfast.once.heartbeat import PLACEHOLDER
from holdfast.protocol.cluster.node_report import Heartbeat, LockCountsView, ReconcilerSummary
from holdfast.table.entities import Closure, RedisKey
from holdfast.table.limits.prefixes import covers_key
from holdfast.table.once import doubt_summary
from holdfast.table.once.doubt_summary import DoubtScan
from holdfast_coordinator.access import IDENTITIES_MAX
from holdfast_coordinator.http.server.doubt_monitor import SummaryMonitor
from holdfast_coordinator.http.server.reconciler_monitor import ReconcilerScan

if TYPE_CHECKING:
    from collections.abc import Callable, Generator

    from holdfast.table.entities import Hold, Waiter
    from holdfast.table.state import State
    from holdfast.wire import DoubtSummary
    from holdfast_coordinator.http.server.time_slices import TimeSliceScheduler
    from holdfast_coordinator.node.types import NodePort


class TableSummary(NamedTuple):
    """What a caller is told about the contents of the lock table."""

    locks: LockCountsView
    doubts: DoubtSummary
    reconcilers: ReconcilerSummary


def covers_any(prefixes: tuple[str, ...], key: str) -> bool:
    """Return whether one of `prefixes` applies to `key`."""
    return any(covers_key(each, key) for each in prefixes)


class TenantScan:
    """An incremental count of the records under `prefixes`. Call `step` until it returns the summary.

    The lock table has no totals and no count of done keys for a prefix, so these are 0.
    """

    def __init__(self, state: State, prefixes: tuple[str, ...]) -> None:
        self._prefixes = prefixes
        self._is_own = partial(covers_any, prefixes)
        self._doubts = DoubtScan(state, self._is_own)
        self._reconcilers = ReconcilerScan(state, {}, self._is_own)
        self._keys, self._occupants = list(state.occupants), list(state.occupants.values())
        self._requests: dict[str, list[Hold | Waiter]] = {
            "holds": [*state.holds.values()],
            "waiters": [*state.waiters.values()],
        }
        self._steps = self._scan()

    def step(self) -> TableSummary | None:
        """Examine the next batch of records. Return the summary once the scan is complete, and None until then."""
        return next(self._steps)

    def _scan(self) -> Generator[TableSummary | None]:
        while (doubts := self._doubts.step()) is None:
            yield None
        while (reconcilers := self._reconcilers.step()) is None:
            yield None
        counts = Counter(in_doubt=doubts.in_doubt)
        yield from self._count_occupants(counts)
        yield from self._count_requests(counts)
        locks = LockCountsView(*(counts[name] for name in LockCountsView.__struct_fields__))
        yield TableSummary(locks, doubts, self._keep_own_heartbeats(reconcilers))

    def _count_occupants(self, counts: Counter[str]) -> Generator[None]:
        occupants = zip(self._keys, self._occupants, strict=True)
        for batch in batched(occupants, doubt_summary.KEYS_PER_STEP, strict=False):
            for occupant in (occupant for key, occupant in batch if self._is_own(key)):
                if type(occupant) is Closure:
                    counts["delayed"] += occupant.by == "delay"
                elif type(occupant) is RedisKey:
                    counts.update(("keys", "holds", "redis_keys"))
                else:
                    counts["keys"] += 1
            if len(batch) == doubt_summary.KEYS_PER_STEP:
                yield

    def _count_requests(self, counts: Counter[str]) -> Generator[None]:
        sessions: set[str] = set()
        for name, requests in self._requests.items():
            for batch in batched(requests, doubt_summary.KEYS_PER_STEP, strict=False):
                own = [each.session for each in batch if any(map(self._is_own, each.keys))]
                counts[name] += len(own)
                sessions.update(own)
                if len(batch) == doubt_summary.KEYS_PER_STEP:
                    yield
        counts["sessions"] = len(sessions)

    def _keep_own_heartbeats(self, summary: ReconcilerSummary) -> ReconcilerSummary:
        heartbeats = []
        for each in summary.heartbeats:
            start = (each.template or "").partition(PLACEHOLDER)[0]
            if self._is_own(start):
                heartbeats.append(each)
            elif any(prefix.startswith(start) for prefix in self._prefixes):
                heartbeats.append(Heartbeat(each.template, each.age_ms))  # others share its backlog
        return msgspec.structs.replace(summary, heartbeats=heartbeats)


class _TenantMonitor(SummaryMonitor[TableSummary]):
    def __init__(
        self,
        node: NodePort,
        time_slices: TimeSliceScheduler,
        now: Callable[[], float],
        prefixes: tuple[str, ...],
    ) -> None:
        super().__init__(node, time_slices, now)
        self._prefixes = prefixes

    def _count_records(self, state: State) -> int:
        return len(state.occupants) + len(state.holds) + len(state.waiters) + len(state.sessions)

    def _create_scan(self, state: State) -> TenantScan:
        return TenantScan(state, self._prefixes)


class TenantMonitors:
    """The cached summaries of the tenants that have asked for one. Tenants with the same prefixes share theirs."""

    def __init__(
        self, node: NodePort, time_slices: TimeSliceScheduler, now: Callable[[], float]
    ) -> None:
        self._create_monitor = partial(_TenantMonitor, node, time_slices, now)
        self._monitors: dict[tuple[str, ...], _TenantMonitor] = {}

    async def read_summary(self, prefixes: tuple[str, ...]) -> TableSummary:
        """Return the summary of the records under `prefixes`, which for a large table may be some seconds old."""
        monitor = self._monitors.pop(prefixes, None) or self._create_monitor(prefixes)
        self._monitors[prefixes] = monitor
        if (
            len(self._monitors) > IDENTITIES_MAX
        ):  # a reload has removed the one that asked least recently
            await self._monitors.pop(next(iter(self._monitors))).stop()
        return await monitor.read_summary()

    async def stop(self) -> None:
        """Cancel the running scans."""
        for monitor in list(self._monitors.values()):
            await monitor.stop()
