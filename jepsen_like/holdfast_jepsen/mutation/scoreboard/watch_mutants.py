"""Deliberate bugs (mutants) that leave a watch on a faulty node. `sim/checker/progress.py` must detect each."""

from __future__ import annotations

from functools import partial
from typing import Final

from holdfast.stores.connection import silence
from holdfast_coordinator.node.node import Node
from holdfast_jepsen.mutation.scoreboard.mutant import Mutant
from holdfast_jepsen.sim.reach.progress import CUT_OFF_WATCHES

_mutant = partial(Mutant, weakens="watches", scenario=CUT_OFF_WATCHES)
WATCH_MUTANTS: Final = (
    _mutant("cut-off-keeps-watches", "a node that is cut off from its peers keeps its watches alive",
            (Node, "follows_log", True)),
    _mutant("frozen-keeps-watches", "a watch waits 25 s for a heartbeat of a frozen node",
            (silence, "HEARTBEAT_LATE_SECONDS_MAX", 25.0)),
)  # fmt: skip
