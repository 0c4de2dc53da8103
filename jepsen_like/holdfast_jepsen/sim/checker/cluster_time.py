"""Checks cluster time, the replicated clock that expires leases, against the machines' clocks across stalls and leader changes.

* Between any two log entries, cluster time advances no more than true time, apart from clock drift. Otherwise leases end early.
* Between two entries of one term, it advances as the leader's clock does, up to `ELAPSED_MS_MAX`. Rounding does not accumulate.

The checker assumes that the leader appends an entry at the instant at which it timestamps it. So no fault may pause a node between
these two steps.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from holdfast.table.limits.definitions import ELAPSED_MS_MAX
from holdfast_coordinator.raft.core.message_filter import term_at
from holdfast_jepsen.sim.nodes import CLOCK_DRIFT_MAX
from holdfast_jepsen.units import MILLISECOND

if TYPE_CHECKING:
    from holdfast_jepsen.sim.node.server import Server
    from holdfast_jepsen.sim.nodes import Nodes

ROUNDING_MS_MAX: Final = 2


class ClusterTimeChecker:
    """Reports when the replicated clock that expires leases runs ahead of true time, or departs from the leader's clock."""

    def __init__(self, cluster: Nodes) -> None:
        self._cluster = cluster
        self._stamps: dict[tuple[int, int], tuple[float, float]] = {}
        """The leader's clock and true time at each proposal, in milliseconds, by index and term."""
        self._lead_ms_min = float("inf")
        """The smallest value so far of cluster time minus the time of the fastest allowed clock, in milliseconds."""
        self._term = -1
        self._clock_ms = self._expected_ms = 0.0

    def start(self) -> None:
        """Start observing proposed and applied entries."""
        self._cluster.invariants.on_proposed = self._record_proposal
        self._cluster.invariants.on_first_applied = self._check_entry

    def _record_proposal(self, leader: Server, index: int, term: int) -> None:
        true_ns = leader.world.now + leader.blocked_ns
        self._stamps[index, term] = leader.clock_ns() / MILLISECOND, true_ns / MILLISECOND

    def _check_entry(self, server: Server, index: int) -> None:
        assert server.node is not None
        assert server.engine is not None
        assert server.engine.journal is not None
        term, time_ms = term_at(server.engine.journal, index), server.node.machine.cluster_time_ms
        clock_ms, true_ms = self._stamps.pop((index, term))
        report = self._cluster.invariants.report_violation
        lead_ms = time_ms - true_ms * (1 + CLOCK_DRIFT_MAX)
        if (gain_ms := lead_ms - self._lead_ms_min) > ROUNDING_MS_MAX:
            report(f"cluster time has gained {gain_ms:.0f} ms on true time at entry {index}")
            self._lead_ms_min = lead_ms
        self._lead_ms_min = min(self._lead_ms_min, lead_ms)
        elapsed_ms, limit_ms = clock_ms - self._clock_ms, ELAPSED_MS_MAX * server.world.pace
        self._expected_ms += min(elapsed_ms, limit_ms)
        error_ms = time_ms - self._expected_ms
        is_wrong = term == self._term and abs(error_ms) > ROUNDING_MS_MAX
        if is_wrong:
            report(f"cluster time is {error_ms:+.0f} ms off the leader's clock at entry {index}")
        if is_wrong or term != self._term or elapsed_ms > limit_ms - 1:
            self._expected_ms = time_ms
        self._term, self._clock_ms = term, clock_ms
