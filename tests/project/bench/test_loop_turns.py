"""No request keeps the loop of a node for as long as a heartbeat, however many locks there are."""

from __future__ import annotations

import gc
import runpy
from pathlib import Path

MEASURE = runpy.run_path(str(Path(__file__).parents[3] / "bench" / "in_process" / "loop_turns.py"))[
    "measure"
]
HEARTBEAT_MS = 100


async def test_largest_requests_block_event_loop_for_less_than_heartbeat_interval() -> None:
    """In CPU time of the loop: what else the machine does counts for nothing. The end of the session in one go takes longer."""
    gc.collect()
    gc.freeze()  # a full collection would also visit the objects of all earlier tests
    turns = await MEASURE(30_000)
    for name, (status, turn_ms) in turns.items():
        assert status in (200, 409), name
        assert turn_ms < HEARTBEAT_MS, name
