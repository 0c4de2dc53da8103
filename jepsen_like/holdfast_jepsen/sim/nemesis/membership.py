"""Membership changes as faults: an operator adds or removes a node while other faults are active.

A change counts as an effective fault once it is seen to be committed, and not if it is refused or still pending when the fault
phase ends. Changes have their own random number generator, so enabling them does not alter the other faults of a seed.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final, cast

from holdfast_jepsen.nemesis.schedule import JOIN_DURING_WRITE, MOVE, Fault
from holdfast_jepsen.sim.nemesis.scripts import Step
from holdfast_jepsen.sim.node.engine import member_of
from holdfast_jepsen.units import MILLISECOND, SECOND

if TYPE_CHECKING:
    from holdfast_jepsen.rng import Rng
    from holdfast_jepsen.sim.membership import ChangingCluster
    from holdfast_jepsen.sim.nemesis.context import Actions, FaultContext
    from holdfast_jepsen.sim.nemesis.scripts import Script
    from holdfast_jepsen.sim.node.server import Server
    from holdfast_jepsen.sim.node.stream_engine import StreamEngine

HELD_ACKS: Final = 550 * MILLISECOND
"""The delay of the entry that adds a learner. Its admit entry then comes just before the leader dials the refused learner again."""
LONG_WRITE_MS: Final = (250, 390)  # below the shortest election timeout
MOVE_STEP: Final = SECOND
ELECTS_WITHIN: Final = 5 * SECOND


class MembershipFaults:
    """Injects membership changes into a `ChangingCluster`."""

    def __init__(self, context: FaultContext) -> None:
        self._context = context
        self._cluster = cast("ChangingCluster", context.cluster)
        self.actions: Actions = {
            "add-member": lambda f, r: self._begin(f, r, adds=True),
            "remove-member": lambda f, r: self._begin(f, r, adds=False),
            JOIN_DURING_WRITE: lambda _, r: self._join_during_write(r),
            MOVE: lambda _, r: self._move(r),
        }

    def _begin(self, fault: Fault, rng: Rng, *, adds: bool) -> None:
        cluster = self._cluster
        if cluster.may_change(adds=adds):
            cluster.on_changed = lambda: self._context.count(fault.kind)
            cluster.begin_change(rng.choice(cluster.spares if adds else cluster.servers), adds=adds)

    def _move(self, rng: Rng) -> Script:
        """Replace the members one by one with spare machines, and switch each old machine off for good."""
        cluster = self._cluster
        for place, (new, old) in enumerate(zip(cluster.spares[:], cluster.servers, strict=False)):
            if place:
                yield MOVE_STEP
            yield from self._change(new, adds=True)
            yield MOVE_STEP
            yield from self._change(old, adds=False)
            old.lose_power(rng)
            cluster.gateway.unreachable.add(old.name)
        self._context.count(MOVE)

    def _change(self, server: Server, *, adds: bool) -> Script:
        """Add or remove `server`, and wait for the commit as long as the fault phase lasts."""
        while not self._cluster.may_change(adds=adds):
            yield MOVE_STEP
        self._cluster.begin_change(server, adds=adds)
        yield Step(lambda: not self._cluster.is_changing, self._context.ends_at)

    def _join_during_write(self, rng: Rng) -> Script:
        """Add a node while the leader's writes lag behind its commits, and cut the leader's power as soon as that node is a voter.

        The cluster is first reduced to three members, so that the election needs the vote of the new one.
        """
        cluster = self._cluster
        while len(cluster.servers) > 3:
            yield lambda: cluster.may_change(adds=False)
            cluster.begin_change(rng.choice(cluster.servers), adds=False)
            yield lambda: not cluster.is_changing
        yield lambda: cluster.may_change(adds=True)
        leader, joiner = cluster.leader, rng.choice(cluster.spares)
        assert leader is not None
        try:
            for name in sorted(set(cluster.names) - {leader.name}):
                cluster.network.block(name, leader.name)
            cluster.begin_change(joiner, adds=True)
            cast("StreamEngine", leader.engine).change_membership(member_of(joiner.name), adds=True)
            yield HELD_ACKS
            cluster.network.heal()
            write_ns = rng.between(*LONG_WRITE_MS) * MILLISECOND * cluster.world.pace
            leader.sync_slowdown = write_ns // leader.settings.sync_ns
            yield lambda: joiner.name in cluster.invariants.configurations.voters
            if cluster.leader is leader:
                self._context.count(JOIN_DURING_WRITE)
                leader.lose_power(rng)
                failure = f"the healthy majority with the new voter {joiner.name} elected no leader"
                yield Step(lambda: cluster.leader, ELECTS_WITHIN, failure)
        finally:
            leader.sync_slowdown = 1
            leader.start()
