"""Runs fault scripts: generators that inject a fault, wait for the cluster's reaction, and continue.

Scripts run one at a time, in the order of the schedule. A script gives up if the cluster does not take its next step, which is a
violation only if the script marks that step as required. Durations are nanoseconds at pace 1.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Generator
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any, Final

from holdfast_coordinator.node.batcher import ENTRIES_IN_FLIGHT_MAX
from holdfast_jepsen.units import MILLISECOND, SECOND

if TYPE_CHECKING:
    import asyncio

    from holdfast_jepsen.sim.nemesis.context import FaultContext
    from holdfast_jepsen.sim.node.server import Server

POLL_INTERVAL: Final = 5 * MILLISECOND
STEP_TIMEOUT: Final = 4 * SECOND
"""The default timeout of a step. It allows for a reconnect and several elections."""


@dataclass(frozen=True, slots=True)
class Step:
    """A condition that a script waits for. If `failure` is set, a timeout is reported as a violation with that text."""

    condition: Callable[[], Any]
    timeout: int = STEP_TIMEOUT
    failure: str = ""


Script = Generator[Step | Callable[[], Any] | int, Any, None]
"""Yields a step, a bare condition or a duration to wait for, and is resumed with the condition's first true value."""


class ScriptRunner:
    """Runs the scripts of one run in turn. Each script undoes its faults in a `finally` block."""

    def __init__(self, context: FaultContext) -> None:
        self._context = context
        self._world = context.cluster.world
        self._scripts: deque[Script] = deque()
        """The running script, followed by those that are due."""

    def submit(self, script: Script) -> None:
        """Run `script` as soon as the earlier scripts have ended."""
        self._scripts.append(script)
        if len(self._scripts) == 1:
            self._context.cluster.network.votes_late_by = 0  # late votes stretch each election
            self._resume(None)

    def _resume(self, value: object) -> None:
        try:
            step = self._scripts[0].send(value)
        except StopIteration:
            self._finish()
            return
        if isinstance(step, int):
            self._context.after(step * self._world.pace, self._resume, None)
            return
        step = step if isinstance(step, Step) else Step(step)
        self._poll(step, self._world.now + step.timeout * self._world.pace)

    def _poll(self, step: Step, deadline: int) -> None:
        if value := step.condition():
            self._resume(value)
        elif self._world.now < deadline:
            self._context.after(POLL_INTERVAL * self._world.pace, self._poll, step, deadline)
        else:
            if step.failure:
                self._context.cluster.invariants.report_violation(
                    f"{step.failure} within {step.timeout // MILLISECOND} ms"
                )
            self._finish()

    def _finish(self) -> None:
        self._scripts.popleft().close()
        if self._scripts:
            self._resume(None)

    def stop(self) -> None:
        """End the running script, and drop the others."""
        while self._scripts:
            self._scripts.popleft().close()


def submit_barriers(servers: list[Server]) -> list[asyncio.Task[Any]]:
    """Submit a read barrier at each of these nodes that is running, and return the calls."""
    return [s.actor.create_task(s.node.barrier()) for s in servers if s.actor and s.node]


def fill_log(servers: list[Server]) -> Script:
    """Submit requests at these nodes until a leader that cannot commit stops appending, and queues them."""
    for _ in range(ENTRIES_IN_FLIGHT_MAX + 1):
        submit_barriers(servers)
        yield 20 * MILLISECOND
