"""Deliberate bugs (mutants) that leave a watch on a faulty node. `sim/checker/progress.py` must detect each."""

from __future__ import annotations

from typing import Final

from holdfast.connection import silence
from holdfast_coordinator.node.node import Node
from holdfast_jepsen.mutation.scoreboard.once_mutants import AttributeMutant
from holdfast_jepsen.sim.reach.progress import CUT_OFF_WATCHES

WATCH_MUTANTS: Final = (
    AttributeMutant("cut-off-keeps-watches", "a node that is cut off from its peers keeps its watches alive",
                    Node, "follows_log", True, scenario=CUT_OFF_WATCHES),
    AttributeMutant("frozen-keeps-watches", "a watch waits 25 s for a heartbeat of a frozen node",
                    silence, "HEARTBEAT_LATE_SECONDS_MAX", 25.0, scenario=CUT_OFF_WATCHES),
)  # fmt: skip
