"""Tests that no request blocks a node's event loop for a heartbeat interval, however many locks exist."""

from __future__ import annotations

import runpy
from pathlib import Path

import pytest

MEASURE = runpy.run_path(str(Path(__file__).parents[3] / "bench" / "in_process" / "loop_turns.py"))[
    "measure"
]
HEARTBEAT_MS = 100
MEASUREMENTS = 3


@pytest.mark.release
async def test_largest_requests_block_event_loop_for_less_than_heartbeat_interval() -> None:
    """Even the largest requests must block a node's event loop for less than one Raft heartbeat interval.

    The test measures CPU time. Other load on the machine can still add to that, for example through shared caches, but never
    reduces it. So the shortest of several measurements counts.
    """
    measurements = [await MEASURE(30_000) for _ in range(MEASUREMENTS)]
    for name in measurements[0]:
        statuses, turns_ms = zip(*(each[name] for each in measurements), strict=True)
        assert set(statuses) <= {200, 409}, name
        assert min(turns_ms) < HEARTBEAT_MS, name
