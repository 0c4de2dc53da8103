"""Fixtures of the client tests: a scriptable fake cluster on real sockets, and a manually advanced clock.

Rule: nothing here sleeps. The fake answers at once, or when a test sets an event; time passes by `clock.advance`.
"""

from __future__ import annotations

import asyncio
import math
import threading
from collections import deque
from contextlib import asynccontextmanager
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Any

import msgpack
import pytest
from aiohttp import web

from holdfast import wire
from holdfast.api.asynchronous import AsyncClient
from holdfast.locks.settings import Ports, Settings
from holdfast.protocol.routes import PATHS
from holdfast.runtime.clock import BootClock
from holdfast.stores.memory.node import MemoryNode
from holdfast.stores.memory.transport import MemoryTransport
from holdfast.table.limits.definitions import Limits
from holdfast.table.operations import Acquire, Cancel, OpenSession, Release
from holdfast.table.outcomes import Granted
from holdfast.testing.clock import VirtualClock, VirtualTime
from holdfast_jepsen.raw_calls import raw_call
from kit.waiting import WITHIN_SECONDS

if TYPE_CHECKING:
    from collections.abc import AsyncIterator, Callable, Iterator

    from holdfast.table.entities import Waiter

NODE = web.AppKey("node", int)

HTTP = {
    "held": 409,
    "wait_timeout": 409,
    "not_held": 409,
    "conflict": 409,
    "closed": 409,
    "in_doubt": 409,
    "already_done": 409,
    "deadlock": 409,
    "no_longer_kept": 410,
    "session_expired": 410,
    "no_such_session": 404,
    "no_leader": 503,
    "overloaded": 503,
    "unknown_outcome": 504,
    "bad_request": 400,
    "unauthenticated": 401,
    "limit_reached": 429,
}


SOMEBODY_ELSE = "somebody-elses-session"


class ManualClock:
    """A clock that moves only when a test calls `advance`. Use it on a single event loop."""

    def __init__(self) -> None:
        self._now = 1000.0
        self._sleepers: list[tuple[float, asyncio.Future[None]]] = []
        self._timeouts: list[tuple[float, asyncio.Timeout]] = []

    def now(self) -> float:
        return self._now

    async def sleep_until(self, instant: float) -> None:
        if instant <= self._now:
            return
        woken = asyncio.get_running_loop().create_future()
        self._sleepers.append((instant, woken))
        await woken

    @asynccontextmanager
    async def timeout(self, seconds: float) -> AsyncIterator[None]:
        async with asyncio.timeout(None) as block:
            mine = (self._now + seconds, block)
            self._timeouts.append(mine)
            try:
                yield
            finally:
                self._timeouts.remove(mine)

    def advance(self, seconds: float) -> None:
        """Move the clock forward, and trigger the sleeps and timeouts that are due."""
        self._now += seconds
        due = [each for each in self._sleepers if each[0] <= self._now or each[1].done()]
        self._sleepers = [each for each in self._sleepers if each not in due]
        for _, woken in due:
            if not woken.done():
                woken.set_result(None)
        for instant, block in list(self._timeouts):
            if instant <= self._now and not block.expired() and block.when() is None:
                block.reschedule(asyncio.get_running_loop().time())


@dataclass
class Step:
    """Scripted behaviour of the fake cluster for one request, such as a refusal, a delay or a lost response."""

    node: int | None = None
    refuse: str | None = None
    extra: dict[str, Any] = field(default_factory=dict)
    acts: bool = True
    loses_reply: bool = False
    gate: asyncio.Event | None = None
    raw: web.Response | None = None
    handler: Callable[[web.Request], Any] | None = None


@dataclass
class Seen:
    """A request that the fake cluster received."""

    node: int
    path: str
    body: dict[str, Any]
    headers: dict[str, str]


class FakeCluster:
    """Three fake nodes that share one real lock table. Sessions expire only when a test calls `expire`."""

    def __init__(self) -> None:
        self._node = MemoryNode(
            VirtualClock(VirtualTime()), wall_ms=lambda: 0, limits=Limits(ttl_ms_min=1)
        )
        self._table = MemoryTransport(self._node, BootClock())
        self.seen: list[Seen] = []
        self.urls: list[str] = []
        self._steps: dict[str, deque[Step]] = {}
        self._runners: list[web.AppRunner] = []
        self._gates: list[asyncio.Event] = []

    # -- what the cluster knows

    @property
    def sessions(self) -> dict[str, int]:
        """The TTL in milliseconds of each open session by id, excluding the session that `take` uses."""
        return self._node.query_table(
            lambda machine: {
                each.id: each.ttl_ms
                for each in machine.state.sessions.values()
                if each.id != SOMEBODY_ELSE
            }
        )

    @property
    def holds(self) -> dict[str, tuple[int, str]]:
        """The token and session id of the holder of each held key."""
        return self._node.query_table(
            lambda machine: {
                key: (hold.token, hold.session)
                for hold in machine.state.holds.values()
                for key in hold.keys
            }
        )

    @property
    def waiters(self) -> list[Waiter]:
        return self._node.query_table(lambda machine: list(machine.state.waiters.values()))

    @property
    def last_token(self) -> int:
        """The token of the most recent grant."""
        return self._node.query_table(lambda machine: machine.last_token)

    # -- for tests

    def script(self, call: str, *steps: Step) -> None:
        """Queue `steps` as the behaviour for the next requests to the route `call`, such as "locks/acquire"."""
        self._steps.setdefault(call, deque()).extend(steps)

    def gate(self) -> asyncio.Event:
        """Return an event that can delay a request; it is set at the end of the test at the latest."""
        self._gates.append(asyncio.Event())
        return self._gates[-1]

    def calls(self, call: str) -> list[Seen]:
        return [each for each in self.seen if each.path == call]

    def expire(self, session: str | None = None) -> None:
        """Expire the given session, or all client sessions if none is given."""
        for each in [session] if session else list(self.sessions):
            self._node.expire_session(each)

    def time_out(self, waiter: Waiter) -> None:
        """Remove a waiter from its queue without a grant, as if its wait had timed out."""
        assert waiter.request_id is not None
        self._node.submit(Cancel(waiter.session, waiter.request_id))

    def take(self, key: str) -> int:
        """Acquire `key` as another client, and return the token."""
        self._node.submit(OpenSession(SOMEBODY_ELSE, wire.TTL_MS_MAX))
        granted = self._node.submit(Acquire((key,), SOMEBODY_ELSE, owner="other"))
        assert isinstance(granted, Granted), granted
        return granted.token

    def give(self, key: str) -> int:
        """Release `key` on behalf of its current holder, and return the token."""
        token, session = self.holds[key]
        self._node.submit(Release(session, token))
        return token

    async def start(self, nodes: int = 3) -> None:
        for node in range(nodes):
            app = web.Application()
            app[NODE] = node
            app.router.add_route("*", "/v1/{call:.*}", self._handle)
            runner = web.AppRunner(app, handle_signals=False, shutdown_timeout=0.0)
            await runner.setup()
            site = web.TCPSite(runner, "127.0.0.1", 0)
            await site.start()
            self._runners.append(runner)
            self.urls.append(f"http://127.0.0.1:{runner.addresses[0][1]}")

    async def stop(self) -> None:
        for gate in self._gates:
            gate.set()
        await self._table.aclose()
        for runner in self._runners:
            await runner.cleanup()

    # -- the nodes

    async def _handle(self, request: web.Request) -> web.StreamResponse:
        call, node = request.match_info["call"], request.app[NODE]
        raw = await request.read()
        is_msgpack = request.content_type == "application/msgpack"
        body = (msgpack.unpackb(raw) if is_msgpack else await request.json()) if raw else {}
        self.seen.append(Seen(node, call, body, dict(request.headers)))
        step = self._next_step(call, node)
        if step.gate is not None and not step.acts:
            await step.gate.wait()
        if step.raw is not None:
            return step.raw
        if step.handler is not None:
            answered: web.StreamResponse = await step.handler(request)
            return answered
        if step.refuse is not None:
            status, answer = _problem(step.refuse, **step.extra)
            return _reply(request, status, answer)
        if step.acts:
            status, answer = await self._act(call, body)
            answer = answer | step.extra
            if step.gate is not None:
                await step.gate.wait()
        if step.loses_reply or not step.acts:
            assert request.transport is not None
            request.transport.abort()
            return web.Response()
        return _reply(request, status, answer)

    def _next_step(self, call: str, node: int) -> Step:
        steps = self._steps.get(call)
        if steps and steps[0].node in (None, node):
            return steps.popleft()
        return Step()

    async def _act(self, call: str, body: dict[str, Any]) -> tuple[int, dict[str, Any]]:
        if call == "cluster":
            return 200, CLUSTER
        if f"{wire.API_PREFIX}/{call}" not in PATHS.values():
            return 404, {"code": "not_found"}
        answer = await raw_call(self._table, "the table", f"/{call}", body, math.inf)
        return answer.status, dict(answer.body)


CLUSTER = {
    "cluster": "c",
    "node": "n1",
    "leader": "n1",
    "term": 3,
    "nodes": [{"name": "n1", "http": "h", "raft": "r", "state": "leader", "match_index": 9}],
    "commit_index": 9,
    "applied_index": 9,
    "cluster_time_ms": 1500,
    "a_field_of_tomorrow": 1,
}


def _problem(code: str, **extra: Any) -> tuple[int, dict[str, Any]]:
    return HTTP[code], {"code": code, "status": HTTP[code], "detail": f"it is {code}", **extra}


def _reply(request: web.Request, status: int, body: dict[str, Any]) -> web.Response:
    if status >= 400:
        return web.json_response(body, status=status, content_type="application/problem+json")
    if request.headers.get("Accept") == "application/msgpack":
        packed = msgpack.packb(body)
        return web.Response(body=packed, status=status, content_type="application/msgpack")
    return web.json_response(body, status=status)


@dataclass
class Kit:
    """A fake cluster, a manual clock, and the clients that a test creates for them."""

    cluster: FakeCluster
    clock: ManualClock
    clients: list[AsyncClient] = field(default_factory=list)

    async def drive(self, condition: Callable[[], object], by: float = 0.05) -> None:
        """Advance the virtual clock by `by` seconds in every turn of the loop until `condition` holds."""
        async with asyncio.timeout(WITHIN_SECONDS):
            while not condition():
                self.clock.advance(by)
                await asyncio.sleep(0)

    def client(self, *, urls: list[str] | None = None, **settings: Any) -> AsyncClient:
        endpoints = tuple(urls or self.cluster.urls)
        ids, number = iter(range(1, 1000)), len(self.clients)
        ports = Ports(
            clock=self.clock,
            draw=lambda: 0.0,
            new_session_id=lambda: f"session-number-{number}-{next(ids)}",
        )
        client = AsyncClient(Settings(endpoints, **settings), ports)
        # Virtual time outruns real sockets, so hedges would come by chance. connection/test_hedging.py tests them.
        client._requester.is_hedging = False
        self.clients.append(client)
        return client


@pytest.fixture
def clock() -> ManualClock:
    return ManualClock()


@pytest.fixture
async def cluster() -> AsyncIterator[FakeCluster]:
    fake = FakeCluster()
    await fake.start()
    yield fake
    await fake.stop()


@pytest.fixture
async def kit(cluster: FakeCluster, clock: ManualClock) -> AsyncIterator[Kit]:
    kit = Kit(cluster, clock)
    yield kit
    for gate in cluster._gates:
        gate.set()
    for client in kit.clients:
        await client.aclose()


@pytest.fixture
def threaded_cluster() -> Iterator[FakeCluster]:
    """Run a `FakeCluster` on its own thread, for tests of the blocking client. Any thread may read its state."""
    fake = FakeCluster()
    loop = asyncio.new_event_loop()
    thread = threading.Thread(target=loop.run_forever)
    thread.start()
    asyncio.run_coroutine_threadsafe(fake.start(), loop).result()
    yield fake
    asyncio.run_coroutine_threadsafe(fake.stop(), loop).result()
    loop.call_soon_threadsafe(loop.stop)
    thread.join()
    loop.close()


@pytest.fixture
def step() -> type[Step]:
    return Step
