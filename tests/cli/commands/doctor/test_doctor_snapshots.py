"""Tests that `holdfast doctor` reports failing snapshots with their reason, and names the nodes that throttle."""

from __future__ import annotations

import msgspec
import pytest

from holdfast.monitoring.health.snapshot_backlog import check_snapshots
from holdfast.protocol.cluster.node_report import BacklogStatus, ThrottleStatus

from .test_doctor import NAMES, look
from .test_doctor_slow_disks import find_problems


def report(failure=None, *throttle):
    backlog = BacklogStatus(170 << 20, 64 << 20, failure)
    return {
        "backlog": msgspec.to_builtins(backlog),
        "throttle": msgspec.to_builtins(ThrottleStatus(*throttle)),
    }


def test_doctor_says_that_snapshots_keep_up_only_of_nodes_that_respond():
    assert check_snapshots(look(without=("n1", "n2", "n3"))) == []
    (finding,) = check_snapshots(look(without=("n1", "n3"), n2=report()))
    assert (finding.severity, finding.nodes) == ("ok", ("n2",))


def test_doctor_names_each_node_whose_last_snapshot_failed_with_its_reason():
    first, second = find_problems(n1=report("disk full"), n2=report(), n3=report("killed"))
    assert (first.nodes, first.severity, second.nodes) == (("n1",), "bad", ("n3",))
    assert first.seen.endswith("170 MiB: disk full")
    assert second.seen.endswith("killed")


@pytest.mark.parametrize(
    ("state", "severity", "seen"),
    [("delaying", "warning", "delayed by 40 ms"), ("refusing", "bad", "new work is refused")],
)
def test_doctor_reports_a_throttle_once_with_the_node_at_fault(state, severity, seen):
    (finding,) = find_problems(**dict.fromkeys(NAMES, report(None, state, 40, "n3")))
    assert (finding.nodes, finding.severity) == (NAMES, severity)
    assert seen in finding.seen
    assert "give n3 more CPU" in finding.advice


def test_doctor_advises_to_repair_the_snapshots_of_a_paused_node():
    _, paused = find_problems(n3=report("disk full", "paused", 0, "n3"))
    assert "has paused" in paused.seen
    assert "repair the snapshots of n3" in paused.advice


@pytest.mark.parametrize(
    ("witnesses", "suspects"), [(("n1", "n3"), ("n2",)), (("n1",), ("n1", "n2"))]
)
def test_doctor_blames_a_replica_only_if_it_differs_from_two_others(witnesses, suspects):
    peers = [{"name": name, "connected": True, "differs": name == "n2"} for name in NAMES]
    (finding,) = find_problems(**{name: {"peers": peers} for name in witnesses})
    assert (finding.severity, finding.nodes) == ("bad", suspects)
    assert ("stop n2" in str(finding)) == (len(suspects) == 1)
