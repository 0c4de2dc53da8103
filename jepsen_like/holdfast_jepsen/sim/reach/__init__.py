"""The rare situations that runs must reach, and the scenarios that steer runs into them, with one module for each area.

Odd seeds draw everything at random. Even seeds take the scenarios in turn, so any `SEEDS_PER_ROUND` consecutive seeds run each.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from holdfast_jepsen.sim.reach import clients, raft, storage, table

if TYPE_CHECKING:
    from holdfast_jepsen.sim.options import RunOptions
    from holdfast_jepsen.sim.probes import Probe

SEEDS_PER_ROUND: Final = 30
PROBES: Final[tuple[Probe, ...]] = (*raft.PROBES, *storage.PROBES, *table.PROBES, *clients.PROBES)
SCENARIOS: Final[dict[str, RunOptions]] = (
    table.SCENARIOS | clients.SCENARIOS | raft.SCENARIOS | storage.SCENARIOS
)


def choose_scenario(seed: int) -> str:
    """Return the name of the seed's scenario, or an empty string if it has none."""
    turn, is_odd = divmod(seed % SEEDS_PER_ROUND, 2)
    return "" if is_odd or turn >= len(SCENARIOS) else list(SCENARIOS)[turn]
