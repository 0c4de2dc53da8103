"""Probes and scenarios for the client library: hedging, the direct stream, the hand-over of grants and `once`."""

from __future__ import annotations

from typing import Final

from holdfast_jepsen.sim.options import RunOptions
from holdfast_jepsen.sim.probes import Probe

PROBES: Final[tuple[Probe, ...]] = ()
SCENARIOS: Final[dict[str, RunOptions]] = {}
