"""Runs fault scripts: generators that inject a fault, wait for the cluster's reaction, and continue.

Scripts run one at a time, in the order of the schedule. A script is abandoned if a condition that it waits for times out. That is a
violation only if the script gave a failure message for the condition. Durations are in nanoseconds, and are multiplied by the
simulation's time scale (`sim.pace`).
"""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Callable, Generator
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any, Final

from holdfast.table.operations import Acquire, CloseSession, OpenSession
from holdfast.wire import TTL_MS_MAX
from holdfast_coordinator.node.batcher import ENTRIES_IN_FLIGHT_MAX
from holdfast_jepsen.sim.workload.random_operations import PREFIX
from holdfast_jepsen.units import MILLISECOND, SECOND

if TYPE_CHECKING:
    from holdfast_coordinator.node.node import Node
    from holdfast_jepsen.rng import Rng
    from holdfast_jepsen.sim.nemesis.context import FaultContext
    from holdfast_jepsen.sim.node.server import Server

POLL_INTERVAL: Final = 5 * MILLISECOND
STEP_TIMEOUT: Final = 4 * SECOND
"""The default timeout of a step. It allows for a reconnect and several elections."""


@dataclass(frozen=True, slots=True)
class Step:
    """A condition that a scripted fault sequence waits for. If `failure` is set, a timeout is a violation with that message."""

    condition: Callable[[], Any]
    timeout: int = STEP_TIMEOUT
    failure: str = ""


Script = Generator[Step | Callable[[], Any] | int, Any]
"""Yields a step, a bare condition or a duration to wait for, and is resumed with the condition's first true value."""


class ScriptRunner:
    """Executes fault scripts one at a time. A script is a generator that injects faults, and undoes them in a `finally` block."""

    def __init__(self, context: FaultContext) -> None:
        self._context = context
        self._world = context.cluster.world
        self._scripts: deque[Script] = deque()
        """The running script, followed by those that are due."""

    def submit(self, script: Script) -> None:
        """Queue the fault-injecting generator `script`, which starts as soon as all earlier ones have ended."""
        self._scripts.append(script)
        if len(self._scripts) == 1:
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
        """Abort the running fault sequence, which undoes its faults, and discard the queued ones."""
        while self._scripts:
            self._scripts.popleft().close()


def submit_barriers(servers: list[Server]) -> list[asyncio.Task[Any]]:
    """Submit a read barrier at each running node of `servers`, and return the tasks that await the responses."""
    return [s.actor.create_task(s.node.barrier()) for s in servers if s.actor and s.node]


async def end_many_holds(node: Node, count: int, rng: Rng) -> str:
    """Open a session at `node`, take `count` locks, close the session, and return its id."""
    name = f"{PREFIX}many-{rng.bits():016x}"
    await node.submit(OpenSession(name, TTL_MS_MAX))
    await asyncio.gather(*(node.submit(Acquire((f"{name}/{n}",), name)) for n in range(count)))
    await node.submit(CloseSession(name))
    return name


def fill_log(servers: list[Server]) -> Script:
    """Submit enough requests at `servers` that a leader which cannot commit reaches its limit of uncommitted entries.

    The leader then queues further requests instead of appending them.
    """
    for _ in range(ENTRIES_IN_FLIGHT_MAX + 1):
        submit_barriers(servers)
        yield 20 * MILLISECOND
