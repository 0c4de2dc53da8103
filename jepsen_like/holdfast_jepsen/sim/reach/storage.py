"""Probes and scenarios for snapshots, store generations and damaged data directories."""

from __future__ import annotations

from typing import Final

from holdfast_jepsen.sim.options import RunOptions
from holdfast_jepsen.sim.probes import Probe

PROBES: Final[tuple[Probe, ...]] = ()
SCENARIOS: Final[dict[str, RunOptions]] = {}
