"""Tracks the heartbeats of reconcilers (workers that resolve in-doubt keys) for metrics, node reports and health checks."""

from __future__ import annotations

from functools import cached_property
from typing import TYPE_CHECKING

from holdfast.once.heartbeat import compile_templates, select_heartbeats
from holdfast.protocol.cluster.node_report import Heartbeat, ReconcilerSummary
from holdfast.table.once import doubt_summary
from holdfast.wire import HEARTBEAT_OWNER_PREFIX
from holdfast_coordinator.http.server.doubt_monitor import SummaryMonitor

if TYPE_CHECKING:
    from collections.abc import Callable

    from holdfast.table.state import State


class ReconcilerScan:
    """An incremental scan that finds the reconcilers (workers that resolve in-doubt keys), and the keys that none handles.

    `counts` keeps the last count of those keys for the next scan, which reuses it if no key and no template has changed.
    If `includes` is given, only the keys that it accepts are counted.
    """

    def __init__(
        self, state: State, counts: dict[object, int], includes: Callable[[str], bool] | None = None
    ) -> None:
        self._includes = includes
        self._counts = counts
        self._version = state.event_log.last_revision, state.last_token, len(state.closures)
        self._sessions = list(state.sessions.values())
        self._closures = [*state.closures.values(), *state.recoveries.values()]
        self._now_ms = state.cluster_time_ms
        self._ages_ms: list[tuple[str, int]] = []
        self._heartbeats: list[Heartbeat] | None = None
        self._uncovered = 0

    def step(self) -> ReconcilerSummary | None:
        """Examine the next batch of sessions or keys. Return the summary once the scan is complete, and None until then."""
        count = doubt_summary.KEYS_PER_STEP
        self._ages_ms += [
            (each.owner, self._now_ms - (each.deadline_ms - each.ttl_ms))
            for each in self._sessions[-count:]
            if each.owner and each.owner.startswith(HEARTBEAT_OWNER_PREFIX) and each.deadline_ms
        ]
        del self._sessions[-count:]
        if self._sessions:
            return None
        if self._heartbeats is None:
            self._heartbeats = select_heartbeats(self._ages_ms)
            self._is_covered = compile_templates(self._heartbeats).fullmatch
        basis = self._version, frozenset(each.template for each in self._heartbeats)
        if basis in self._counts:
            return ReconcilerSummary(self._heartbeats, self._counts[basis])
        self._uncovered += sum(
            each.by == "in_doubt" and each.digest is not None and not self._is_covered(each.key)
            for each in self._closures[-count:]
            if self._includes is None or self._includes(each.key)
        )
        del self._closures[-count:]
        if self._closures:
            return None
        self._counts.clear()
        self._counts[basis] = self._uncovered
        return ReconcilerSummary(self._heartbeats, self._uncovered)


class ReconcilerMonitor(SummaryMonitor[ReconcilerSummary]):
    """The monitor that scans a node's lock table for reconcilers' heartbeats, and caches the result."""

    @cached_property
    def _counts(self) -> dict[object, int]:
        return {}

    def _count_records(self, state: State) -> int:
        return super()._count_records(state) + len(state.sessions)

    def _create_scan(self, state: State) -> ReconcilerScan:
        return ReconcilerScan(state, self._counts)
