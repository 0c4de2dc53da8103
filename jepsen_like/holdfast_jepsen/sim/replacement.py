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
    from collections.abc import Awaitable, Callable

    from holdfast.connection.transport import Response
    from holdfast.protocol.requests import Request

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


class _SwitchedTransport:
    """A transport that sends each request to one of two lock tables.

    The first request to open a session may reach the other table, and get no response.
    """

    def __init__(self, nodes: list[MemoryNode], *, strays: bool) -> None:
        self._routes = [MemoryTransport(each, each.clock) for each in nodes]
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
    """Simulate replacements and stray clients for `seed`, and return a message for each wrong charge count or refusal."""
    runs = range(seed * RUNS_PER_SEED, (seed + 1) * RUNS_PER_SEED)
    strays = [
        f"{each} (run {run})" for run in runs for each in asyncio.run(_stray(random.Random(run)))
    ]
    return [
        f"order {order} was charged {count} times across two clusters (run {run})"
        for run in runs
        for order, count in asyncio.run(_deliver(random.Random(run))).items()
        if count != 1
    ] + strays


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


class _UnsteadyTransport(_SwitchedTransport):
    """A transport whose next request to open a session waits for `on_open`, and may be applied twice, as a hedged request is."""

    on_open: Callable[[], Awaitable[object]] | None = None
    repeats = False

    async def send_once(self, endpoint: str, request: Request, *, seconds: float) -> Response:
        if isinstance(request, OpenSessionBody):
            on_open, self.on_open = self.on_open, None
            if on_open is not None:
                await on_open()
            if self.repeats:
                await super().send_once(endpoint, request, seconds=seconds)
        return await super().send_once(endpoint, request, seconds=seconds)


class _Worker:
    """A client of the table `home`, whose address can be pointed at the other tables."""

    def __init__(self, nodes: list[MemoryNode], home: int) -> None:
        clock = nodes[home].clock
        self.transport = _UnsteadyTransport(nodes, strays=False)
        self.transport.target = self.home = home
        settings = Settings(("a",), ttl=LEASE_SECONDS, known_cluster=KnownCluster(clock=clock))
        self.client = holdfast.AsyncClient(
            settings, Ports(clock, lambda: 0.0, transport=self.transport)
        )

    async def is_served(self, order: int) -> bool:
        async def charge(order: int) -> int:
            return order

        try:
            return await self.client.once("orders/{order}")(charge)(order) == order
        except holdfast.ClusterReplaced:
            return False


async def _stray(rng: random.Random) -> list[str]:
    clock, failures = _SkippingClock(), []
    nodes = [MemoryNode(clock, wall_ms=itertools.repeat(each).__next__) for each in (1, 2, 3)]
    resident, stray, fresh = (_Worker(nodes, home) for home in range(3))
    stray.transport.repeats = rng.random() < 0.5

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
            stray.transport.target = rng.randrange(2)
            if await stray.is_served(order) != (stray.transport.target == stray.home):
                failures.append(
                    f"the stray's order {order} was served by the wrong cluster, or by none"
                )
            if not await resident.is_served(order):
                failures.append(f"a stray client has stopped order {order} of another worker")
        resident.transport.target = fresh.home
        if rng.random() < 0.5:
            await pay_at_replacement()
        else:
            resident.transport.on_open = pay_at_replacement
        if await resident.is_served(1) or await fresh.is_served(1):
            failures.append("a replacement has served an order of the earlier cluster")
    return failures
