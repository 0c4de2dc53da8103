"""Tests of clients whose endpoints lead to two real clusters of one name, or to one cluster in several ways."""

from __future__ import annotations

import asyncio
import pickle
import socket
from typing import TYPE_CHECKING

import aiohttp
import pytest
from aiohttp import web
from aiohttp.test_utils import RawTestServer

import holdfast
from holdfast.locks.sessions import endpoint_check
from holdfast.locks.sessions.hold import Hooks
from holdfast.locks.settings import Ports, settings_of
from holdfast.protocol import stream_wire
from holdfast.protocol.requests import RenewBody, StatusBody
from holdfast.protocol.routes import PATHS
from holdfast.stores.connection.http import HttpTransport
from kit.cluster import run_in_background
from kit.command import holdfast_command
from kit.disasters import port_of
from kit.proxy import Proxy
from kit.waiting import until

if TYPE_CHECKING:
    from holdfast.stores.connection.transport import Response

REFUSAL = "lead to different clusters"

both_transports = pytest.mark.parametrize("stream", [True, False], ids=["stream", "http"])


@pytest.fixture(scope="module")
def ours(new_shared_cluster):
    with run_in_background(cluster := new_shared_cluster(nodes=2)):
        yield cluster


@pytest.fixture(scope="module")
def theirs(new_shared_cluster):
    with run_in_background(cluster := new_shared_cluster(nodes=1)):
        yield cluster


@pytest.fixture(autouse=True)
def _wait_for_busy_machines(monkeypatch):
    monkeypatch.setattr(endpoint_check, "ANSWER_SECONDS", 60.0)


@pytest.fixture
def plain_requests(monkeypatch):
    """Return the list of the types of the requests that go over plain HTTP."""
    sent, send_once = [], HttpTransport.send_once

    async def record(self, endpoint, request, *, seconds) -> Response:
        sent.append(type(request).__name__)
        return await send_once(self, endpoint, request, seconds=seconds)

    monkeypatch.setattr(HttpTransport, "send_once", record)
    return sent


def url_of(proxy):
    return f"http://127.0.0.1:{proxy.port}"


def connect_in_order(*endpoints, ttl=60, stream=True, timeout=60):
    """Return a client that begins at the first endpoint."""
    settings = settings_of(
        endpoints, ttl=ttl, owner=None, timeout=timeout, hooks=Hooks(), stream=stream
    )
    return holdfast.AsyncClient(settings, Ports(draw=lambda: 0.0))


async def list_periods(*clusters):
    """Return the number of verification periods of each cluster."""
    counts = []
    for cluster in clusters:
        async with holdfast.connect(cluster.endpoints, timeout=60) as operator:
            counts.append(len(await operator.verification_periods()))
    return counts


async def is_refused(client, **options):
    try:
        async with client.lock("work", wait=60, **options):
            return False
    except holdfast.Unsuitable as error:
        return REFUSAL in str(error)
    except holdfast.LockLost:  # a renewal has gone to the other cluster
        return False


@both_transports
async def test_workers_with_two_clusters_are_refused_in_either_order(ours, theirs, stream):
    urls = [ours.url("n1"), ours.url("n2"), theirs.url("n1")]
    periods = await list_periods(ours, theirs)
    for order in (urls, urls[::-1]):
        async with connect_in_order(*order, stream=stream) as client:
            for options in ({}, {}, {"ttl": 30}):
                with pytest.raises(holdfast.Unsuitable, match=REFUSAL) as refusal:
                    await client.lock("work", **options).__aenter__()
                assert order[0] in str(refusal.value)
                assert order[-1 if order is urls else 1] in str(refusal.value)
    assert await list_periods(ours, theirs) == periods  # the refused workers have blocked nobody


async def test_blocking_client_its_copy_and_the_command_are_refused(ours, theirs):
    endpoints = f"{ours.url('n1')},{theirs.url('n1')}"

    def acquire():
        with holdfast.connect_sync(endpoints, timeout=60) as client:
            for each in (pickle.loads(pickle.dumps(client)), client):  # noqa: S301 - our own
                with each, pytest.raises(holdfast.Unsuitable, match=REFUSAL):
                    each.acquire_lock("work")

    await asyncio.to_thread(acquire)
    code, output = await holdfast_command("lock", "--endpoints", endpoints, "work", "echo", "RAN")
    assert (code, REFUSAL in output, "RAN" in output) == (2, True, False), output


async def test_usual_list_needs_no_request_beside_the_stream(ours, plain_requests):
    async with connect_in_order(ours.url("n2"), ours.url("n1")) as client:
        assert not await is_refused(client)
    assert plain_requests == []


async def test_members_are_read_once_from_a_node_whose_greeting_has_none(
    ours, plain_requests, monkeypatch
):
    """A node of 0.8.0 ignores the header that asks for them."""
    monkeypatch.setattr(stream_wire, "HEADER_MEMBERS", "Unknown-Header")
    async with connect_in_order(ours.url("n2"), ours.url("n1")) as client:
        assert not await is_refused(client)
        assert not await is_refused(client, ttl=30)
    assert plain_requests == ["StatusBody"]


@both_transports
async def test_alias_and_proxy_of_one_cluster_are_accepted(ours, stream):
    async with Proxy(port_of(ours)) as proxy:
        urls = [url_of(proxy), ours.url("n2").replace("127.0.0.1", "localhost"), ours.url("n1")]
        for order in (urls, urls[::-1]):
            async with connect_in_order(*order, stream=stream) as client:
                assert not await is_refused(client)


async def test_clusters_are_told_apart_if_the_members_cannot_be_read(ours, theirs, monkeypatch):
    monkeypatch.setitem(PATHS, StatusBody, "/hidden")
    for other, is_mixed in ((ours.url("n2"), False), (theirs.url("n1"), True)):
        async with connect_in_order(ours.url("n1"), other, stream=False) as client:
            assert await is_refused(client) == is_mixed


async def test_silent_endpoint_does_not_stop_the_first_lock(ours, monkeypatch):
    monkeypatch.setattr(endpoint_check, "ANSWER_SECONDS", 0.1)
    with socket.create_server(("127.0.0.1", 0)) as silent:
        silent_url = f"http://127.0.0.1:{silent.getsockname()[1]}"
        async with connect_in_order(ours.url("n1"), silent_url) as client:
            assert not await is_refused(client)


@pytest.mark.parametrize("is_mixed", [True, False], ids=["other cluster", "same cluster"])
async def test_failover_to_an_endpoint_that_was_down_at_the_start(
    ours, theirs, is_mixed, monkeypatch
):
    monkeypatch.setattr(endpoint_check, "RECHECK_SECONDS", 3_600.0)
    async with Proxy(port_of(ours)) as first, Proxy(port_of(theirs if is_mixed else ours)) as late:
        late.die()
        async with connect_in_order(url_of(first), url_of(late)) as client:
            assert not await is_refused(client)
            late.revive()
            first.die()
            assert await is_refused(client, ttl=30) == is_mixed


async def test_running_worker_stops_when_another_cluster_comes_up_until_that_is_mended(
    ours, theirs, monkeypatch
):
    monkeypatch.setattr(endpoint_check, "RECHECK_SECONDS", 0.0)
    async with Proxy(port_of(theirs)) as late:
        late.die()
        async with connect_in_order(ours.url("n1"), url_of(late), ttl=3) as client:
            assert not await is_refused(client)
            late.revive()
            await until(lambda: is_refused(client), bool)
            late.die()
            assert await is_refused(client)
            late.lead_to(port_of(ours))
            late.revive()
            assert not await is_refused(client)


async def block_as_replaced(cluster):
    """Open a session as a worker of an earlier cluster. The cluster then tells its id only to an opening that names it."""
    body = {"ttl_ms": 5_000, "cluster_id": "ab" * 16}
    async with (
        aiohttp.ClientSession(raise_for_status=True) as http,
        http.post(f"{cluster.url('n1')}/v1/sessions", json=body) as response,
    ):
        assert (await response.json()).get("cluster_id") is None


async def test_blocked_cluster_is_told_apart_from_another_but_not_from_itself(
    ours, new_cluster, monkeypatch
):
    monkeypatch.setattr(endpoint_check, "RECHECK_SECONDS", 3_600.0)
    async with (
        new_cluster(nodes=1) as cluster,
        Proxy(port_of(cluster)) as first,
        Proxy(port_of(cluster)) as second,
        Proxy(port_of(cluster)) as down,
    ):
        down.die()
        aliases = [url_of(each) for each in (first, second, down)]
        async with connect_in_order(*aliases, stream=False) as earlier:
            assert not await is_refused(earlier)
            await block_as_replaced(cluster)
            for proxy in (first, second):
                proxy.lose_reply_to(b"ttl_ms")
            assert not await is_refused(earlier, ttl=30)
        for other, is_mixed in ((url_of(first), False), (ours.url("n1"), True)):
            async with connect_in_order(cluster.url("n1"), other) as client:
                assert await is_refused(client) == is_mixed


async def test_members_of_a_node_behind_a_tunnel_are_asked_too(ours, theirs, monkeypatch):
    """The far cluster's address, such as 127.0.0.1:7601, leads to another cluster on this machine."""

    async def name_local_address(*_arguments, **_options) -> list[str]:
        return [theirs.url("n1")]

    monkeypatch.setattr(HttpTransport, "read_members", name_local_address)
    async with connect_in_order(ours.url("n1"), theirs.url("n1"), stream=False) as client:
        assert await is_refused(client)


async def test_conflict_names_listed_endpoints_and_ends_when_both_lead_to_the_other_cluster(
    ours, theirs, monkeypatch
):
    monkeypatch.setattr(endpoint_check, "RECHECK_SECONDS", 3_600.0)
    async with Proxy(port_of(ours)) as first, Proxy(port_of(theirs)) as late:
        urls = [f"http://localhost:{each.port}" for each in (first, late)]
        late.die()
        async with connect_in_order(*urls) as client:
            assert not await is_refused(client)
            late.revive()
            first.die()
            with pytest.raises(holdfast.Unsuitable, match=" and ".join(urls)):
                await client.lock("work", ttl=30).__aenter__()
            first.lead_to(port_of(theirs))
            first.revive()
            await until(lambda: is_refused(client, ttl=30), lambda refused: not refused)


async def test_check_leaves_half_of_the_timeout_to_the_acquire(ours, monkeypatch):
    limits, send_once = {}, HttpTransport.send_once

    async def record(self, endpoint, request, *, seconds) -> Response:
        limits.setdefault(type(request).__name__, seconds)
        return await send_once(self, endpoint, request, seconds=seconds)

    monkeypatch.setattr(HttpTransport, "send_once", record)
    alias = ours.url("n2").replace("127.0.0.1", "localhost")
    async with connect_in_order(ours.url("n1"), alias, stream=False, timeout=40) as client:
        assert not await is_refused(client)
    assert limits["StatusBody"] <= 10
    assert limits["RenewBody"] <= 20


async def test_endpoint_that_answers_with_foreign_json_is_no_evidence(ours):
    async def answer(request) -> web.Response:
        # On a busy machine, a hedge of the opening comes here too.
        status = 200 if request.path == PATHS[RenewBody] else 503
        return web.json_response({"ok": True}, status=status)

    async with (
        RawTestServer(answer) as stale,
        connect_in_order(ours.url("n1"), url_of(stale)) as client,
    ):
        assert not await is_refused(client)
