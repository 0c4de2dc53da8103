"""Runs the payment workload in the simulator: workers pay orders through the `once` API, and a final audit checks the payments."""

from __future__ import annotations

import asyncio
from dataclasses import dataclass
from typing import TYPE_CHECKING, Final

from holdfast_jepsen.checker.payments import Audit
from holdfast_jepsen.units import MILLISECOND, SECOND
from holdfast_jepsen.workload.once import RECONCILED
from holdfast_jepsen.workload.once.backend import Backend
from holdfast_jepsen.workload.once.worker import Worker

if TYPE_CHECKING:
    from collections.abc import Callable

    from holdfast_jepsen.sim.client import SimClient
    from holdfast_jepsen.sim.nodes import Nodes
    from holdfast_jepsen.workload.once.backend import Request

FAULT_RATE: Final = 0.04
"""The probability of a worker fault at each step of a payment. About one attempt in four is hit."""
TERMINATION_GRACE: Final = 2 * SECOND
"""The time between a worker's SIGTERM and its SIGKILL."""
DELIVERY_TIMEOUT: Final = 12 * SECOND
"""The timeout of one final delivery or pass of `reconcile`. It is longer than any lease of a dead worker."""
POLL_INTERVAL: Final = 100 * MILLISECOND


class SimPayments:
    """The payment workload of one simulated cluster.

    `replace_client(index)` must crash the client at that index of `cluster.clients`, and start a new one.
    """

    def __init__(self, cluster: Nodes, seed: int, replace_client: Callable[[int], None]) -> None:
        self.backend = Backend(cluster.mix, seed, lambda: cluster.world.now)
        self.audit = Audit()
        self.accepts_resolutions = True
        """Whether the operator may still resolve orders."""
        self._cluster = cluster
        self._replace_client = replace_client

    def schedule_faults(self, begin: int, end: int, rate: float = FAULT_RATE) -> None:
        """Enable payment worker faults from time `begin` to `end`. At `end`, also stop the operator from resolving orders."""
        world = self._cluster.world
        world.at(begin, setattr, self.backend, "fault_rate", rate)
        world.at(end, setattr, self.backend, "fault_rate", 0.0)
        world.at(end, setattr, self, "accepts_resolutions", False)

    def take_over(self, lost: SimPayments) -> None:
        """Continue the payments of the cluster from whose backup this one was restored, and replay their messages."""
        self.backend.close()
        self.backend = lost.backend
        self.backend.replay_after_loss()

    async def work(self, client: SimClient) -> None:
        """Run a worker, and replace its process when it exits after SIGTERM."""
        process = SimProcess(self._cluster, client, self.backend, self._replace_client)
        try:
            await Worker(client, process).run()
        except asyncio.CancelledError:
            process.kill()
            raise

    def finish(self, client: SimClient) -> None:
        """Have a worker on `client` reconcile and process the orders once more, and then audit the payments."""
        cluster, world = self._cluster, self._cluster.world
        messages = self.backend.stop_orders()
        worker = Worker(client, SimProcess(cluster, client, self.backend, self._replace_client))
        client.start(lambda _: worker.finish(messages))
        while world.now < worker.progressed_at + DELIVERY_TIMEOUT * world.pace:
            world.run(world.now + POLL_INTERVAL * world.pace)
            if not messages and (listing := self._closed_keys()) is not None:
                self.audit = self.backend.audit(*listing)
                return
        stuck = messages[0].order.key if messages else "the list of closed keys"
        self.audit.violations.append(f"{stuck}: no definite outcome after the heal")

    def _closed_keys(self) -> tuple[dict[str, str], dict[str, str | None]] | None:
        """Map each order key that the leader no longer grants to the reason, such as "done", and each open key to its last error.

        Return None while an order is still locked, or if there is no leader with a readable lock table.
        """
        leader = self._cluster.leader
        if leader is None or leader.node is None or not leader.node.is_table_readable:
            return None
        views = [leader.node.machine.lock(key) for key in self.backend.queue.orders]
        if any(view.holders for view in views):
            return None
        closed = {view.key: view.closed for view in views if view.closed is not None}
        errors = {key: each.doubt.later_error for key, each in closed.items() if each.doubt}
        return {key: each.by for key, each in closed.items()}, errors


@dataclass(frozen=True, slots=True)
class SimProcess:
    """The simulator's `worker.Process`: it connects a payment worker to the payment backend, and can kill or pause that worker."""

    cluster: Nodes
    client: SimClient
    backend: Backend
    replace_client: Callable[[int], None]

    async def send(self, request: Request) -> str:
        """Send a request to the simulated payment backend, and return its response."""
        response: str = await self.client.call_external_service(lambda: self._handle(request))
        return response

    def count_fault(self, kind: str, step: str) -> None:
        """Count a worker fault that was injected at `step` of a payment, and note it in the trace."""
        self.cluster.world.note(f"{self.client.name} worker fault: {kind} at {step}")
        self.backend.worker_faults[f"worker-{kind}", step] += 1

    def terminate(self) -> None:
        """Simulate SIGTERM: cancel every task, as `asyncio.run` does on `SystemExit`, and later replace the process."""
        actor = self.client.actor
        actor.call_soon(actor.cancel_tasks)
        self.cluster.world.after(TERMINATION_GRACE * self.cluster.world.pace, self._replace)

    def kill(self) -> None:
        """Simulate SIGKILL: crash the worker's process, and start a new one."""
        self.cluster.world.after(0, self._replace)

    def stall(self, seconds: float) -> None:
        """Pause the worker's process for `seconds` of true time."""
        self.client.actor.pause(int(seconds * SECOND))

    def _handle(self, request: Request) -> str:
        cluster = self.cluster
        is_upgraded = not any(server.runs_old_version for server in cluster.servers)
        self.backend.queue.is_reconciled = is_upgraded and cluster.mix.name in RECONCILED
        response = self.backend.handle(request)
        self.cluster.world.note(f"{self.client.name} {request}: {response}")
        return response

    def _replace(self) -> None:
        if self.client in self.cluster.clients:
            self.replace_client(self.cluster.clients.index(self.client))
