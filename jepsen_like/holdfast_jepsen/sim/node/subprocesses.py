"""Simulates the timing of the subprocesses in which a node with a RocksDB store builds its snapshots.

A snapshot job runs in the simulator's own process, with a random delay before it reads its files and another before its result
is delivered. The node keeps running during both. The result is often delivered while the node is partway through a log entry.
"""

from __future__ import annotations

from functools import partial
from typing import TYPE_CHECKING, Any, Final

from holdfast_coordinator.raft.errors import SnapshotError
from holdfast_jepsen.units import MILLISECOND, SECOND

if TYPE_CHECKING:
    import asyncio
    from collections.abc import Callable

    from holdfast_jepsen.rng import Rng
    from holdfast_jepsen.sim.node.observed_host import ObservedHost
    from holdfast_jepsen.sim.world import World

PHASE_MS: Final = (10, 100, 400)
"""The durations, at pace 1, to draw from for each of the two phases."""
ENTRY_WAIT_MS: Final = 100
"""How long a result waits for the node to pause in an entry."""


class SnapshotSubprocesses:
    """A stand-in for one machine's snapshot subprocesses, which runs their jobs inline after random simulated delays."""

    def __init__(self, world: World, rng: Rng) -> None:
        self._world = world
        self._rng = rng
        self.stalled_until = 0
        """The time before which no new job ends."""

    def install(self, actor: Any, host: ObservedHost) -> None:
        """Replace `run_in_executor` on the node's event loop `actor`, so that snapshot jobs take simulated time and no thread."""
        actor.run_in_executor = lambda executor, job: self._start(actor, host, job)

    def _start(self, actor: Any, host: ObservedHost, job: Callable[[], Any]) -> asyncio.Future[Any]:
        world, rng = self._world, self._rng
        seconds = [rng.choice(PHASE_MS) * MILLISECOND * world.pace / SECOND for _ in range(2)]
        seconds[rng.below(2)] += max(0, self.stalled_until - world.now) / SECOND
        future: asyncio.Future[Any] = actor.create_future()

        def end(deliver: Callable[[], None]) -> None:
            if not future.done():
                deliver()

        def run() -> None:
            try:
                ending = partial(end, partial(future.set_result, job()))
            except SnapshotError as error:
                ending = partial(end, partial(future.set_exception, error))
            actor.call_later(seconds[1], setattr, host, "on_entry_paused", ending)
            actor.call_later(seconds[1] + ENTRY_WAIT_MS * world.pace / 1000, ending)

        actor.call_later(seconds[0], run)
        return future
