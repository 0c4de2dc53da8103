"""A workload that keeps requests in flight at every node, so that every leader change or reconnect interrupts some of them.

Its callers submit directly to a node: read barriers, acquires of free keys, and acquires that wait for a key that is never
released. They disconnect at any stage. `sim.checker.node_requests` checks the responses, and that abandoned acquires are removed.
"""

from __future__ import annotations

import asyncio
from typing import TYPE_CHECKING, Final

from holdfast import wire
from holdfast.table.operations import Acquire, Barrier, Release
from holdfast.table.outcomes import Granted, Passed
from holdfast_jepsen.sim.checker.node_requests import CALL_LIFETIME, NodeRequestChecker
from holdfast_jepsen.sim.workload.random_operations import PREFIX
from holdfast_jepsen.units import MILLISECOND

if TYPE_CHECKING:
    from holdfast.table.operations import Operation
    from holdfast_jepsen.rng import Rng
    from holdfast_jepsen.sim.cluster import Cluster
    from holdfast_jepsen.sim.node.server import Server

PAUSE_MS: Final = (5, 90)
QUIET_MS: Final = 1_000
"""The time for which every second process gets no calls, so that it must withdraw its predecessor's waiters unprompted."""
HELD_KEY: Final = f"{PREFIX}held"
HOLD_KEY: Final = Acquire((HELD_KEY,), "holder", wire.TTL_MS_MAX, request_id="hold")
TTL_MS: Final = 3_000
PATIENCE_MS: Final = (2, 300, 4_000, 4_000)
"""The upper bounds of the time after which the caller of a waiting acquire disconnects, of which each call draws one."""
DISCONNECT_SHARE: Final = 0.3
"""The share of the acquires of free keys whose caller disconnects at about the time of the grant."""


class CallerWorkload:
    """Submits one operation to a random node every few milliseconds."""

    def __init__(self, cluster: Cluster, rng: Rng) -> None:
        self._cluster = cluster
        self._world = cluster.world
        self._rng = rng
        self._checker = NodeRequestChecker(cluster)
        self._is_key_held = False
        self._count = 0

    def start(self) -> None:
        """Start submitting operations to random nodes, and start the checker of their responses."""
        self._checker.start()
        self._schedule_call()

    def _schedule_call(self) -> None:
        pause = self._rng.between(*PAUSE_MS) * MILLISECOND * self._world.pace
        self._world.after(pause, self._schedule_call)
        server = self._rng.choice(self._cluster.servers)
        quiet_until = server.disturbed_at + QUIET_MS * MILLISECOND * self._world.pace
        is_quiet = server.start_count % 2 == 0 and self._world.now < quiet_until
        if server.actor is not None and not is_quiet:
            self._world.at(self._world.now, self._begin_call, server, actor=server.actor)

    def _begin_call(self, server: Server) -> None:
        if server.actor is None or server.engine is None or server.engine.failure is not None:
            return
        operation, patience_ms = self._draw_call()
        task = server.actor.create_task(self._call(server, operation))
        if patience_ms:
            seconds = self._rng.uniform(0, patience_ms) * self._world.pace / 1000
            server.actor.call_later(seconds, task.cancel)

    def _draw_call(self) -> tuple[Operation, int]:
        """Draw a random operation. Return it with the longest time in milliseconds until its caller disconnects (0 for never)."""
        self._count += 1
        rng, session, ttl_ms = self._rng, f"caller-{self._count}", TTL_MS * self._world.pace
        if not self._is_key_held:
            return HOLD_KEY, 0
        if rng.chance(0.3):
            return Barrier(), 0
        if rng.chance(0.3):
            acquire = Acquire((f"{PREFIX}{session}",), session, ttl_ms)
            return acquire, 3 if rng.chance(DISCONNECT_SHARE) else 0
        wait_ms = 2 * CALL_LIFETIME // MILLISECOND * self._world.pace
        request_id = rng.choice((None, session))
        return Acquire((HELD_KEY,), session, ttl_ms, wait_ms, request_id), rng.choice(PATIENCE_MS)

    async def _call(self, server: Server, operation: Operation) -> None:
        node, invariants = server.node, self._cluster.invariants
        assert node is not None
        call, committed = self._checker.record_call(server, operation), invariants.highest_committed
        try:
            outcome = await node.submit(operation)
        except asyncio.CancelledError:
            self._checker.record_disconnect(call)
            raise
        if operation is HOLD_KEY:
            self._checker.record_disconnect(call)  # its repeats share a session, so none is judged
            self._is_key_held |= isinstance(outcome, Granted)
            return
        self._checker.check_response(call, outcome)
        if isinstance(outcome, Passed) and node.engine.status.applied_index < committed:
            invariants.report_violation(f"{server.name} passed a barrier before entry {committed}")
        elif isinstance(outcome, Granted):
            await node.submit(Release(outcome.session, outcome.token))
