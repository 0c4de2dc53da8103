"""Probes and scenarios for elections, leadership transfers and replication."""

from __future__ import annotations

from typing import Final

from holdfast_jepsen.sim.options import RunOptions
from holdfast_jepsen.sim.probes import Probe

PROBES: Final[tuple[Probe, ...]] = ()
SCENARIOS: Final[dict[str, RunOptions]] = {}
