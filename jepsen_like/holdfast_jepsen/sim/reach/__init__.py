"""Coverage goals for the simulator: rare situations that runs must reach, and preset run options (scenarios) that provoke them.

There is one module for each area of the product. Any `SEEDS_PER_ROUND` consecutive seeds cover every scenario. The scenarios are
assigned to the even seeds first, and then to the last odd seeds of a round. All other seeds make their choices at random.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from holdfast_jepsen.sim.reach import (
    clients,
    duties,
    lifecycle,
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
PROBES: Final[tuple[Probe, ...]] = (
    *raft.PROBES,
    *storage.PROBES,
    *repair.PROBES,
    *table.PROBES,
    *clients.PROBES,
    *payments.PROBES,
    *overload.PROBES,
    *lifecycle.PROBES,
    *plain_http.PROBES,
    *progress.PROBES,
    *duties.PROBES,
)
SCENARIOS: Final[dict[str, RunOptions]] = (
    table.SCENARIOS
    | clients.SCENARIOS
    | raft.SCENARIOS
    | storage.SCENARIOS
    | repair.SCENARIOS
    | payments.SCENARIOS
    | overload.SCENARIOS
    | lifecycle.SCENARIOS
    | plain_http.SCENARIOS
    | progress.SCENARIOS
    | duties.SCENARIOS
)
"""Add a new scenario at the end, so that the others keep their seeds."""
_PLACES: Final = (*range(0, SEEDS_PER_ROUND, 2), *range(SEEDS_PER_ROUND - 1, 0, -2))
_SCENARIOS_BY_PLACE: Final[dict[int, str]] = dict(zip(_PLACES, SCENARIOS, strict=False))


def choose_scenario(seed: int) -> str:
    """Return the name of the preset in `SCENARIOS` that this seed runs, or an empty string if the seed runs fully at random."""
    return _SCENARIOS_BY_PLACE.get(seed % SEEDS_PER_ROUND, "")
