"""The in-memory lock table that stands in for a cluster in the simulation of the blocking client's threads."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, cast

from holdfast.stores.memory.node import MemoryNode
from holdfast.wire import MS_PER_SECOND

if TYPE_CHECKING:
    from collections.abc import Callable

    from holdfast.runtime.clock import Clock
    from holdfast.table.machine import Machine
    from holdfast.table.operations import Operation
    from holdfast_jepsen.threads.scheduler import Scheduler


class ObservedNode(MemoryNode):
    """An in-memory lock table that calls `on_freed` after each operation with the tokens of the holds that the operation ended.

    Its clock stands still during a simulated outage, so that leases do not expire then.
    """

    def __init__(
        self, scheduler: Scheduler, on_freed: Callable[[set[int], Operation], None]
    ) -> None:
        self.outage_seconds = 0.0
        self._scheduler = scheduler
        self._on_freed = on_freed
        super().__init__(cast("Clock", _NodeClock(self, scheduler)), wall_ms=lambda: 0)

    def held_tokens(self) -> set[int]:
        """Return the fencing tokens of all current holds."""
        return self.query_table(lambda machine: set(machine.state.holds))

    def remaining_lease(self, token: int) -> float | None:
        """Return the seconds until a hold expires, or None if it has ended."""

        def find(machine: Machine) -> float | None:
            state = machine.state
            if (hold := state.holds.get(token)) is None:
                return None
            deadline_ms = state.sessions[hold.session].deadline_ms or 0
            return (deadline_ms - state.cluster_time_ms) / MS_PER_SECOND

        return self.query_table(find)

    def submit(self, operation: Operation, *, waits: bool = True) -> Any:
        """Apply an operation to the lock table, report the holds that it ended, and return its outcome."""
        before = self.held_tokens()
        outcome = super().submit(operation, waits=waits)
        self._on_freed(before - self.held_tokens(), operation)
        return outcome


class _NodeClock:
    def __init__(self, node: ObservedNode, scheduler: Scheduler) -> None:
        self._node, self._scheduler = node, scheduler

    def now(self) -> float:
        return self._scheduler.time - self._node.outage_seconds

    async def sleep_until(self, instant: float) -> None:
        await self._scheduler.sleep_until(instant + self._node.outage_seconds)

    def timeout(self, seconds: float) -> Any:
        return self._scheduler.timeout(seconds)
