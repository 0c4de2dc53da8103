"""An application process in a story. Each action starts a task and returns, so that later steps can overlap or interrupt it."""

from __future__ import annotations

import asyncio
import contextlib
from typing import TYPE_CHECKING, Any, Final

from holdfast.errors import Unreachable
from holdfast.table.operations import Terms
from holdfast_jepsen.sim.workload.payments import SimProcess
from holdfast_jepsen.workload import ledger
from holdfast_jepsen.workload.once.orders import Message
from holdfast_jepsen.workload.once.worker import Worker

if TYPE_CHECKING:
    from collections.abc import Awaitable, Callable

    from holdfast_jepsen.history.payments import Order
    from holdfast_jepsen.sim.cluster import Cluster
    from holdfast_jepsen.workload.client import Hold
    from holdfast_jepsen.workload.once.backend import Backend

PROVIDER_SECONDS: Final = 0.3
"""The provider's response time. It spans several steps, so that a fault can hit a charge in flight."""
RETRY_PAUSE_SECONDS: Final = 0.1


class StoryWorker:
    """One simulated process with the product's client library, whose requests are recorded in the cluster's history."""

    def __init__(self, cluster: Cluster, services: ledger.LedgerServices, name: str) -> None:
        self.client = cluster.new_client(name=name)
        cluster.clients.append(self.client)
        self.open_calls: list[str] = []
        """The names of the calls that have not returned."""
        self.events: list[tuple[int, str, int]] | None = None
        """The revision, kind and token of each event that the worker's watch has received, or None without a watch."""
        self.hold_count = 0
        self._cluster = cluster
        self._ledger = services
        self._library = self.client.connect(cluster.mix.ttl_ms[0])
        self._released = asyncio.Event()
        self.fences: dict[str, int] = {}

    def acquire(self, keys: tuple[str, ...], mode: Any, wait_ms: int) -> None:
        """Request a lock, show its fence to the ledger, and keep the lock until the next `release` or until it is lost."""
        released, terms = self._released, Terms(mode=mode)

        async def keep(hold: Hold) -> None:
            self.hold_count += 1
            try:
                for key in keys if mode == "exclusive" else ():
                    self.fences[key] = hold.token
                    await self._ledger.raise_floor(self.client, key, hold.token)
                await released.wait()
            finally:
                self.hold_count -= 1

        client, library = self.client, self._library
        self._start("lock", lambda: client.hold(library, keys, keep, wait_ms=wait_ms, terms=terms))

    def release(self) -> None:
        """Release every lock that has been requested so far. One that is still awaited is released when it is granted."""
        self._released.set()
        self._released = asyncio.Event()

    def write(self) -> None:
        """Book a new payment under the last fence of each key, without asking whether its lock is still held."""

        async def capture() -> None:
            for key, fence in list(self.fences.items()):
                payment = f"{self.client.name}-{key}-{self.client.true_time}"
                await self._ledger.capture(self.client, ledger.Message(payment, key), fence)

        self._start("write", capture)

    def pay(self, backend: Backend, order: Order) -> None:
        """Pass the order to the `payment` handler once."""
        process = SimProcess(self._cluster, self.client, backend, self._cluster.replace_client)
        deliver = Worker(self.client, process).deliver
        self._start("payment", lambda: deliver(self._library, Message(order), PROVIDER_SECONDS))

    def watch(self) -> None:
        """Follow the events of all keys, from the first revision until the process ends."""
        events = self.events = []

        async def follow(_: object) -> None:
            with contextlib.closing(self.client.connect_unrecorded().watch("", after=0)) as watch:
                while True:
                    try:
                        event: Any = await anext(watch)
                        events.append((event.revision, event.kind, event.token))
                    except Unreachable:
                        await asyncio.sleep(RETRY_PAUSE_SECONDS)

        self.client.start(follow)

    def _start(self, name: str, call: Callable[[], Awaitable[object]]) -> None:
        async def run(_: object) -> None:
            await call()
            self.open_calls.remove(name)

        self.open_calls.append(name)
        self.client.start(run)
