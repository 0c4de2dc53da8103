"""Tests that reloaded access rules apply to new requests, and to connections and requests that are already open."""

from __future__ import annotations

import asyncio
from typing import Any

import aiohttp
import pytest

from holdfast.protocol import stream_wire as numbers
from holdfast.protocol.views import ConfigReloadedView
from holdfast_coordinator.config import TenantRateLimit
from holdfast_coordinator.http.server import connections

from ..access import access_of, bearer, grant, identity
from ..stream.test_stream import connected

SESSION = "a-session-of-the-worker"
OTHER = identity("other", grant("acquire"))
WORKER = identity("worker", grant("acquire", "a/", "b/"), grant("read", "a/", "b/"))
LOSSES = {
    "removed": access_of(OTHER),
    "another token": access_of(OTHER, identity("worker", *WORKER.may, bearer_sha256=["0" * 64])),
    "renamed": access_of(
        OTHER, identity("renamed", *WORKER.may, bearer_sha256=WORKER.bearer_sha256)
    ),
    "narrowed": access_of(OTHER, identity("worker", grant("acquire", "a/"), grant("read", "a/"))),
}


@pytest.fixture(autouse=True, params=["fast path", "general path"])
def _on_both_paths(request, monkeypatch):
    if request.param == "general path":
        monkeypatch.setattr(connections, "can_use_fast_path", lambda: False)


async def try_acquire(caller: Any, key: str, name: str = "worker", **fields: Any) -> int:
    body = {"key": key, "ttl_ms": 10_000, **fields}
    reply = await caller.send("POST", "/v1/locks/acquire", json=body, headers=bearer(name))
    return int(reply.status)


@pytest.mark.parametrize("loss", LOSSES)
async def test_revoking_a_permission_ends_the_callers_websocket_watch_and_waiting_acquire(
    serve, node, loss
):
    caller = await serve(node, access=access_of(OTHER, WORKER))
    assert await try_acquire(caller, "b/held", "other") == 200
    waiting = asyncio.create_task(try_acquire(caller, "b/held", wait_ms=30_000))
    await node.queued.wait()
    async with (
        connected(caller, headers=bearer("other")) as other,
        caller.http.ws_connect(caller.url + "/v1/stream", headers=bearer("worker")) as stream,
        caller.http.get(caller.url + "/v1/events", headers=bearer("worker")) as watch,
    ):
        await stream.receive()
        caller.server.reconfigure(LOSSES[loss], (), {})
        assert (await stream.receive()).type is not aiohttp.WSMsgType.BINARY
        with pytest.raises(aiohttp.ClientError):
            await watch.read()
        with pytest.raises(aiohttp.ClientError):
            await waiting
        await node.withdrew.wait()
        assert (await other.ask(numbers.OPEN, 1, SESSION, 10_000))[0] == numbers.OPEN


async def test_keep_alive_connection_uses_reloaded_rules_for_each_request(serve, node):
    """Reloaded access rules and rate limits must apply to the next request on an HTTP connection that is already open.

    This includes simple acquires like those sent here, which a node serves by an optimized path that bypasses its routes.
    """
    caller = await serve(node)
    assert await try_acquire(caller, "b/1") == 200
    for number, (access, status) in enumerate(
        [(access_of(WORKER), 200), (LOSSES["narrowed"], 403), (LOSSES["removed"], 401), (None, 401)]
    ):
        caller.server.reconfigure(access, (), {})
        assert await try_acquire(caller, f"b/{number}/again") == status
    caller.server.reconfigure(access_of(WORKER), [TenantRateLimit("a/", None, 1)], {})
    assert 429 in [await try_acquire(caller, f"a/{number}") for number in range(4)]


async def test_a_waiter_keeps_its_place_when_its_identity_gains_a_right(serve, node):
    caller = await serve(node, access=access_of(OTHER, WORKER))
    assert await try_acquire(caller, "b/held", "other", ttl_ms=1_000) == 200
    waiting = asyncio.create_task(try_acquire(caller, "b/held", wait_ms=30_000))
    await node.queued.wait()
    caller.server.reconfigure(
        access_of(identity("worker", grant("acquire"), grant("read"))), (), {}
    )
    node.advance(2_000)
    assert await waiting == 200


async def test_an_administrator_who_replaces_their_own_token_gets_the_response(serve, node):
    async def reload() -> ConfigReloadedView:
        caller.server.reconfigure(LOSSES["removed"], (), {})
        return ConfigReloadedView(0)

    caller = await serve(node, access=access_of(identity("ann", grant("admin"))), reloader=reload)
    statuses = [
        (await caller.send("POST", "/v1/cluster/reload", headers=bearer("ann"))).status
        for _ in range(2)
    ]
    assert statuses == [200, 401]
