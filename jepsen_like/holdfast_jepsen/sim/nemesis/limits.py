"""Limit changes as faults: an operator temporarily lowers some of the lock table's limits and quotas through a random node.

A change counts as an effective fault once it is acknowledged. Changes have their own random number generator, so enabling them does
not alter the other faults of a seed.
"""

from __future__ import annotations

from dataclasses import replace
from typing import TYPE_CHECKING, Any, Final

from holdfast.table.limits.limit_rules import build_set_limits
from holdfast.table.outcomes import Applied
from holdfast_jepsen.nemesis.schedule import LIMIT_CHANGE, Fault
from holdfast_jepsen.sim import sizes
from holdfast_jepsen.units import MILLISECOND

if TYPE_CHECKING:
    from holdfast.table.limits.definitions import Limits
    from holdfast_jepsen.rng import Rng
    from holdfast_jepsen.sim.nemesis.context import Actions, FaultContext
    from holdfast_jepsen.sim.node.server import Server

RETRY_MS: Final = 250
LOW_VALUES: Final = {
    "sessions_max": (1, 4),
    "keys_held_max": (1, 3),
    "waiters_max": (0, 2),
    "waiters_per_key_max": (1,),
    "previous_max": (0, 2),
    "endings_max": (0, 5),
    "done_max": (0, 2),
    "done_bytes_max": (0, 5_000),
    "in_doubt_max": (0, 1),
    "unclean_max": (0, 1),
    "checkpoints_max": (0, 1),
    "trail_blocks_max": (0, 3),
}
"""The values to which each limit is lowered. They are often below the usage."""


class LimitChanges:
    """Lowers the limits of a cluster, and later raises them again.

    The raised limits differ from the configured ones, so that a node that falls back to its configuration is detected.
    """

    def __init__(self, context: FaultContext) -> None:
        self._context = context
        self._cluster = context.cluster
        self._lowered_until = 0
        self._is_watching = False
        self.actions: Actions = {LIMIT_CHANGE: self._lower}

    def _lower(self, fault: Fault, rng: Rng) -> None:
        server = self._context.any_server(rng)
        names = rng.sample(tuple(LOW_VALUES), rng.between(1, 5))
        values: dict[str, Any] = {name: rng.choice(LOW_VALUES[name]) for name in names}
        quotas = tuple(rng.sample(sizes.QUOTAS, rng.between(0, len(sizes.QUOTAS))))
        self._lowered_until = self._cluster.world.now + fault.duration
        self._submit(server, replace(server.settings.limits, **values, quotas=quotas), counts=True)
        if not self._is_watching:
            self._is_watching = True
            self._raise_when_due()

    def _raise_when_due(self) -> None:
        """Periodically ask the leader to raise the limits again, once the fault that lowered them has ended.

        This continues after the fault phase, because an unacknowledged request to lower them may still commit.
        """
        world, leader = self._cluster.world, self._cluster.leader
        world.after(RETRY_MS * MILLISECOND * world.pace, self._raise_when_due)
        if leader is not None and (self._cluster.is_healed or world.now >= self._lowered_until):
            initial = leader.settings.limits
            self._submit(leader, replace(initial, done_max=initial.done_max + 1), counts=False)

    def _submit(self, server: Server, limits: Limits, *, counts: bool) -> None:
        async def submit() -> None:
            node = server.node
            if node is None or not node.is_table_readable or node.machine.limits == limits:
                return
            outcome = await node.submit(build_set_limits(limits, node.machine.limits_revision))
            if counts and isinstance(outcome, Applied):
                self._context.count(LIMIT_CHANGE)

        if (actor := server.actor) is not None:
            server.world.after(0, lambda: actor.create_task(submit()), actor=actor)
