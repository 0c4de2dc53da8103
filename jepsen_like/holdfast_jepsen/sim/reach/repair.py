"""Coverage counters for the repair of a damaged store, and the simulator preset that provokes it."""

from __future__ import annotations

from dataclasses import replace
from typing import TYPE_CHECKING, Final

from holdfast_coordinator.raft.snapshot.repair import StoreRepair
from holdfast_jepsen.nemesis import schedule
from holdfast_jepsen.sim.nemesis import damage
from holdfast_jepsen.sim.node.stores import StoreSettings
from holdfast_jepsen.sim.probes import Probe
from holdfast_jepsen.sim.reach.storage import STORE_THRESHOLDS, build_store_scenario, in_turn

if TYPE_CHECKING:
    from holdfast_jepsen.rng import Rng
    from holdfast_jepsen.sim.options import RunOptions

OTHER_FAULTS: Final = (
    "kill", "power", "kill-at-point", "crash-at-step", "isolate", "isolate-leader", "pause", "hand-over", "wipe",
)  # fmt: skip
MEMBERSHIP_SHARE: Final = 0.4


def _draw_faults(rng: Rng, begin: int, end: int, pace: int) -> list[schedule.Fault]:
    """Draw every kind of damage in turn, and independently of it other faults and, in some runs, membership changes."""
    schedules = [
        in_turn(500, *rng.sample(damage.KINDS, len(damage.KINDS))),
        in_turn(1_500, *rng.sample(OTHER_FAULTS, len(OTHER_FAULTS))),
    ]
    if rng.chance(MEMBERSHIP_SHARE):
        schedules.append(in_turn(2_500, *schedule.MEMBERSHIP_KINDS))
    return [fault for draw in schedules for fault in draw(rng, begin, end, pace)]


SCENARIOS: Final[dict[str, RunOptions]] = {
    "store-repairs": replace(
        build_store_scenario(None, StoreSettings(), workload="done", thresholds=STORE_THRESHOLDS),
        kinds=("wall-jump",),
        more_faults=_draw_faults,
    ),
}

PROBES: Final[tuple[Probe, ...]] = (
    Probe("a damaged node is repaired", StoreRepair, "finish"),
    Probe("a repair keeps entries after its snapshot", StoreRepair, "finish",
          before=lambda repair, peer, index: repair._replica.journal[-1][1] > index),
    Probe("a leader is damaged", StoreRepair, "advance",
          before=lambda repair: repair._replica.raft.is_leader),
)  # fmt: skip
