"""An in-process lock table in virtual time, and real clients that reach it over a link with a fixed latency."""

from __future__ import annotations

import asyncio
import contextlib
import itertools
import math
from typing import TYPE_CHECKING, Any, Final

import holdfast
from holdfast.locks.sessions.known_cluster import KnownCluster
from holdfast.locks.settings import Ports, Settings
from holdfast.stores.connection.transport import NotSent
from holdfast.stores.memory.node import MemoryNode
from holdfast.stores.memory.transport import MemoryTransport
from holdfast_jepsen.rng import Rng
from holdfast_jepsen.sim.client import ClientClock
from holdfast_jepsen.sim.table.pair import expect
from holdfast_jepsen.sim.table.walk import catch_violation
from holdfast_jepsen.sim.world import Actor, World
from holdfast_jepsen.units import MILLISECOND, SECOND
from holdfast_jepsen.workload.recorder import ACQUIRE

if TYPE_CHECKING:
    from collections.abc import Callable, Coroutine

    from holdfast.protocol.requests import Request
    from holdfast.stores.connection.transport import Response

LATENCY_SECONDS: Final = 0.002
TTL_SECONDS: Final = 30.0
TIMEOUT_SECONDS: Final = 4.0


def check_runs(simulate: Callable[[Store, Rng], None], seed: int, runs: int) -> list[str]:
    """Call `simulate` with `runs` new stores, and return a list with the first violation, if any."""
    for number in range(runs):
        name = f"{simulate.__name__} {number}"
        with contextlib.closing(World()) as world:
            if violation := catch_violation(simulate, Store(world), Rng(seed, name)):
                return [f"{name}: {violation}"]
    return []


class Link(MemoryTransport):
    """One client's transport, which refuses connections while it `is_down`, and lists the requests `in_flight`."""

    def __init__(self, node: MemoryNode) -> None:
        super().__init__(node, node.clock)
        self.is_down = False
        self.latency = LATENCY_SECONDS
        self.lost_key = ""
        """A key whose acquires never arrive."""
        self.in_flight: list[Any] = []
        self.refused_at: dict[frozenset[object], float] = {}
        """When the store last refused each set of keys."""
        self.on_request: Callable[[], None] = lambda: None
        """Called while each request is on its way, when the requests that were cancelled before it have ended."""

    async def send_once(self, endpoint: str, request: Request, *, seconds: float) -> Response:
        """Execute a request after `latency` seconds."""
        keys = frozenset(request.keys or [str(request.key)] if type(request) is ACQUIRE else ())
        self.in_flight.append(request)
        asyncio.get_running_loop().call_later(LATENCY_SECONDS / 7, self.on_request)
        try:
            await asyncio.sleep(self.latency)
            if self.is_down or self.lost_key in keys:
                raise NotSent("the store is down")
            response = await super().send_once(endpoint, request, seconds=seconds)
            if response.code:
                self.refused_at[keys] = self._clock.now()
            return response
        finally:
            self.in_flight.remove(request)


class Store:
    """A lock table, and the one process `actor` in which all its clients run."""

    def __init__(self, world: World) -> None:
        self.world = world
        self.actor = Actor(world, "clients", clock=lambda: world.now, rate=1.0)
        self.clock = ClientClock(self.actor, 1)
        self.node = MemoryNode(self.clock, wall_ms=lambda: 1 + world.now // MILLISECOND)
        self._session_ids = map("session-{:016}".format, itertools.count())

    def connect(self, link: Link | None = None) -> holdfast.AsyncClient:
        """Create a client."""
        settings = Settings(
            ("store",),
            ttl=TTL_SECONDS,
            timeout=TIMEOUT_SECONDS,
            known_cluster=KnownCluster(clock=self.clock),
        )
        ports = Ports(self.clock, lambda: 0.5, self._session_ids.__next__, link or Link(self.node))
        return holdfast.AsyncClient(settings, ports)

    def run(self, work: Coroutine[Any, Any, Any], seconds_max: float = 600) -> Any:
        """Run `work` until it ends, and return its result."""
        task = self.actor.create_task(work)
        for _ in range(math.ceil(seconds_max)):
            self.world.run(self.world.now + SECOND)
            if task.done():
                break
        expect(f"all calls have ended after {seconds_max} s", task.done(), True)
        return task.result()
