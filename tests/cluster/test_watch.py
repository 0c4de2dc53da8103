"""Tests of watches and history exports on three real nodes, across node failures."""

from __future__ import annotations

import asyncio
import gc
import signal
import weakref
from typing import TYPE_CHECKING, Any

import aiohttp
import pytest

import holdfast
from holdfast_coordinator.local_cluster import LocalCluster
from kit.cluster import ClusterFactory
from kit.nodes import acquire_with_retries, leader_of
from kit.waiting import until

if TYPE_CHECKING:
    from collections.abc import AsyncIterator

pytestmark = pytest.mark.timeout(300)

SECONDS_MAX = 60.0
"""For one election and what follows it, with room for a busy machine."""

RESUME_SECONDS_MAX = 10.0
"""Twice the promised time for leaving a frozen node, for a busy machine."""


@pytest.fixture
async def cluster(new_cluster: ClusterFactory) -> AsyncIterator[LocalCluster]:
    async with new_cluster() as cluster:
        yield cluster


@pytest.fixture
async def http() -> AsyncIterator[aiohttp.ClientSession]:
    async with aiohttp.ClientSession() as http:
        yield http


async def _acquired(http: aiohttp.ClientSession, url: str, key: str) -> dict[str, Any]:
    """Acquire `key`, retrying while there is no leader, and return the grant."""
    return await acquire_with_retries(http, url, {"key": key, "ttl_ms": 60_000})


async def _follow(
    http: aiohttp.ClientSession, url: str, after: int, seen: asyncio.Queue[str]
) -> None:
    """Watch the events after revision `after`, and put their ids into `seen` until the connection ends.

    The first id is that of the initial `at` event.
    """
    headers = {"Last-Event-ID": str(after)}
    async with http.get(f"{url}/v1/events", headers=headers) as response:
        assert response.status == 200
        event = ""
        while line := (await response.content.readline()).decode():
            if line != "\n":
                event += line
                continue
            seen.put_nowait(event.split("\n", 1)[0].removeprefix("id: "))
            event = ""


async def test_watch_resumes_on_another_node_after_node_is_killed(
    cluster: LocalCluster, http: aiohttp.ClientSession
) -> None:
    urls = {name: cluster.url(name) for name in cluster.names}
    await _acquired(http, urls["n2"], "k/0")
    leader = await leader_of(cluster, http)
    other = next(name for name in cluster.names if name != leader)
    seen: asyncio.Queue[str] = asyncio.Queue()
    watching = asyncio.ensure_future(_follow(http, urls[leader], 0, seen))
    async with asyncio.timeout(SECONDS_MAX):
        await _acquired(http, urls[other], "k/1")
        assert [await seen.get() for _ in range(3)] == ["0", "1", "2"]
        await cluster.kill(leader)
        with pytest.raises(aiohttp.ClientError):
            await watching
        for number in range(2, 9):
            await _acquired(http, urls[other], f"k/{number}")
        watching = asyncio.ensure_future(_follow(http, urls[other], 2, seen))
        assert [await seen.get() for _ in range(8)] == [str(id) for id in range(2, 10)]
    watching.cancel()
    await asyncio.wait([watching])


async def test_watches_leave_a_frozen_node_and_raise_without_a_quorum(
    cluster: LocalCluster, http: aiohttp.ClientSession
) -> None:
    frozen, killed, last = cluster.names
    async with (
        asyncio.timeout(SECONDS_MAX),
        holdfast.connect(cluster.endpoints, timeout=3.0) as on_stream,
        holdfast.connect(cluster.endpoints, timeout=3.0, stream=False) as on_http,
    ):
        watches = [on_stream.watch(after=0), on_http.watch(after=0)]
        for watch in watches:
            watch._source.endpoints.switch_to(cluster.url(frozen))
            await watch.begin()
        cluster.signal(frozen, signal.SIGSTOP)
        try:
            await _acquired(http, cluster.url(last), "k")
            async with asyncio.timeout(RESUME_SECONDS_MAX):
                events = await asyncio.gather(*map(anext, watches))
        finally:
            await cluster.kill(frozen)
        assert [each.revision for each in events] == [1, 1]
        await cluster.kill(killed)
        errors = await asyncio.gather(*map(anext, watches), return_exceptions=True)
        assert [type(each) for each in errors] == [holdfast.Unreachable] * 2


async def test_history_export_is_identical_on_all_nodes_and_survives_full_restart(
    cluster: LocalCluster, http: aiohttp.ClientSession
) -> None:
    urls = [cluster.url(name) for name in cluster.names]
    async with asyncio.timeout(SECONDS_MAX):
        grant = await _acquired(http, urls[0], "payments/77")
    done = {"session": grant["session"], "token": 1, "result": "c-9", "retain_ms": 3_600_000}
    async with http.post(f"{urls[1]}/v1/locks/complete", json=done) as response:
        assert response.status == 200
    exports = []
    for url in urls:
        async with http.get(f"{url}/v1/history/export") as response:
            exports.append(await response.read())
    assert exports[0] == exports[1] == exports[2]
    assert exports[0].endswith(b'{"line":"end","records":2}\n')
    for name in cluster.names:
        await cluster.kill(name)
    await cluster.start(*cluster.names)

    async def acquire_done_key() -> dict[str, Any]:
        body = {"key": "payments/77", "ttl_ms": 60_000}
        async with http.post(f"{urls[2]}/v1/locks/acquire", json=body) as response:
            return await response.json(content_type=None)

    problem = await until(acquire_done_key, lambda problem: problem["code"] != "no_leader")
    assert (problem["code"], problem["closed"]["result"]) == ("already_done", "c-9")
    async with http.get(f"{urls[2]}/v1/history/export") as response:
        assert await response.read() == exports[0]


ITERATORS = {
    "watch": lambda client: client.watch("kept/", after=0),
    "history": lambda client: client.history("kept/1"),
    "export": lambda client: client.export_history(),
    "closures": lambda client: client.all_closures("kept/"),
    "observer": lambda client: client.election("kept/leader").observe(),
}


@pytest.fixture(scope="module")
def endpoints_with_a_result(cluster_endpoints):
    with holdfast.connect_sync(cluster_endpoints) as client, client.lock("kept/1") as grant:
        grant.complete("done", retain=600)
    return cluster_endpoints


@pytest.mark.parametrize("name", ITERATORS)
def test_iterator_keeps_its_blocking_client_alive(endpoints_with_a_result, name):
    client = holdfast.connect_sync(endpoints_with_a_result)
    items, find_client = ITERATORS[name](client), weakref.ref(client)
    del client
    gc.collect()
    assert find_client() is not None
    with find_client():
        next(items)
        items.close()
    gc.collect()
    assert find_client() is None


@pytest.mark.parametrize("name", ITERATORS)
async def test_iterator_keeps_its_asynchronous_client_alive(endpoints_with_a_result, name):
    client = holdfast.connect(endpoints_with_a_result)
    items, find_client = ITERATORS[name](client), weakref.ref(client)
    del client
    gc.collect()
    assert find_client() is not None
    async with find_client():
        await anext(items)
        if name == "watch":
            items.close()
        else:
            await items.aclose()
    gc.collect()
    assert find_client() is None
