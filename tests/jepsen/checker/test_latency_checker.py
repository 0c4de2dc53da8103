"""Tests of the latency checker: a slow response is a violation unless the node was paused or the leader had a backlog."""

from __future__ import annotations

from types import SimpleNamespace
from typing import Any

import pytest

from holdfast.table.operations import RenewSession
from holdfast_jepsen.sim.checker.latency import LatencyChecker
from holdfast_jepsen.units import MILLISECOND, SECOND


@pytest.mark.parametrize(
    ("took_ms", "stood_still_at", "queued", "is_wrong"),
    [
        (170, 0, 0, False),
        (190, 0, 0, True),
        (270, 0, 5, False),
        (290, 0, 5, True),
        (190, 10 * SECOND + 1, 0, False),
    ],
)
def test_slow_response_is_violation_unless_node_was_paused_or_leader_had_a_backlog(
    took_ms: int, stood_still_at: int, queued: int, is_wrong: bool
) -> None:
    begun = 10 * SECOND
    said: list[str] = []
    actor = SimpleNamespace(pause_ends_at=stood_still_at)
    server: Any = SimpleNamespace(
        name="n1", calls={}, sync_slowdown=1, transfer_requested_at=0, actor=actor
    )
    cluster: Any = SimpleNamespace(
        world=SimpleNamespace(now=begun, pace=1),
        mix=SimpleNamespace(crowd=0),
        servers=[server],
        invariants=SimpleNamespace(report_violation=said.append),
    )
    server.queued_operations = queued
    check = LatencyChecker(cluster, lambda period: [server]).time_request(server, RenewSession("s"))
    server.queued_operations, cluster.world.now = 0, begun + took_ms * MILLISECOND
    check()
    assert bool(said) is is_wrong
