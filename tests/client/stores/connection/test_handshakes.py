"""Tests of the connections that a client opens while handshakes are slow. Only the test finishes a handshake or moves the clock."""

from __future__ import annotations

import asyncio
import contextlib
import random
from collections import Counter
from types import SimpleNamespace

import aiohttp
import msgpack
import pytest

from holdfast.protocol import stream_wire
from holdfast.protocol.requests import RenewBody
from holdfast.stores.connection.activity import BUSY_CALLS
from holdfast.stores.connection.endpoints import Endpoints
from holdfast.stores.connection.hedging import HEDGE_DELAY_SECONDS
from holdfast.stores.connection.stream.stream_transport import StreamTransport
from holdfast.stores.connection.transport import NoResponse, NotSent, Response

NODES = ("http://a", "http://b", "http://c")
RENEWAL = RenewBody("a-session-of-the-test")
NEVER = 1_000.0


class Socket:
    """The client's end of a stream. The node answers renewals and probes, unless it is frozen or has no leader."""

    def __init__(self, node, leader):
        self.is_frozen = self.is_closed = False
        self.has_leader = True
        self._frames = asyncio.Queue()
        greeting = {
            "version": 1,
            "node": node,
            "window": 999,
            "frame_operations_max": 9,
            "frame_bytes_max": 9_999,
            "heartbeat_ms": 1_500,
        }
        notices = [[stream_wire.LEADER, 0, leader, leader]] if leader not in (None, node) else []
        self._frames.put_nowait([[stream_wire.HELLO, 0, greeting], *notices])

    async def receive(self):
        return SimpleNamespace(
            type=aiohttp.WSMsgType.BINARY, data=msgpack.packb(await self._frames.get())
        )

    async def send_bytes(self, data):
        for kind, call, *_ in [] if self.is_frozen else msgpack.unpackb(data):
            if kind != stream_wire.RENEW:
                self._frames.put_nowait([[kind, call]])
            elif self.has_leader:
                self._frames.put_nowait([[kind, call, 10_000, []]])

    async def close(self):
        self.is_closed = True


class Network:
    """A stream transport, and the HTTP transport below it, in which each connection waits for `finish`."""

    def __init__(self, clock, nodes=NODES):
        self.clock = clock
        self.leader = NODES[2]
        self.pending = {each: [] for each in nodes}
        self.begun = Counter()
        self.sockets = {}
        self.calls = []
        self.endpoints = Endpoints(nodes, lambda: 0.0)
        self.transport = StreamTransport(self, clock)
        self.transport.track_leader(self.endpoints)

    async def _shake_hands(self, endpoint):
        finished = asyncio.get_running_loop().create_future()
        self.begun[endpoint] += 1
        self.pending[endpoint].append(finished)
        try:
            await finished
        finally:
            self.pending[endpoint].remove(finished)

    async def ws_connect(self, url, **_):
        endpoint = url.removesuffix(stream_wire.STREAM_PATH)
        await self._shake_hands(endpoint)
        self.sockets[endpoint] = Socket(endpoint, self.leader)
        return self.sockets[endpoint]

    async def require_reachable(self, endpoint, seconds):
        try:
            await self._shake_hands(endpoint)
        except TimeoutError as error:
            raise NotSent(endpoint) from error

    async def probe(self, endpoint, *, seconds):
        await self.require_reachable(endpoint, seconds)
        return True

    async def send_once(self, endpoint, request, *, seconds):
        return Response({"by": "http"}, self.clock.now(), endpoint)

    async def confirm_member(self, endpoint):
        return self.leader is not None

    async def confirm_leader(self, endpoint):
        return self.leader == endpoint

    def long_lived_http_session(self):
        return self

    def refresh_headers(self):
        return {}

    def close_sockets_of_closed_loop(self): ...

    async def aclose(self): ...

    async def start(self, work):
        self.calls.append(asyncio.ensure_future(work))
        await settle()
        return self.calls[-1]

    async def renew(self, endpoint):
        """Start a renewal at the endpoint, late enough to be the hedge of an earlier one."""
        self.clock.advance(2 * HEDGE_DELAY_SECONDS)
        return await self.start(self.transport.send_once(endpoint, RENEWAL, seconds=NEVER))

    async def finish(self, endpoint, error=None):
        """End the oldest pending handshake at the endpoint, if there is one."""
        for each in self.pending[endpoint][:1]:
            each.set_exception(error) if error else each.set_result(None)
        await settle()

    async def time_out(self, endpoint):
        """Let the pending handshake time out, and also the check whether the endpoint answers plain HTTP."""
        for _ in range(2):
            await self.finish(endpoint, TimeoutError())
            assert len(self.pending[endpoint]) <= 1

    async def connect(self, endpoint):
        call = await self.renew(endpoint)
        await self.finish(endpoint)
        assert call.result().code is None

    async def close(self):
        for each in self.calls:
            each.cancel()
        outcomes = await asyncio.gather(*self.calls, return_exceptions=True)
        await self.transport.aclose()
        errors = [each for each in outcomes if isinstance(each, Exception)]
        assert all(isinstance(each, NotSent | NoResponse) for each in errors), errors
        assert not any(self.pending.values())
        assert all(each.is_closed for each in self.sockets.values())


async def settle():
    for _ in range(20):
        await asyncio.sleep(0)


@pytest.fixture
async def network(clock):
    made = Network(clock)
    yield made
    await made.close()


@pytest.mark.parametrize("seed", range(30))
async def test_client_never_has_two_pending_handshakes_for_one_endpoint(network, seed):
    chance, transport = random.Random(seed), network.transport  # noqa: S311 - seeded
    await network.connect(chance.choice(NODES))

    async def hedge(endpoint):
        network.endpoints.fail_over_from(endpoint)
        if endpoint in network.sockets:
            network.sockets[endpoint].is_frozen = True
        transport.distrust_connection(endpoint, network.clock.now())

    async def cancel(_):
        chance.choice(network.calls[-5:]).cancel()

    async def probe(endpoint):
        await network.start(transport.probe(endpoint, seconds=NEVER))

    steps = [network.renew, network.renew, network.finish, network.time_out, hedge, cancel, probe]
    for _ in range(60):
        await chance.choice(steps)(chance.choice(NODES))
        await settle()
        assert max(map(len, network.pending.values())) <= 1


async def test_hedges_and_probes_wait_for_the_same_handshake_and_are_all_answered(network):
    calls = [await network.renew(NODES[0]) for _ in range(5)]
    probe = await network.start(network.transport.probe(NODES[0], seconds=NEVER))
    await network.finish(NODES[0])
    assert network.begun == {NODES[0]: 1}
    assert [each.result().body["remaining_ms"] for each in calls] == [10_000] * 5
    assert probe.result()


@pytest.mark.parametrize("proxies", [NODES[:1], NODES[:2]])
async def test_hedge_opens_a_further_connection_through_a_proxy(clock, proxies):
    async with contextlib.AsyncExitStack() as stack:
        network = Network(clock, proxies)
        stack.push_async_callback(network.close)
        await network.renew(proxies[0])
        hedge = await network.renew(proxies[0])
        network.pending[proxies[0]][1].set_result(None)
        await settle()
        assert hedge.result().body == {"by": "http"}


async def test_after_an_outage_one_handshake_goes_on_and_the_others_start_anew(network):
    first_round = [await network.renew(each) for each in NODES]
    for _ in range(3):
        later_round = [await network.renew(each) for each in NODES]
    assert network.begun == {NODES[0]: 4, NODES[1]: 1, NODES[2]: 4}
    assert isinstance(first_round[0].exception(), NotSent)
    for each in NODES:
        await network.finish(each)
    assert [each.result().code for each in (later_round[0], first_round[1], later_round[2])] == [
        None
    ] * 3


async def test_node_that_answers_neither_a_stream_nor_http_gets_another_stream_next(network):
    await network.connect(NODES[0])
    call = await network.renew(NODES[1])
    await network.time_out(NODES[1])
    assert isinstance(call.exception(), NotSent)
    await network.connect(NODES[1])
    assert NODES[1] in network.transport.connections


@pytest.mark.parametrize("has_streamed", [False, True])
async def test_client_uses_http_at_a_proxy_that_swallows_the_upgrade(network, has_streamed):
    if has_streamed:
        await network.connect(NODES[1])
    call = await network.renew(NODES[0])
    await network.finish(NODES[0], TimeoutError())
    await network.finish(NODES[0])
    assert call.result().body == {"by": "http"}


@pytest.mark.parametrize(
    ("has_stream", "waiters", "is_kept"), [(True, 1, False), (True, 2, True), (False, 1, True)]
)
async def test_handshake_is_abandoned_only_when_nobody_needs_it(
    network, has_stream, waiters, is_kept
):
    if has_stream:
        await network.connect(network.endpoints.current)
    calls = [await network.renew(NODES[1]) for _ in range(waiters)]
    calls[0].cancel()
    await settle()
    assert len(network.pending[NODES[1]]) == is_kept


@pytest.mark.parametrize(
    ("leader", "is_frozen", "is_replaced"),
    [(NODES[2], False, False), (NODES[2], True, True), ("http://behind-the-proxies", False, True)],
)
async def test_stream_of_an_overdue_request_is_replaced_only_if_another_may_do_better(
    network, leader, is_frozen, is_replaced
):
    network.leader, node = leader, NODES[0]
    await network.connect(node)
    network.sockets[node].has_leader, network.sockets[node].is_frozen = False, is_frozen
    await network.renew(node)
    network.transport.distrust_connection(node, network.clock.now())
    await settle()
    await network.renew(node)
    assert network.begun[node] == 1 + is_replaced


@pytest.mark.parametrize(
    ("leader", "is_known_at_home", "returns"),
    [(NODES[2], True, True), (NODES[0], True, True), (NODES[2], False, False)],
)
async def test_client_leaves_its_stream_only_for_a_home_that_knows_a_leader(
    network, leader, is_known_at_home, returns
):
    home, away = NODES[:2]
    network.leader = leader
    network.endpoints.fail_over_from(home)
    await network.connect(away)
    network.leader = leader if is_known_at_home else None
    for _ in range(2):
        network.endpoints.record_success()
        network.clock.advance(NEVER)
    await settle()
    assert (network.endpoints.current, network.begun[home]) == (away, 1)
    await network.finish(home)
    await settle()
    assert (network.endpoints.current == home, network.sockets[away].is_closed) == (
        returns,
        returns,
    )


@pytest.mark.parametrize("has_leader", [True, False])
async def test_old_stream_is_no_evidence_that_the_home_still_has_a_leader(network, has_leader):
    home = network.endpoints.home
    await network.connect(home)
    network.endpoints.fail_over_from(home)
    network.leader = network.leader if has_leader else None
    for _ in range(2):
        network.endpoints.record_success()
        network.clock.advance(NEVER)
    await settle()
    assert (network.endpoints.current == home) == has_leader


@pytest.mark.parametrize("still_leads", [True, False])
async def test_busy_client_goes_back_to_the_leader_that_it_has_left_only_if_that_still_leads(
    network, still_leads
):
    async def call_often():
        network.clock.advance(NEVER)
        for _ in range(BUSY_CALLS):
            network.endpoints.activity.record_call(network.clock.now())
        await settle()

    leader = network.leader
    for each in NODES:
        await network.connect(each)
    await call_often()
    assert network.endpoints.current == leader
    network.endpoints.switch_to(NODES[1])
    network.leader = leader if still_leads else NODES[1]
    await call_often()
    assert (network.endpoints.current == leader) == still_leads
