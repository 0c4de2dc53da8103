"""Tests that a connection whose request waits for a lock behaves the same on the fast path and on the general path."""

from __future__ import annotations

import asyncio
import ssl
from typing import Any

import pytest
import trustme

from holdfast.table.limits.definitions import Limits
from holdfast_coordinator.http.server import app, connections
from holdfast_coordinator.process.server_certificates import (
    HttpsCertificateFiles,
    ReloadingServerTlsContext,
)
from kit.waiting import until

from .test_fast_path import ACQUIRE, BODY, Wire, request
from .test_https import issue, trusting

WAIT_MS = 600_000


@pytest.fixture(autouse=True, params=["fast path", "general path"])
def _on_both_paths(request, monkeypatch):
    if request.param == "general path":
        monkeypatch.setattr(connections, "can_use_fast_path", lambda: False)


@pytest.fixture
async def node(make_node):
    return make_node(Limits(wait_ms_max=WAIT_MS))


async def start_waiting(caller: Any, node: Any, tls: ssl.SSLContext | None = None) -> Wire:
    """Return a connection that waits for a lock whose lease ends in a second of cluster time."""
    wire = Wire(*await asyncio.open_connection("127.0.0.1", caller.port, ssl=tls))
    assert (await wire.post(ACQUIRE, BODY | {"ttl_ms": 1_000}))[0] == 200
    wire.writer.write(request(ACQUIRE, BODY | {"wait_ms": WAIT_MS}))
    await node.queued.wait()
    return wire


def get_connection(caller: Any) -> Any:
    [connection] = caller.server._runner.server.connections
    return connection


@pytest.mark.parametrize("last_bytes", [b"", b"\r\n", request(ACQUIRE, BODY)], ids=len)
async def test_waiter_that_disconnects_is_withdrawn(caller, node, last_bytes):
    wire = await start_waiting(caller, node)
    wire.writer.write(last_bytes)
    wire.writer.close()
    assert await until(lambda: node.withdrawn)


async def test_many_requests_behind_a_waiter_pause_reading_and_are_answered_later(caller, node):
    wire = await start_waiting(caller, node)
    read = request("/v1/locks/read", {"key": "k"}, f"Padding: {'x' * 1_000}")
    wire.writer.write(read * 100)
    await until(lambda: not get_connection(caller).transport.is_reading())
    node.advance(2_000)
    assert "token" in (await wire.answer())[2]
    assert [(await wire.answer())[0] for _ in range(100)] == [200] * 100
    wire.writer.close()


async def test_idle_timeout_spares_a_waiter_and_restarts_with_the_response(caller, node):
    wire = await start_waiting(caller, node)
    connection = get_connection(caller)

    def let_time_pass(seconds: float) -> None:
        connection._next_keepalive_close_time -= seconds
        connection._process_keepalive()

    let_time_pass(2 * app.KEEPALIVE_SECONDS)
    node.advance(2_000)
    assert (await wire.answer())[0] == 200
    await until(lambda: connection._is_idle)
    let_time_pass(app.KEEPALIVE_SECONDS + 1)
    assert connection.transport is None
    wire.writer.close()


async def test_stopping_node_withdraws_a_waiter_that_ignores_the_end_of_tls(serve, node, tmp_path):
    ca = trustme.CA()
    files = HttpsCertificateFiles(tmp_path / "n1.pem", tmp_path / "n1.key", None)
    issue(ca, files, "127.0.0.1")
    certificate = ReloadingServerTlsContext(files, "n1")
    caller = await serve(node, certificate=certificate, shutdown_grace_seconds=0.01)
    wire = await start_waiting(caller, node, trusting(ca))
    transport: Any = wire.writer.transport
    transport.pause_reading()
    await caller.server.close()
    assert len(node.withdrawn) == 1
    transport.abort()
    await until(lambda: caller.server.connection_limiter.count == 0)
