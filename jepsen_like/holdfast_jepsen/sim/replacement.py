"""Checks that no order is charged twice when the clients' address begins to lead to a second, empty cluster.

Real clients first pay through one lock table. Their requests then go at random to that table or to an empty table. A request may
also reach both tables, as a hedged request does. The charges are counted in the provider's records.

In the runs with a stray client, both tables are in use, and one worker's address leads to the other table at times. Only that
worker may be refused. Finally a worker meets a true replacement, which a fresh worker has already used. It must refuse both.
"""

from __future__ import annotations

import asyncio
import itertools
import random
from collections import Counter
from typing import TYPE_CHECKING, Final

import holdfast
from holdfast.locks.sessions.known_cluster import KnownCluster
from holdfast.locks.settings import Ports, Settings
from holdfast.protocol.bodies import OpenSessionBody
from holdfast.runtime.clock import BootClock
from holdfast.stores.connection.transport import NoResponse
from holdfast.stores.memory.node import MemoryNode
from holdfast.stores.memory.transport import MemoryTransport

if TYPE_CHECKING:
    from collections.abc import Awaitable, Callable

    from holdfast.protocol.requests import Request
    from holdfast.stores.connection.transport import Response

RUNS_PER_SEED: Final = 10
ORDERS: Final = 4
DELIVERIES: Final = 12
BACK_OFF_SECONDS_MAX: Final = 5.0
LEASE_SECONDS: Final = 3_600.0
"""The clients' lease, which is so long that no lease expires or is renewed during a run."""


class _SkippingClock(BootClock):
    """A clock that stands still until a run moves it. It skips a back-off, but never wakes a longer sleep, such as a renewal's."""

    def __init__(self) -> None:
        self.seconds = 0.0

    def now(self) -> float:
        return self.seconds

    async def sleep_until(self, instant: float) -> None:
        if instant > self.seconds + BACK_OFF_SECONDS_MAX:
            await asyncio.Event().wait()
        self.seconds = max(self.seconds, instant)
        await asyncio.sleep(0)


class _Worker:
    """A payment worker, and the transport of its client, which sends each request to the lock table numbered `target`."""

    def __init__(self, nodes: list[MemoryNode], home: int) -> None:
        self._routes = [MemoryTransport(each, each.clock) for each in nodes]
        self.target = self.home = home
        self.charges: Counter[int] = Counter()
        self.on_open: Callable[[Request], Awaitable[None]] | None = None
        """Awaited before the next request to open a session is sent."""
        self.repeats_opens = False
        """Whether each request to open a session is applied twice, as a hedged request is."""
        clock = nodes[home].clock
        settings = Settings(("a", "b"), ttl=LEASE_SECONDS, known_cluster=KnownCluster(clock=clock))
        self.client = holdfast.AsyncClient(settings, Ports(clock, lambda: 0.0, transport=self))

    async def is_served(self, order: int) -> bool:
        async def charge(order: int) -> int:
            self.charges[order] += 1
            return order

        try:
            return await self.client.once("orders/{order}")(charge)(order) == order
        except holdfast.ClusterReplaced:
            return False

    async def send_astray(self, request: Request) -> None:
        """Apply `request` to the other of two tables, and lose the response."""
        await self._routes[1 - self.target].send_once("a", request, seconds=LEASE_SECONDS)
        raise NoResponse("the response was lost")

    async def send_once(self, endpoint: str, request: Request, *, seconds: float) -> Response:
        if isinstance(request, OpenSessionBody):
            on_open, self.on_open = self.on_open, None
            if on_open is not None:
                await on_open(request)
            if self.repeats_opens:
                await self._routes[self.target].send_once(endpoint, request, seconds=seconds)
        return await self._routes[self.target].send_once(endpoint, request, seconds=seconds)

    async def aclose(self) -> None:
        for route in self._routes:
            await route.aclose()


def check_replacements(seed: int) -> list[str]:
    """Simulate replacements and stray clients for `seed`, and return a message for each wrong charge count or refusal."""
    return [
        f"{failure} (run {run})"
        for simulate in (_deliver, _stray)
        for run in range(seed * RUNS_PER_SEED, (seed + 1) * RUNS_PER_SEED)
        for failure in asyncio.run(simulate(random.Random(run)))
    ]


async def _deliver(rng: random.Random) -> list[str]:
    nodes = [MemoryNode(BootClock(), wall_ms=itertools.repeat(each).__next__) for each in (1, 2)]
    workers = first, second = _Worker(nodes, 0), _Worker(nodes, 0)
    async with first.client, second.client:
        for worker in workers:
            worker.on_open = worker.send_astray if rng.random() < 0.5 else None
            if not all([await worker.is_served(order) for order in range(ORDERS)]):
                return ["a worker was refused by its first cluster"]
        for _ in range(DELIVERIES):
            worker = rng.choice(workers)
            worker.target = rng.randrange(2)
            await worker.is_served(rng.randrange(ORDERS))
        worker.target = 0
        await worker.is_served(ORDERS)  # a false alarm leaves this order without a charge
    return [
        f"order {order} was charged {count} times across two clusters"
        for order in range(ORDERS + 1)
        if (count := first.charges[order] + second.charges[order]) != 1
    ]


async def _stray(rng: random.Random) -> list[str]:
    clock, failures = _SkippingClock(), []
    nodes = [MemoryNode(clock, wall_ms=itertools.repeat(each).__next__) for each in (1, 2, 3)]
    resident, stray, fresh = (_Worker(nodes, home) for home in range(3))
    stray.repeats_opens = rng.random() < 0.5

    async def pay_at_replacement() -> None:
        clock.seconds += rng.uniform(0, 5)
        await fresh.is_served(0)
        clock.seconds += rng.uniform(0, 10)

    async with resident.client, stray.client, fresh.client:
        await resident.is_served(0)
        clock.seconds += rng.uniform(600, 6_000)
        await stray.is_served(0)
        for order in range(1, DELIVERIES):
            clock.seconds += rng.choice((0, 1, LEASE_SECONDS))  # the longest ends every session
            stray.target = rng.randrange(2)
            if await stray.is_served(order) != (stray.target == stray.home):
                failures.append(
                    f"the stray's order {order} was served by the wrong cluster, or by none"
                )
            if not await resident.is_served(order):
                failures.append(f"a stray client has stopped order {order} of another worker")
        resident.target = fresh.home
        if rng.random() < 0.5:
            await pay_at_replacement()
        else:
            resident.on_open = lambda _: pay_at_replacement()
        if await resident.is_served(1) or await fresh.is_served(1):
            failures.append("a replacement has served an order of the earlier cluster")
    return failures
