"""A workload that repeats finished work as first tries, and checks the answers that nodes give without a log entry.

Such an answer must come from a lock table that had every entry that was committed when the request arrived. A missing entry
could have reopened the key.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from holdfast import wire
from holdfast.table.operations import Acquire, Attempt, Complete, OpenSession, Terms
from holdfast.table.outcomes import Granted, Refused
from holdfast_coordinator.node.submissions import FutureSubmission
from holdfast_jepsen.sim.workload.random_operations import PREFIX
from holdfast_jepsen.units import MILLISECOND

if TYPE_CHECKING:
    from holdfast_coordinator.node.node import Node
    from holdfast_jepsen.rng import Rng
    from holdfast_jepsen.sim.cluster import Cluster

PAUSE_MS: Final = (5, 90)
SESSION: Final = "duplicates"
CALLS_PER_KEY: Final = 100
"""The calls after which the work has a new key, because a lost response leaves a key held."""


class DuplicateWorkload:
    """Sends the same attempt to a random node every few milliseconds, and finishes the work if the attempt is granted."""

    def __init__(self, cluster: Cluster, rng: Rng) -> None:
        self._cluster = cluster
        self._world = cluster.world
        self._rng = rng
        self._count = 0

    def start(self) -> None:
        """Schedule the next call, and send one now. A paused node gets its calls when it resumes."""
        self._world.after(self._rng.between(*PAUSE_MS) * MILLISECOND * self._world.pace, self.start)
        server = self._rng.choice(self._cluster.servers)
        actor, node = server.actor, server.node
        if actor is not None and node is not None:
            self._world.at(
                self._world.now, lambda: actor.create_task(self._call(node)), actor=actor
            )

    async def _call(self, node: Node) -> None:
        self._count += 1
        key = f"{PREFIX}duplicate-{self._count // CALLS_PER_KEY}"
        terms = Terms(attempt=Attempt(key, "digest"))
        acquire = Acquire((key,), SESSION, request_id=self._count, terms=terms)
        submission = FutureSubmission(acquire, node._clock_ns())
        submission.is_first_try = True
        invariants = self._cluster.invariants
        applied, committed = node.engine.status.applied_index, invariants.highest_committed
        node.submit_all([submission])
        match await submission.future:
            case Granted(token=token):
                await node.submit(Complete(SESSION, token, "1", wire.RETAIN_MS_MAX))
            case Refused(code=wire.Code.NO_SUCH_SESSION):
                await node.submit(OpenSession(SESSION, wire.TTL_MS_MAX))
            case Refused(code=wire.Code.ALREADY_DONE) if not submission.sequence:
                if applied < committed:
                    invariants.report_violation(
                        f"{node.name} answered a duplicate from entry {applied}, although {committed} was committed"
                    )
