"""Tests that locks and payments stay correct in a simulated cluster whose lagging snapshots make nodes throttle."""

from __future__ import annotations

import pytest

from holdfast_coordinator.node.throttle import Throttle
from holdfast_coordinator.raft.core.follower import Follower
from holdfast_coordinator.raft.snapshot import compaction
from holdfast_jepsen.sim.probes import Probe, count_situations
from holdfast_jepsen.sim.reach.storage import SCENARIOS
from holdfast_jepsen.sim.run import run

PROBES = (
    Probe("new work is delayed", Throttle, "delay"),
    Probe("a paused node drops entries", Follower, "on_append",
          before=lambda follower, _, append: append.entries and follower._replica.config.node in follower._replica.paused),
)  # fmt: skip


def run_with_heavy_entries(seed, monkeypatch, fault_seconds):
    """Run a simulation in which each log entry counts as 4 MiB, so that about 30 entries fill the backlog."""
    monkeypatch.setattr(compaction, "ENTRY_OVERHEAD_BYTES", 4 << 20)
    with count_situations(PROBES) as counts:
        result = run(seed, run_options=SCENARIOS["store-generations"], fault_seconds=fault_seconds)
    return result, counts


@pytest.mark.slow
def test_simulated_cluster_stays_correct_while_its_nodes_throttle_and_pause(monkeypatch):
    result, counts = run_with_heavy_entries(1, monkeypatch, fault_seconds=8)
    assert result.verdict == "valid", result.reasons
    assert set(counts) == {probe.situation for probe in PROBES}
