"""Probes and scenarios for the lock table: attempts, limits and the Redis port."""

from __future__ import annotations

from typing import Final

from holdfast_jepsen.sim.options import RunOptions
from holdfast_jepsen.sim.probes import Probe

PROBES: Final[tuple[Probe, ...]] = ()
SCENARIOS: Final[dict[str, RunOptions]] = {}
