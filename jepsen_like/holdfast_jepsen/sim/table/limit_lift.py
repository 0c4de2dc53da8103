"""Simulates how `LimitsKeeper` raises a cluster's limits from an older version's defaults after an upgrade.

The nodes apply the log late, the leader changes, and an operator may set the limits too. In the end, each limit that had the old
default must have been raised to its configured value, unless the operator has changed the limits first.
"""

from __future__ import annotations

import contextlib
from dataclasses import replace
from types import SimpleNamespace
from typing import TYPE_CHECKING, Any, Final, cast

from holdfast.table.formats.levels import STORED_RECORDS_LEVEL
from holdfast.table.limits.definitions import FORMER_DEFAULTS, Limits
from holdfast.table.operations import SetLimits
from holdfast_coordinator.node.limits_keeper import LimitsKeeper
from holdfast_jepsen.rng import Rng
from holdfast_jepsen.sim.table.pair import expect
from holdfast_jepsen.sim.table.replicas import LaggingNode, SharedLog
from holdfast_jepsen.sim.table.walk import catch_violation
from holdfast_jepsen.sim.world import World
from holdfast_jepsen.units import MILLISECOND, SECOND

if TYPE_CHECKING:
    from collections.abc import Callable

RUNS: Final = 60
NODES: Final = ("n1", "n2")
STEPS: Final = 8
STEP_MS: Final = (1, 5, 40, 300)
SETTLE_TIME: Final = 2 * SECOND


def check_runs(seed: int, runs: int = RUNS) -> list[str]:
    """Simulate `runs` random upgrades that must raise the old default limits. Return a list with the first violation, if any."""
    for number in range(runs):
        with contextlib.closing(World()) as world:
            if violation := catch_violation(_Run(world, Rng(seed, f"lift {number}")).simulate):
                return [f"limit lift run {number}: {violation}"]
    return []


class _Run:
    """One simulated upgrade to the log format that replicates the limits, after which the old default limits must be raised."""

    def __init__(self, world: World, rng: Rng) -> None:
        self._rng = rng
        initial: dict[str, Any] = {n: rng.choice((v, v, 5)) for n, v in FORMER_DEFAULTS.items()}
        wanted: dict[str, Any] = {
            n: rng.choice((2 * v, 2 * v, 7)) for n, v in FORMER_DEFAULTS.items()
        }
        self._initial = Limits(**initial)
        self._config = SimpleNamespace(
            initial_limits=self._initial, machine_limits=Limits(sessions_max=9, **wanted)
        )
        lifted = {n: wanted[n] for n, v in FORMER_DEFAULTS.items() if initial[n] == v < wanted[n]}
        self._expected = replace(self._initial, **lifted)
        self._log = SharedLog(world, self._initial)
        self._log.level = STORED_RECORDS_LEVEL - 1

    def simulate(self) -> None:
        log, rng = self._log, self._rng
        self._step(self._start)
        for _ in range(STEPS):
            self._step(rng.choice((self._elect, self._elect, self._upgrade, self._change_limits)))
        for node in log.nodes:
            node.failure_share = 0
        self._step(self._upgrade)
        log.leader = log.leader or NODES[0]
        self._step(lambda: None)
        log.world.run(log.world.now + SETTLE_TIME)
        expect("the limits in the end", log.machine.limits, self._expected)

    def _step(self, action: Callable[[], None]) -> None:
        log = self._log
        log.after_ms(0, action)
        log.after_ms(0, log.append, None)
        log.world.run(log.world.now + self._rng.choice(STEP_MS) * MILLISECOND)

    def _start(self) -> None:
        for name in NODES:
            node = LaggingNode(name, self._log, self._rng, failure_share=0.5)
            LimitsKeeper(cast("Any", node), cast("Any", self._config))

    def _elect(self) -> None:
        self._log.leader = self._rng.choice((*NODES, None))

    def _upgrade(self) -> None:
        self._log.level = STORED_RECORDS_LEVEL

    def _change_limits(self) -> None:
        """Sometimes act as an operator who resets all limits but one to their initial values. No node may raise them after that."""
        machine = self._log.machine
        if machine.level == STORED_RECORDS_LEVEL and self._rng.chance(0.5):
            self._expected = replace(self._initial, waiters_max=3)
            names = (*FORMER_DEFAULTS, "waiters_max")
            values = tuple((name, getattr(self._expected, name)) for name in names)
            self._log.append(SetLimits(machine.limits_revision, values, ()))
