"""Tests that `holdfast doctor` reports slow disks and backed-off timeouts, each with a remedy."""

from __future__ import annotations

from typing import Any

import msgspec
import pytest

from holdfast.monitoring.health.diagnosis import diagnose
from holdfast.monitoring.health.finding import Finding
from holdfast.monitoring.health.slow_disks import explain_slow_disks
from holdfast.protocol.cluster.node_report import TimingStatus

from .test_doctor import NAMES, NOW_MS, look

BACKED_OFF = {"election_ms_max": 4000, "quorum_check_ms": 4000, "backoff_ms": 3200}


def timing(**fields: int) -> dict[str, Any]:
    return {"timing": msgspec.to_builtins(TimingStatus(**fields))}


def find_problems(**changed: dict[str, Any]) -> list[Finding]:
    first, second = look(0.0), look(10.0, **changed)
    return [each for each in diagnose(first, second, now_ms=NOW_MS) if each.severity != "ok"]


def test_doctor_reports_no_slow_disk_when_all_nodes_are_healthy() -> None:
    assert explain_slow_disks([], look(**dict.fromkeys(NAMES, timing()))) == []


def test_doctor_warns_of_a_slow_leader_disk() -> None:
    (finding,) = find_problems(n1=timing(slow_sync_ms=60) | {"syncs__p99_us": 70_000})
    assert (finding.nodes, finding.severity) == (("n1",), "warning")
    assert "leader's disk is slow: fsync takes 60 ms" in finding.seen
    assert "holdfast step-down" in finding.advice


def test_former_leader_with_slow_disk_gets_disk_advice_not_cpu_advice() -> None:
    (finding,) = find_problems(n2=timing(slow_sync_ms=90, slow_disk_transfers=1) | {"stalls": 9})
    assert "transferred its leadership" in finding.seen
    assert "faster, dedicated disk" in finding.advice


def test_doctor_reports_cluster_wide_slow_disks_once_as_the_cause_of_raised_timeouts() -> None:
    disks, timeouts = find_problems(**dict.fromkeys(NAMES, timing(slow_sync_ms=500, **BACKED_OFF)))
    assert (disks.nodes, timeouts.nodes) == (NAMES, NAMES)
    assert (disks.severity, disks.seen.startswith("all disks are slow")) == ("bad", True)
    assert "step-down" not in disks.advice
    assert "4.0 s because disks are slow" in timeouts.seen


@pytest.mark.parametrize(
    ("node", "cause", "remedy"),
    [
        (timing(quorum_check_ms=3000, backoff_ms=2200), "quorum responds slowly", "packet loss"),
        (timing(elections_without_leader=4, **BACKED_OFF) | {"leader": None}, "no winner", "delay"),
        (timing(**BACKED_OFF), "a recent fsync", "I/O quota"),
    ],
)
def test_doctor_explains_why_timeouts_were_raised_when_no_disk_is_slow(
    node: dict[str, Any], cause: str, remedy: str
) -> None:
    (finding,) = [each for each in find_problems(n1=node) if each.check == "timeouts"]
    assert cause in finding.seen
    assert remedy in finding.advice
