"""Membership changes as faults: an operator adds or removes a node while other faults are active.

A change counts as an effective fault once it is seen to be committed, and not if it is refused or still pending when the fault
phase ends. Changes have their own random number generator, so enabling them does not alter the other faults of a seed.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from holdfast_jepsen.nemesis.schedule import Fault
from holdfast_jepsen.sim.membership import ChangingCluster

if TYPE_CHECKING:
    from collections.abc import Callable

    from holdfast_jepsen.rng import Rng
    from holdfast_jepsen.sim.nemesis.context import FaultContext


class MembershipFaults:
    """Injects membership changes. They have no effect unless the cluster is a `ChangingCluster`."""

    def __init__(self, context: FaultContext) -> None:
        self._context = context

    @property
    def actions(self) -> dict[str, Callable[[Fault, Rng], bool | None]]:
        """Return the functions that add and remove a member, by kind of fault."""
        return {
            "add-member": lambda f, r: self._begin(f, r, adds=True),
            "remove-member": lambda f, r: self._begin(f, r, adds=False),
        }

    def _begin(self, fault: Fault, rng: Rng, *, adds: bool) -> bool | None:
        cluster = self._context.cluster
        if not isinstance(cluster, ChangingCluster) or not cluster.may_change(adds=adds):
            return False
        cluster.on_changed = lambda: self._context.count(fault.kind)
        cluster.begin_change(rng.choice(cluster.spares if adds else cluster.servers), adds=adds)
        return None
