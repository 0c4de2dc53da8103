"""Checks that no order is charged twice when the clients' address begins to lead to a second, empty cluster.

Real clients first pay through one lock table. Their requests then go at random to that table or to an empty table. A request may
also reach both tables, as a hedged request does. The charges are counted in the provider's records.
"""

from __future__ import annotations

import asyncio
import itertools
import random
from collections import Counter
from contextlib import AsyncExitStack, suppress
from typing import TYPE_CHECKING, Final

import holdfast
from holdfast.connection.transport import NoResponse
from holdfast.protocol.bodies import OpenSessionBody
from holdfast.runtime.clock import BootClock
from holdfast.sessions.known_cluster import KnownCluster
from holdfast.settings import Ports, Settings
from holdfast.stores.memory.node import MemoryNode
from holdfast.stores.memory.transport import MemoryTransport

if TYPE_CHECKING:
    from holdfast.connection.transport import Response
    from holdfast.protocol.requests import Request

RUNS_PER_SEED: Final = 10
ORDERS: Final = 4
DELIVERIES: Final = 12
LEASE_SECONDS: Final = 3_600.0
"""The clients' lease, which is so long that no lease expires or is renewed during a run."""


class _SwitchedTransport:
    """A transport that sends each request to one of two lock tables.

    The first request to open a session may reach the other table, and get no response.
    """

    def __init__(self, nodes: list[MemoryNode], *, strays: bool) -> None:
        self._routes = [MemoryTransport(each, BootClock()) for each in nodes]
        self._strays = strays
        self.target = 0

    async def send_once(self, endpoint: str, request: Request, *, seconds: float) -> Response:
        if self._strays and isinstance(request, OpenSessionBody):
            self._strays = False
            await self._routes[1 - self.target].send_once(endpoint, request, seconds=seconds)
            raise NoResponse("the response was lost")
        return await self._routes[self.target].send_once(endpoint, request, seconds=seconds)

    async def aclose(self) -> None:
        for route in self._routes:
            await route.aclose()


def check_replacements(seed: int) -> list[str]:
    """Simulate several replacements of a cluster for `seed`, and return a message for each order with a wrong charge count."""
    runs = range(seed * RUNS_PER_SEED, (seed + 1) * RUNS_PER_SEED)
    return [
        f"order {order} was charged {count} times across two clusters (run {run})"
        for run in runs
        for order, count in asyncio.run(_deliver(random.Random(run))).items()
        if count != 1
    ]


async def _deliver(rng: random.Random) -> Counter[int]:
    nodes = [MemoryNode(BootClock(), wall_ms=itertools.repeat(each).__next__) for each in (1, 2)]
    charges = Counter(dict.fromkeys(range(ORDERS + 1), 0))

    async def charge(order: int) -> None:
        charges[order] += 1

    async with AsyncExitStack() as stack:
        workers = []
        for _ in range(2):
            transport = _SwitchedTransport(nodes, strays=rng.random() < 0.5)
            settings = Settings(("a", "b"), ttl=LEASE_SECONDS, known_cluster=KnownCluster())
            client = holdfast.AsyncClient(settings, Ports(draw=lambda: 0.0, transport=transport))
            await stack.enter_async_context(client)
            pay = client.once("orders/{order}")(charge)
            workers.append((transport, pay))
            for order in range(ORDERS):
                await pay(order)
        for _ in range(DELIVERIES):
            transport, pay = rng.choice(workers)
            transport.target = rng.randrange(2)
            with suppress(holdfast.ClusterReplaced):
                await pay(rng.randrange(ORDERS))
        transport.target = 0
        with suppress(holdfast.ClusterReplaced):  # a false alarm leaves this order without a charge
            await pay(ORDERS)
    return charges
