"""Tests that the watchdog thread refuses clients while a call blocks the event loop, and that the node then recovers.

The blocked loop is the test's own, so the test's clients use blocking sockets from inside the hung call.
"""

from __future__ import annotations

import asyncio
import contextlib
import http.client
import json
import os
import socket
import ssl
import threading
from typing import TYPE_CHECKING

import pytest
import trustme

from holdfast.protocol.cluster.stalls import StallCause, parse_stall
from holdfast_coordinator.process.server_certificates import (
    HttpsCertificateFiles,
    ReloadingServerTlsContext,
)
from holdfast_coordinator.raft.storage.disk import OsDisk
from holdfast_coordinator.raft.storage.writer import JournalWrite, WriterThread
from holdfast_coordinator.redis import start_redis
from holdfast_coordinator.stalls import StallWatchdog, detector, responder, watchdog
from kit.waiting import until

from .test_https import issue

if TYPE_CHECKING:
    from collections.abc import Callable

pytestmark = [pytest.mark.slow, pytest.mark.sampled("_asyncio_loop_factory", per_file=True)]

PATIENCE_SECONDS = 60
ACQUIRE = json.dumps({"key": "k", "ttl_ms": 10_000})


@pytest.fixture(autouse=True)
def short_times(monkeypatch):
    monkeypatch.setattr(watchdog, "SAMPLE_SECONDS", 0.005)
    monkeypatch.setattr(detector, "REFUSE_SECONDS", 0.02)
    monkeypatch.setattr(detector, "HUNG_SECONDS", 1_000)


@contextlib.contextmanager
def watching(server, redis=None):
    dog = StallWatchdog("n1", server.listener, server.hosts, redis)
    dog.start()
    try:
        yield
    finally:
        dog.stop()


@pytest.fixture
def hang_disk(monkeypatch, tmp_path):
    """Return a function that runs `clients` inside a sync or a write of a file, and returns their result."""

    def hang(clients: Callable[[], object], system_call: str = "fdatasync"):
        results = []
        with (
            contextlib.closing(OsDisk().open_directory(tmp_path).create("file")) as file,
            monkeypatch.context() as patch,
        ):
            patch.setattr(os, system_call, lambda *_: results.append(clients()) or 1)
            file.write(0, b"x")
            file.sync()
        return results[0]

    return hang


def acquire(port: int, tls: ssl.SSLContext | None = None, **headers: str):
    kind, options = (
        (http.client.HTTPConnection, {})
        if tls is None
        else (http.client.HTTPSConnection, {"context": tls})
    )
    with contextlib.closing(kind("127.0.0.1", port, timeout=PATIENCE_SECONDS, **options)) as client:
        client.request(
            "POST", "/v1/locks/acquire", ACQUIRE, {"Content-Type": "application/json", **headers}
        )
        response = client.getresponse()
        return response.status, json.load(response)


async def acquire_after_stall(port: int) -> int:
    """Retry an acquire until its status is not 503, and return that status.

    The watchdog keeps refusing requests until the event loop has answered its ping.
    """
    status, _ = await until(lambda: asyncio.to_thread(acquire, port), lambda got: got[0] != 503)
    return status


@pytest.mark.parametrize("system_call", ["fdatasync", "pwrite"])
async def test_stalled_node_refuses_with_503_and_resumes_afterwards(
    caller, node, hang_disk, system_call
):
    with watching(caller.server):
        status, problem = hang_disk(lambda: acquire(caller.port), system_call)
        assert (status, problem["code"], problem["retry_after_ms"]) == (503, "no_leader", 0)
        assert parse_stall(problem["detail"])[:2] == ("n1", StallCause.DISK)
        assert await acquire_after_stall(caller.port) == 200
    assert len(node.submitted) == 1


async def test_connection_that_the_watchdog_accepts_after_the_node_reported_ready_is_served(
    caller, hang_disk, monkeypatch
):
    is_accepting, may_accept, has_accepted = (threading.Event() for _ in range(3))
    accept = socket.socket.accept

    def accept_late_on_watchdog_thread(listening: socket.socket):
        if threading.current_thread() is threading.main_thread():
            return accept(listening)
        is_accepting.set()
        may_accept.wait(PATIENCE_SECONDS)
        accepted = accept(listening)
        has_accepted.set()
        return accepted

    def send_probe() -> bool:
        probe.request("GET", "/readyz")
        return is_accepting.wait(PATIENCE_SECONDS)

    monkeypatch.setattr(socket.socket, "accept", accept_late_on_watchdog_thread)
    probe, client = (
        http.client.HTTPConnection("127.0.0.1", caller.port, PATIENCE_SECONDS) for _ in range(2)
    )
    with watching(caller.server), contextlib.closing(probe), contextlib.closing(client):
        assert hang_disk(send_probe)
        assert (await asyncio.to_thread(probe.getresponse)).status == 200
        client.request("POST", "/v1/locks/acquire", ACQUIRE, {"Content-Type": "application/json"})
        may_accept.set()
        assert has_accepted.wait(PATIENCE_SECONDS)  # blocks the loop, which would accept first
        response = await asyncio.to_thread(client.getresponse)
        assert response.status == 200, response.read()


async def test_waiting_for_a_hung_journal_writer_is_reported_as_a_disk_stall(caller):
    responses = []
    write = JournalWrite(lambda: responses.append(acquire(caller.port)), 0, False, float)
    with watching(caller.server), contextlib.closing(WriterThread(list)) as writer:
        writer.start(write)
        writer.wait()
    ((status, problem),) = responses
    assert (status, parse_stall(problem["detail"])[1]) == (503, StallCause.DISK)


async def test_hung_node_closes_open_connections_and_drops_their_requests(
    caller, node, hang_disk, monkeypatch
):
    with socket.create_connection(("127.0.0.1", caller.port), PATIENCE_SECONDS) as client:
        client.sendall(b"GET /healthz HTTP/1.1\r\nHost: here\r\n\r\n")
        while not (await asyncio.to_thread(client.recv, 4096)).endswith(b"}"):
            pass
        head = f"POST /v1/locks/acquire HTTP/1.1\r\nHost: here\r\nContent-Length: {len(ACQUIRE)}"

        def send_and_read() -> bytes:
            client.sendall(f"{head}\r\n\r\n{ACQUIRE}".encode())
            monkeypatch.setattr(detector, "HUNG_SECONDS", 0.05)
            end = client.recv(1)
            acquire(caller.port)  # its refusal shows that the watchdog has finished disconnecting
            return end

        with watching(caller.server):
            assert hang_disk(send_and_read) == b""
    assert await acquire_after_stall(caller.port) == 200
    assert len(node.submitted) == 1


async def test_stalled_node_still_sends_503_while_other_connections_send_nothing(
    caller, hang_disk, monkeypatch
):
    monkeypatch.setattr(responder, "CONNECTIONS_MAX", 2)

    def crowd() -> int:
        with contextlib.ExitStack() as stack:
            address = ("127.0.0.1", caller.port)
            stack.enter_context(socket.create_connection(address))
            for _ in range(5):
                socket.create_connection(address).close()
            return acquire(caller.port)[0]

    with watching(caller.server):
        assert hang_disk(crowd) == 503


async def test_node_with_hung_disk_returns_503_over_tls(serve, node, hang_disk, tmp_path):
    ca, tls = trustme.CA(), ssl.create_default_context()
    files = HttpsCertificateFiles(tmp_path / "node.pem", tmp_path / "node.key", None, False)
    issue(ca, files, "127.0.0.1")
    ca.configure_trust(tls)
    caller = await serve(node, certificate=ReloadingServerTlsContext(files, "n1"))
    with watching(caller.server):
        assert hang_disk(lambda: acquire(caller.port, tls))[0] == 503


async def test_node_with_hung_disk_answers_redis_clients_with_a_loading_error(
    caller, node, hang_disk
):
    redis = await start_redis(node, caller.server, "127.0.0.1", 0, unix_ms=lambda: 0)

    def ping() -> bytes:
        with socket.create_connection(("127.0.0.1", redis.port), PATIENCE_SECONDS) as client:
            client.sendall(b"PING\r\n")
            return client.recv(4096)

    try:
        with watching(caller.server, redis.listener):
            assert hang_disk(ping).startswith(b"-LOADING node n1 is stalled: its disk")
    finally:
        await redis.close()


async def test_stalled_node_tells_a_foreign_host_nothing_of_its_stall(serve, node, hang_disk):
    caller = await serve(node, host_names=frozenset())
    with watching(caller.server):
        (status, problem), (local_status, _) = hang_disk(
            lambda: (acquire(caller.port, Host="other.example"), acquire(caller.port))
        )
    assert (status, problem["code"], local_status) == (403, "forbidden", 503)
