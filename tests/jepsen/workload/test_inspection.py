"""Tests that the inspection workload reports an unready node in a healthy cluster, except during a leadership transfer."""

from __future__ import annotations

from unittest import mock

import pytest

from holdfast_coordinator.node.node import Node
from holdfast_jepsen.nemesis.schedule import Fault
from holdfast_jepsen.sim.options import RunOptions
from holdfast_jepsen.sim.run import run
from holdfast_jepsen.sim.workload.inspection import InspectionWorkload
from holdfast_jepsen.units import MILLISECOND, SECOND

PACE = 20
FAULT_AT = 8 * SECOND


def inspect_closely_after(kind):
    """Run one fault, and compare the nodes' reports every second before it and every 0.2 ms just after it."""
    readiness = []

    def on_start(cluster, rng):
        inspection = InspectionWorkload(cluster, rng)

        def compare():
            inspection._compare_reports()
            readiness.append(all(each.node.is_ready for each in cluster.servers))

        just_after = range(FAULT_AT, FAULT_AT + 40 * MILLISECOND, MILLISECOND // 5)
        for at in (*range(3 * SECOND, FAULT_AT, SECOND), *just_after):
            cluster.world.at(at * PACE, compare)

    plan = (Fault(FAULT_AT, kind, 1, 1),)
    options = RunOptions(plan=plan, pace=PACE, size=3, workload="hot-key", on_start=on_start)
    return run(1, run_options=options, fault_seconds=6.5), readiness


@pytest.mark.release
def test_readiness_check_tolerates_unready_nodes_during_a_leadership_transfer():
    result, readiness = inspect_closely_after("hand-over")
    assert not all(readiness)
    assert (result.verdict, result.reasons) == ("valid", [])


@pytest.mark.release
def test_readiness_check_reports_an_unready_node_in_a_healthy_cluster():
    with mock.patch.object(Node, "is_ready", False):
        result, _ = inspect_closely_after("wall-jump")
    assert "n1 is not ready, although all nodes are healthy" in result.reasons
