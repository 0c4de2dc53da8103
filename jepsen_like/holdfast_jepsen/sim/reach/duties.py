"""Coverage counters for what a node owes to its peers and to its own memory, and the presets that provoke it."""

from __future__ import annotations

from dataclasses import replace
from functools import partial
from typing import TYPE_CHECKING, Final

from holdfast_coordinator.node.cleanup_driver import CleanupDriver
from holdfast_coordinator.node.throttle import Throttle
from holdfast_coordinator.raft.core.follower import Follower
from holdfast_jepsen.nemesis import generators, schedule
from holdfast_jepsen.sim.checker.backlog import URGENT_PERCENT, BacklogChecker
from holdfast_jepsen.sim.library.batches import run_batch
from holdfast_jepsen.sim.library.store import check_runs
from holdfast_jepsen.sim.nemesis.machines import STORE_STALL
from holdfast_jepsen.sim.nemesis.scripts import end_many_holds
from holdfast_jepsen.sim.probes import Probe
from holdfast_jepsen.sim.reach import raft, storage
from holdfast_jepsen.sim.sizes import SHIPPED
from holdfast_jepsen.units import SECOND

if TYPE_CHECKING:
    from holdfast_jepsen.rng import Rng
    from holdfast_jepsen.sim.cluster import Cluster
    from holdfast_jepsen.sim.options import RunOptions

BATCHES: Final = 200
HEAVY_ENTRY_BYTES: Final = 1 << 20
"""The memory that a log entry counts as, so that 128 entries fill a node's backlog."""
_SLOW_LEADERS: Final = raft.SCENARIOS["slow-leaders"]
_STORES: Final = storage.SCENARIOS["store-generations"]


def _start_with_old_releases(cluster: Cluster, rng: Rng) -> None:
    for server in rng.sample(cluster.servers, 2):
        server.install_old_version()
    _SLOW_LEADERS.on_start(cluster, rng)


def _start_mass_expiries(cluster: Cluster, rng: Rng) -> None:
    _STORES.on_start(cluster, rng)
    BacklogChecker(cluster).poll()

    def end_holds() -> None:
        if (leader := cluster.leader) and leader.actor and leader.node:
            leader.actor.create_task(end_many_holds(leader.node, 30, rng))

    for second in range(3, 20, 2):
        cluster.world.at(second * SECOND * cluster.world.pace, end_holds)


PROBES: Final[tuple[Probe, ...]] = (
    Probe("new work is delayed", Throttle, "delay"),
    Probe("a paused node drops entries", Follower, "on_append",
          before=lambda follower, _, append: append.entries and follower._replica.config.node in follower._replica.paused),
    Probe("a cleanup waits for a snapshot", CleanupDriver, "_submit",
          before=lambda driver: driver._engine.backlog.percent >= URGENT_PERCENT),
)  # fmt: skip

SCENARIOS: Final[dict[str, RunOptions]] = {
    "mixed-releases": replace(
        _SLOW_LEADERS,
        model_checked_share=1.0,
        on_start=_start_with_old_releases,
        more_faults=partial(generators.draw_scripts, kinds=schedule.MIXED_RELEASE_SCRIPTS),
    ),
    "backlogs": replace(
        _STORES,
        workload="many-keys",
        settings=lambda drawn: replace(
            _STORES.settings(drawn), compact_after=1_000, compact_keep=20, compact_keep_bytes=1_500
        ),
        thresholds=storage.STORE_THRESHOLDS
        | raft.SLOW_CLEANUP
        | {"KEYS_PER_ENTRY": 1, "CHANGES_BEFORE_SNAPSHOT": SHIPPED}
        | {"ENTRY_OVERHEAD_BYTES": HEAVY_ENTRY_BYTES},
        more_faults=storage.in_turn(1_600, STORE_STALL, "crash-client", STORE_STALL, "slow-disk"),
        on_start=_start_mass_expiries,
        also_check=partial(check_runs, run_batch, runs=BATCHES),
    ),
}
