"""Coverage goals for the simulator: rare situations that runs must reach, and preset run options (scenarios) that provoke them.

There is one module for each area of the product. Random faults seldom reach some situations on which safety depends, such as
Figure 8 of the Raft paper, so most seeds run a scenario.

Any `SEEDS_PER_ROUND` consecutive seeds cover every scenario. The scenarios are assigned to the even seeds first, and then to the
last odd seeds of a round. All other seeds make their choices at random.

The gate requires only that each default seed is valid. `make sim` and the release tier also require that these seeds together
reach every situation, because an unrelated change can move a situation to other seeds. They reach 80 % of the branches that
`holdfast-jepsen branches` counts.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from holdfast_jepsen.sim.reach import (
    clients,
    duplicates,
    duties,
    lifecycle,
    lookups,
    overload,
    payments,
    plain_http,
    progress,
    raft,
    repair,
    storage,
    table,
)

if TYPE_CHECKING:
    from holdfast_jepsen.sim.options import RunOptions
    from holdfast_jepsen.sim.probes import Probe

SEEDS_PER_ROUND: Final = 30
_AREAS: Final = (
    table,
    clients,
    raft,
    storage,
    repair,
    payments,
    overload,
    lifecycle,
    plain_http,
    progress,
    duties,
    lookups,
    duplicates,
)
PROBES: Final[tuple[Probe, ...]] = tuple(probe for area in _AREAS for probe in area.PROBES)
SCENARIOS: Final[dict[str, RunOptions]] = {
    name: options for area in _AREAS for name, options in area.SCENARIOS.items()
}
"""Add a new scenario at the end, so that the others keep their seeds."""
_PLACES: Final = (*range(0, SEEDS_PER_ROUND, 2), *range(SEEDS_PER_ROUND - 1, 0, -2))
_SCENARIOS_BY_PLACE: Final[dict[int, str]] = dict(zip(_PLACES, SCENARIOS, strict=False))


def choose_scenario(seed: int) -> str:
    """Return the name of the preset in `SCENARIOS` that this seed runs, or an empty string if the seed runs fully at random."""
    return _SCENARIOS_BY_PLACE.get(seed % SEEDS_PER_ROUND, "")
