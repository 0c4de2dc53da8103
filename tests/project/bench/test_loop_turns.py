"""Tests that no request blocks a node's event loop for a heartbeat interval, however many locks exist."""

from __future__ import annotations

import gc
import runpy
from pathlib import Path

import pytest

MEASURE = runpy.run_path(str(Path(__file__).parents[3] / "bench" / "in_process" / "loop_turns.py"))[
    "measure"
]
HEARTBEAT_MS = 100


@pytest.mark.slow
async def test_largest_requests_block_event_loop_for_less_than_heartbeat_interval() -> None:
    """Even the largest requests must block a node's event loop for less than one Raft heartbeat interval.

    The test measures CPU time, so that other load on the machine does not affect the result.
    """
    gc.collect()
    gc.freeze()  # a full collection would also visit the objects of all earlier tests
    turns = await MEASURE(30_000)
    for name, (status, turn_ms) in turns.items():
        assert status in (200, 409), name
        assert turn_ms < HEARTBEAT_MS, name
