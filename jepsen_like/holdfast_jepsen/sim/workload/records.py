"""A workload that keeps changing the stored records of a few dozen keys, so that every snapshot overlaps with such changes.

It marks keys as done with short retention times, lets locks expire or releases them as unclean, and resolves the unclean ones as an
operator would. The reference model checks the outcomes.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from holdfast.table.operations import Acquire, Complete, Release, ReleaseWithOutcome, Resolve
from holdfast.table.outcomes import Granted
from holdfast_jepsen.sim.workload.random_operations import PREFIX
from holdfast_jepsen.units import MILLISECOND

if TYPE_CHECKING:
    from holdfast_jepsen.rng import Rng
    from holdfast_jepsen.sim.node.server import Server
    from holdfast_jepsen.sim.nodes import Nodes

KEYS: Final = tuple(f"{PREFIX}r{number}" for number in range(24))
PAUSE_MS: Final = (50, 300)
BURST_MAX: Final = 4
"""The most keys in one burst. Their records often get the same deadline."""
RETENTIONS_MS: Final = (100, 400, 400, 1_200, 4_000)
DEADLINE_GRID_MS: Final = 800
"""Half of the records expire at a multiple of this interval, so that records from different snapshots get equal deadlines."""
TTL_MS: Final = 200


class RecordsWorkload:
    """Periodically locks keys at a random node, and ends the locks in ways that the table records: done, expired or unclean."""

    def __init__(self, cluster: Nodes, rng: Rng) -> None:
        self._cluster = cluster
        self._rng = rng
        self._pace = cluster.world.pace
        self._sessions = 0

    def start(self) -> None:
        """Schedule the next burst of acquires after a random pause. Each burst schedules another."""
        pause = self._rng.between(*PAUSE_MS) * MILLISECOND * self._pace
        self._cluster.world.after(pause, self._begin_burst)

    def _begin_burst(self) -> None:
        self.start()
        rng = self._rng
        server, retain_ms = rng.choice(self._cluster.servers), rng.choice(RETENTIONS_MS)
        if server.actor is not None and server.node is not None:
            for key in rng.sample(KEYS, rng.between(1, BURST_MAX)):
                server.actor.create_task(self._use_key(server, key, retain_ms * self._pace))

    async def _use_key(self, server: Server, key: str, retain_ms: int) -> None:
        node, rng = server.node, self._rng
        assert node is not None
        self._sessions += 1
        session = f"x-records-{self._sessions}"
        grant = await node.submit(Acquire((key,), session, TTL_MS * self._pace))
        if not isinstance(grant, Granted):
            return
        token = grant.token
        if rng.chance(0.5):
            retain_ms += -(node._table.cluster_time_ms + retain_ms) % (
                DEADLINE_GRID_MS * self._pace
            )
        match rng.choice(("done", "done", "done", "done", "expire", "unclean", "resolve", "clean")):
            case "done":
                await node.submit(Complete(session, token, "r" * rng.below(9), retain_ms))
            case "unclean":
                await node.submit(ReleaseWithOutcome(session, token, "unclean"))
            case "resolve":
                await node.submit(ReleaseWithOutcome(session, token, "unclean"))
                await node.submit(Resolve(key, token, "checked", "olga"))
            case "clean":
                await node.submit(Release(session, token))
