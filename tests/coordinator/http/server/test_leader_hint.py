"""Tests of the response header in which a follower names the leader, and of the Python client that follows it over plain HTTP."""

from __future__ import annotations

import asyncio
import contextlib
import dataclasses

import pytest

from holdfast.protocol import stream_wire
from holdfast.protocol.requests import RenewBody
from holdfast.runtime.clock import BootClock
from holdfast.stores.connection import leader_endpoint
from holdfast.stores.connection.endpoints import Endpoints
from holdfast.stores.connection.http import HttpTransport
from holdfast.stores.connection.stream.stream_transport import StreamTransport
from holdfast_coordinator.http.server import connections
from kit.activity import make_busy
from kit.waiting import until

from ..access import access_of, bearer, grant, identity
from ..conftest import FakeNode

HEADER = "Holdfast-Leader"
RENEWAL = RenewBody("a-session-of-the-test")


class Member(FakeNode):
    """A node that is named `name`, and knows the other member, n2, at `url_of_n2`."""

    def __init__(self, name="n1", leader="n2", url_of_n2="http://n2.example:7601"):
        super().__init__()
        self.name, self.leader, self.url_of_n2 = name, leader, url_of_n2
        self.status_reads = 0

    def status(self):
        self.status_reads += 1
        status = super().status()
        first, second = status.nodes
        nodes = (first, dataclasses.replace(second, http=self.url_of_n2))
        return dataclasses.replace(status, node=self.name, nodes=nodes)


@pytest.fixture(params=["fast path", "general path"])
def either_path(request, monkeypatch):
    monkeypatch.setattr(connections, "can_use_fast_path", lambda: request.param == "fast path")


@pytest.mark.usefixtures("either_path")
async def test_header_follows_the_leader_and_its_address(serve):
    node = Member()
    caller = await serve(node)

    async def read_hint():
        return (await caller.acquire("k")).headers.get(HEADER)

    granted, refused = await read_hint(), await read_hint()
    assert granted == refused == "http://n2.example:7601"
    node.url_of_n2, node.members_revision = "https://moved.example", 1
    assert await read_hint() == "https://moved.example"
    for node.leader in (None, "n1", "no member"):
        assert await read_hint() is None
    node.leader, node.url_of_n2 = "n2", "http://a\r\nb: c"
    assert await read_hint() is None


@pytest.mark.usefixtures("either_path")
async def test_header_is_not_rebuilt_for_each_response(serve):
    node = Member()
    caller = await serve(node)
    await caller.acquire("first")
    reads = node.status_reads
    for key in "abc":
        assert HEADER in (await caller.acquire(key)).headers
    assert node.status_reads == reads


async def test_only_an_authenticated_caller_learns_the_leader(serve):
    access = access_of(identity("worker", grant("acquire")), metrics_open=True)
    caller = await serve(Member(), access=access)
    assert HEADER in (await caller.send("GET", "/v1/cluster", headers=bearer("worker"))).headers
    paths = (
        "/v1/cluster",
        "/v1/openapi.yaml",
        "/v1/none",
        "/healthz",
        "/readyz",
        "/metrics",
        "/ui/",
    )
    for headers in ({}, bearer("stranger")):
        for path in paths:
            assert HEADER not in (await caller.send("GET", path, headers=headers)).headers, path
        body = {"key": "k", "ttl_ms": 10_000}
        reply = await caller.send("POST", "/v1/locks/acquire", json=body, headers=headers)
        assert (reply.status, HEADER in reply.headers) == (401, False)


# The Python client


@contextlib.asynccontextmanager
async def follow_hint(first, *others, kind="plain"):
    """Send a request to the endpoint `first`, and yield the client's endpoints and the results of its checks of a leader."""
    clock, checks = BootClock(), []

    class Recording(HttpTransport):
        async def confirm_leader(self, endpoint):
            is_confirmed = False
            try:
                is_confirmed = await super().confirm_leader(endpoint)
            finally:
                checks.append(is_confirmed)
            return is_confirmed

    plain = Recording(clock=clock)
    transport = plain if kind == "plain" else StreamTransport(plain, clock)
    endpoints = make_busy(Endpoints((first, *others), lambda: 0.0))
    transport.track_leader(endpoints)
    try:
        await transport.send_once(first, RENEWAL, seconds=50)
        yield endpoints, checks
    finally:
        await transport.aclose()


@pytest.mark.parametrize("kind", ["plain", "refused stream"])
async def test_client_without_a_stream_moves_to_the_leader(serve, monkeypatch, kind):
    leader = await serve(Member("n2"))
    follower = await serve(Member(url_of_n2=leader.url))
    monkeypatch.setattr(stream_wire, "STREAM_PATH", "/v1/no-stream")
    async with follow_hint(follower.url, leader.url, kind=kind) as (endpoints, checks):
        await until(lambda: endpoints.current == leader.url)
        assert checks == [True]


@pytest.mark.parametrize("fault", ["no longer leads", "is down", "refuses the credential"])
@pytest.mark.parametrize("kind", ["plain", "refused stream"])
async def test_client_stays_if_the_named_leader_does_not_confirm(serve, monkeypatch, fault, kind):
    access = access_of(identity("other", grant("acquire"))) if "credential" in fault else None
    named = await serve(Member("n2", None if fault == "no longer leads" else "n2"), access=access)
    follower = await serve(Member(url_of_n2=named.url))
    monkeypatch.setattr(stream_wire, "STREAM_PATH", "/v1/no-stream")
    if fault == "is down":
        await named.server.close()
    async with follow_hint(follower.url, named.url, kind=kind) as (endpoints, checks):
        assert endpoints.leader == named.url
        # The follower may have become the leader, which sends no header. So only a further header starts another try.
        await until(
            lambda: all("to the leader" not in each.get_name() for each in asyncio.all_tasks())
        )
        assert (True in checks, endpoints.current) == (False, follower.url)


@pytest.mark.parametrize(
    ("current", "leader", "expected"),
    [
        ("https://a", "https://b", ["https://b"]),
        ("http://a", "https://b", ["https://b"]),
        ("https://a", "http://b", []),
        ("https://a", "https://not-configured", []),
    ],
)
async def test_client_tries_only_a_leader_at_its_own_endpoints_and_keeps_tls(
    current, leader, expected
):
    tried, clock = [], BootClock()

    async def try_leader(endpoint):
        tried.append(endpoint)
        return True

    tracker = leader_endpoint.LeaderTracker(clock, try_leader, lambda _: None)
    tracker.track_leader(make_busy(Endpoints((current, "https://b", "http://b"), lambda: 0.0)))
    before = asyncio.all_tasks()
    tracker.set_leader(leader)
    await asyncio.wait_for(asyncio.gather(*asyncio.all_tasks() - before), 50)
    await tracker.aclose()
    assert tried == expected
