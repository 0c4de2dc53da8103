"""The leader's pacing of the cleanup of ended sessions and expired keys (`holdfast.table.cleanup`).

Each key that is cleaned up leaves a record and an event in memory until the next snapshot. Cleaning up a million keys at full speed
would fill that backlog, and the node would refuse new work (`throttle.py`). So the cleanup waits for the snapshots instead.
A million keys take a minute or two, or longer under a backlog. A request first removes the ended holds of its own keys, which
delays other requests by up to 12 ms for each 1,000 keys.
"""

from __future__ import annotations

import asyncio
from typing import TYPE_CHECKING, Final

from holdfast.table.operations import CleanUp

if TYPE_CHECKING:
    from holdfast.table.outcomes import TableOutcome
    from holdfast_coordinator.node.forwarding import OperationForwarder
    from holdfast_coordinator.node.throttle import Throttle
    from holdfast_coordinator.node.types import Unknown
    from holdfast_coordinator.raft.ports import EnginePort

PAUSE_MS: Final = 10
"""The pause between two `CleanUp` operations, which leaves most of a node's time to requests."""

BACKLOG_PERCENT_MAX: Final = 112
"""The backlog at which the cleanup waits: snapshots then run at full priority, and new work is not yet delayed."""


class CleanupDriver:
    """Submits one `CleanUp` operation at a time, while this node leads and its snapshots keep up."""

    def __init__(
        self, engine: EnginePort, forwarding: OperationForwarder, throttle: Throttle
    ) -> None:
        self._engine = engine
        self._forwarding = forwarding
        self._throttle = throttle
        self._timer: asyncio.TimerHandle | None = None
        self._outcome: asyncio.Future[TableOutcome | Unknown] | None = None

    def schedule(self) -> None:
        """Submit a `CleanUp` after the pause, unless one is under way. Call this after each entry that leaves the table behind."""
        if self._timer is None and (self._outcome is None or self._outcome.done()):
            self._timer = asyncio.get_running_loop().call_later(PAUSE_MS / 1000, self._submit)

    def stop(self) -> None:
        """Cancel the next `CleanUp`."""
        if self._timer is not None:
            self._timer.cancel()

    def _submit(self) -> None:
        self._timer, engine = None, self._engine
        has_room = engine.backlog.percent < BACKLOG_PERCENT_MAX and not self._throttle.is_active
        if engine.is_leader and has_room:
            self._outcome = self._forwarding.submit_internal_operation(CleanUp())
