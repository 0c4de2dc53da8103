"""Tests of connection limits, and of timeouts that close idle or slow connections while other clients are served."""

from __future__ import annotations

import asyncio
import contextlib
import random
import socket
import ssl
from typing import TYPE_CHECKING, Any

import aiohttp
import pytest
import trustme

from holdfast_coordinator.config import HttpLimits
from holdfast_coordinator.http import HttpServer, start_http
from holdfast_coordinator.http.server import app, connections, handshakes
from holdfast_coordinator.http.server.connection_limits import (
    ConnectionLimiter,
    normalize_peer_address,
)
from holdfast_coordinator.process import descriptors
from holdfast_coordinator.process.server_certificates import (
    HttpsCertificateFiles,
    ReloadingServerTlsContext,
)
from kit.waiting import until

if TYPE_CHECKING:
    from collections.abc import AsyncIterator, Callable
    from pathlib import Path

    from ..conftest import Caller

pytestmark = [pytest.mark.slow, pytest.mark.sampled("_asyncio_loop_factory", per_file=True)]

HERE, THERE = "127.0.0.1", "127.0.0.2"
"""Two addresses of loopback: two peers."""

Ends = tuple[asyncio.StreamReader, asyncio.StreamWriter]


async def connect(port: int, *, peer: str = HERE) -> Ends:
    return await asyncio.open_connection(HERE, port, local_addr=(peer, 0))


async def ended(reader: asyncio.StreamReader) -> bytes:
    """Read until the connection closes, and return the data, or no data if the connection was reset."""
    with contextlib.suppress(ConnectionError):
        return await reader.read()
    return b""


async def ends_of(caller: Caller) -> dict[str, float]:
    """Return the number of connections that the node has closed, by reason, from its metrics."""
    lines = (await caller.get("/metrics")).raw.decode().splitlines()
    found = {}
    for line in lines:
        if line.startswith("holdfast_http_connections_ended_total{"):
            found[line.split('"')[1]] = float(line.split()[-1])
    return found


async def bound_passes(port: int) -> None:
    """Wait until the header timeout has elapsed, by opening a silent connection and waiting for the server to close it."""
    reader, writer = await connect(port)
    await ended(reader)
    writer.close()


@pytest.fixture
def left(monkeypatch: pytest.MonkeyPatch) -> asyncio.Event:
    """Return an event that is set when a connection releases its slot in the `ConnectionLimiter`."""
    event, leave = asyncio.Event(), ConnectionLimiter.release_slot

    def tell(connection_limiter: ConnectionLimiter, peer: str) -> None:
        leave(connection_limiter, peer)
        event.set()

    monkeypatch.setattr(ConnectionLimiter, "release_slot", tell)
    return event


async def test_missing_or_partial_request_headers_time_out_connection(
    serve: Callable[..., Any], node: Any
) -> None:
    caller: Caller = await serve(node, http_limits=HttpLimits(head_read_ms_max=100))
    head = b"GET /healthz HTTP/1.1\r\nHost: n\r\n\r\n"
    for first in (b"", b"GET /heal", head[:-1]):
        reader, writer = await connect(caller.port)
        writer.write(first)
        assert await ended(reader) == b""
        writer.close()
    reader, writer = await connect(caller.port)
    writer.write(head)
    assert b" 200 " in await reader.readuntil(b"}")
    writer.write(head[:9])
    assert await ended(reader) == b""
    writer.close()
    assert await ends_of(caller) == {"head_read_ms_max": 4.0}


async def test_headers_trickled_byte_by_byte_time_out_connection(
    serve: Callable[..., Any], node: Any
) -> None:
    caller: Caller = await serve(node, http_limits=HttpLimits(head_read_ms_max=200))
    reader, writer = await connect(caller.port)
    writer.write(b"GET /healthz HTTP/1.1\r\n")
    end = asyncio.ensure_future(ended(reader))
    while not end.done():
        with contextlib.suppress(ConnectionError):
            writer.write(b"X: y\r\n")
            await writer.drain()
        await asyncio.wait({end}, timeout=0.02)
    assert b" 200 " not in end.result()
    writer.close()


async def test_header_timeout_does_not_close_idle_connections_or_waiting_acquires(
    serve: Callable[..., Any], node: Any
) -> None:
    """A node's timeout for receiving HTTP request headers must not close idle connections or end waiting acquires.

    A wait for a lock, or the pause between two lease renewals, may last longer than that timeout.
    """
    caller: Caller = await serve(node, http_limits=HttpLimits(head_read_ms_max=300))
    await caller.acquire("k")
    waiting = asyncio.ensure_future(caller.acquire("k", wait_ms=30_000))
    await node.queued.wait()
    await bound_passes(caller.port)
    node.advance(10_500)
    assert (await waiting).status == 200
    assert (await caller.get("/healthz")).status == 200


async def test_header_timeout_does_not_close_connection_whose_requests_were_all_refused(
    serve: Callable[..., Any], node: Any
) -> None:
    """An overloaded node refuses acquires before it processes them, but must keep their HTTP connection open.

    Such requests did arrive in time, so the timeout for receiving request headers must not fire.
    """
    caller: Caller = await serve(node, http_limits=HttpLimits(head_read_ms_max=300))
    body = b'{"key":"k","ttl_ms":10000}'
    head = b"POST /v1/locks/acquire HTTP/1.1\r\nHost: n\r\nContent-Length: %d\r\n\r\n" % len(body)
    node.is_full = True
    reader, writer = await connect(caller.port)
    await caller.get("/healthz")  # by then the node waits for the first head
    for status in (b" 503 ", b" 503 ", b" 200 "):
        if status == b" 200 ":
            node.is_full = False
        writer.write(head + body)
        assert status in await reader.readuntil(b"}")
        await bound_passes(caller.port)
    writer.close()
    assert await ends_of(caller) == {"head_read_ms_max": 3.0}


async def test_body_arriving_after_response_does_not_start_header_timeout(
    serve: Callable[..., Any], node: Any
) -> None:
    """Many HTTP clients send headers and body separately, so a node may refuse a request before its body arrives.

    If the node mistook the late body for the start of a new request, it would time out waiting for that request's headers
    and close a healthy connection.
    """
    caller: Caller = await serve(node, http_limits=HttpLimits(head_read_ms_max=100))
    reader, writer = await connect(caller.port)
    writer.write(b"POST /no/such/path HTTP/1.1\r\nHost: n\r\nContent-Length: 2\r\n\r\n")
    assert b" 404 " in await reader.readuntil(b"}")
    writer.write(b"{}")
    await caller.get("/healthz")  # by then the node has it
    await bound_passes(caller.port)
    writer.write(b"GET /healthz HTTP/1.1\r\nHost: n\r\n\r\n")
    assert b" 200 " in await reader.readuntil(b"}")
    writer.close()


async def test_connections_beyond_per_peer_limit_are_reset(
    serve: Callable[..., Any], node: Any
) -> None:
    limits = HttpLimits(connections_max=6, connections_per_peer_max=3)
    caller: Caller = await serve(node, http_limits=limits)
    held = [await connect(caller.port, peer=THERE) for _ in range(3)]
    reader, writer = await connect(caller.port, peer=THERE)
    assert await ended(reader) == b""
    writer.close()
    assert (await caller.get("/healthz")).status == 200
    held.pop()[1].close()

    async def is_served() -> bool:
        reader, writer = await connect(caller.port, peer=THERE)
        with contextlib.closing(writer):
            writer.write(b"GET /healthz HTTP/1.1\r\nHost: n\r\n\r\n")
            return b" 200 " in await reader.readuntil(b"}")

    await until(is_served, ignoring=(ConnectionError, asyncio.IncompleteReadError))
    for _, each in held:
        each.close()


async def test_connections_beyond_connections_max_are_refused(
    serve: Callable[..., Any], node: Any
) -> None:
    limits = HttpLimits(connections_max=3, connections_per_peer_max=3)
    caller: Caller = await serve(node, http_limits=limits)
    assert (await caller.get("/healthz")).status == 200  # this connection stays open
    held = [await connect(caller.port, peer=THERE) for _ in range(2)]
    for peer in (THERE, "127.0.0.3"):
        reader, writer = await connect(caller.port, peer=peer)
        writer.write(b"GET /v1/stream HTTP/1.1\r\nHost: n\r\n\r\n")
        assert await ended(reader) == b""
        writer.close()
    assert await ends_of(caller) == {"connections_max": 2.0}
    told = (await caller.get("/metrics")).raw.decode()
    assert (
        'holdfast_limit_reached_total{limit="connections_max"} 2.0' in told
    )  # there is an alert for it
    for _, each in held:
        each.close()


async def test_renewals_succeed_during_flood_of_slow_connections(
    serve: Callable[..., Any], node: Any
) -> None:
    limits = HttpLimits(head_read_ms_max=1_000, connections_max=400, connections_per_peer_max=300)
    caller: Caller = await serve(node, http_limits=limits)
    session = "session-of-another"
    await caller.open(session)
    stop = asyncio.Event()
    made = 0

    async def slow() -> None:
        nonlocal made
        while not stop.is_set():
            try:
                reader, writer = await connect(caller.port, peer=THERE)
            except OSError:
                await asyncio.sleep(0)
                continue
            made += 1
            writer.write(b"POST /v1/sessions/renew HTTP/1.1\r\nHost:")
            end = asyncio.ensure_future(ended(reader))
            halt = asyncio.ensure_future(stop.wait())
            await asyncio.wait({end, halt}, return_when=asyncio.FIRST_COMPLETED)
            for each in (end, halt):
                each.cancel()
            writer.close()

    flood = [asyncio.ensure_future(slow()) for _ in range(300)]
    try:
        for number in range(100):
            renewed = await caller.post("/v1/sessions/renew", {"session": session})
            assert renewed.status == 200
            if number % 10 == 0:
                async with aiohttp.ClientSession() as fresh:
                    url = f"{caller.url}/v1/sessions/renew"
                    async with fresh.post(url, json={"session": session}) as response:
                        assert response.status == 200
        while made <= 300 or (await ends_of(caller)).get("head_read_ms_max", 0) < 100:
            assert (await caller.post("/v1/sessions/renew", {"session": session})).status == 200
    finally:
        stop.set()
        await asyncio.gather(*flood)


async def test_too_many_or_too_long_header_lines_are_refused(
    serve: Callable[..., Any], node: Any
) -> None:
    caller: Caller = await serve(
        node, http_limits=HttpLimits(header_bytes_max=1_000, headers_max=20)
    )
    cases: list[tuple[str, dict[str, str]]] = [
        ("headers_max", {f"X-{number}": "y" for number in range(30)}),
        ("header_bytes_max", {"X": "y" * 1_100}),
        ("header_bytes_max", {"Y" * 1_100: "y"}),
    ]
    for limit, headers in cases:
        reply = await caller.send("GET", "/healthz", headers=headers)
        assert (reply.code, reply.body["limit"]) == ("bad_request", limit)
        assert limit in reply.body["detail"]
        assert "yyyy" not in reply.raw.decode()
    reply = await caller.get("/v1/locks", key="k", after="x" * 1_100)
    assert (reply.code, reply.body["limit"]) == ("bad_request", "header_bytes_max")
    counted = (await caller.get("/metrics")).raw.decode()
    assert 'holdfast_limit_reached_total{limit="headers_max"} 1.0' in counted
    fine = {f"X-{number}": "y" * 900 for number in range(10)}
    assert (await caller.send("GET", "/healthz", headers=fine)).status == 200


async def test_connection_times_out_when_the_client_does_not_read_its_responses(
    serve: Callable[..., Any], node: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(connections, "RESPONSE_WRITE_TIMEOUT_SECONDS", 0.1)
    caller: Caller = await serve(node)
    for number in range(500):
        await caller.acquire(f"{number:03}" + "k" * 500, owner="o" * 200)
    with socket.socket() as narrow:
        narrow.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 4096)
        narrow.setblocking(False)
        loop = asyncio.get_running_loop()
        await loop.sock_connect(narrow, (HERE, caller.port))
        get = b"GET /v1/locks?limit=500 HTTP/1.1\r\nHost: n\r\n\r\n"
        await loop.sock_sendall(narrow, get * 20)
        await until(lambda: ends_of(caller), lambda ends: ends.get("answer_not_taken"))
        assert (await ends_of(caller))["answer_not_taken"] == 1.0


@pytest.mark.parametrize("ends", ["", "Connection: close\r\n"])
async def test_closing_connection_is_aborted_if_client_never_reads_the_rest_of_the_response(
    serve: Callable[..., Any],
    node: Any,
    monkeypatch: pytest.MonkeyPatch,
    left: asyncio.Event,
    ends: str,
) -> None:
    """A node must abort a connection that it is closing if the client never reads the rest of the last response.

    A small remainder fits in the node's write buffer, so no write blocks or times out. Closing needs its own timeout.
    """
    monkeypatch.setattr(connections, "RESPONSE_WRITE_TIMEOUT_SECONDS", 0.05)
    monkeypatch.setattr(app, "KEEPALIVE_SECONDS", 0.05)
    connection_made = connections.HttpConnection.connection_made

    def never_pause(connection: Any, transport: Any) -> None:
        transport.get_extra_info("socket").setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, 4096)
        transport.set_write_buffer_limits(2**30)
        connection_made(connection, transport)

    monkeypatch.setattr(connections.HttpConnection, "connection_made", never_pause)
    caller: Caller = await serve(node)
    with socket.socket() as narrow:
        narrow.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 4096)
        narrow.setblocking(False)
        loop = asyncio.get_running_loop()
        await loop.sock_connect(narrow, (HERE, caller.port))
        get = f"GET /v1/openapi.yaml HTTP/1.1\r\nHost: n\r\n{ends}\r\n"
        await loop.sock_sendall(narrow, get.encode())
        async with asyncio.timeout(10):
            await left.wait()
        assert (await ends_of(caller)).get("answer_not_taken") == 1.0


# -- with TLS --------------------------------------------------------------------------------------------------------------


@pytest.fixture
async def secure(node: Any, tmp_path: Path) -> AsyncIterator[tuple[HttpServer, ssl.SSLContext]]:
    ca = trustme.CA()
    leaf = ca.issue_cert(HERE)
    files = HttpsCertificateFiles(tmp_path / "c.pem", tmp_path / "c.key")
    leaf.cert_chain_pems[0].write_to_path(files.certificate)
    leaf.private_key_pem.write_to_path(files.key)
    limits = HttpLimits(connections_max=6, connections_per_peer_max=3)
    certificate = ReloadingServerTlsContext(files, "n1")
    server = await start_http(node, HERE, 0, http_limits=limits, certificate=certificate)
    context = ssl.create_default_context()
    ca.configure_trust(context)
    yield server, context
    await server.close()


async def test_incomplete_tls_handshake_counts_toward_limit_and_times_out(
    secure: tuple[HttpServer, ssl.SSLContext], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(handshakes, "TLS_HANDSHAKE_TIMEOUT_SECONDS", 0.5)
    server, context = secure
    silent = [await connect(server.port, peer=THERE) for _ in range(3)]
    reader, writer = await connect(server.port, peer=THERE)
    assert await ended(reader) == b""
    writer.close()
    async with aiohttp.ClientSession(connector=aiohttp.TCPConnector(ssl=context)) as http:
        async with http.get(f"https://{HERE}:{server.port}/healthz") as response:
            assert response.status == 200
        for reader, writer in silent:
            assert await ended(reader) == b""
            writer.close()
        async with http.get(f"https://{HERE}:{server.port}/metrics") as response:
            text = await response.text()
    assert 'connections_ended_total{reason="tls_failed"} 3.0' in text
    assert 'connections_ended_total{reason="connections_per_peer_max"} 1.0' in text
    assert "holdfast_http_connections 1.0" in text


async def test_closed_tls_connection_frees_its_slot(
    secure: tuple[HttpServer, ssl.SSLContext], left: asyncio.Event
) -> None:
    server, context = secure
    for ends in ("", "Connection: close\r\n"):
        reader, writer = await asyncio.open_connection(HERE, server.port, ssl=context)
        writer.write(f"GET /healthz HTTP/1.1\r\nHost: n\r\n{ends}\r\n".encode())
        assert b" 200 " in await reader.readuntil(b"}")
        writer.close()
        async with asyncio.timeout(10):
            await left.wait()
        left.clear()
        assert server.connection_limiter.count == 0


async def test_plain_http_on_tls_port_gets_400_advising_https(
    secure: tuple[HttpServer, ssl.SSLContext],
) -> None:
    """A node that serves HTTPS must answer a plain HTTP request with an error that says to use `https://`.

    Otherwise a mistyped URL would look like a node that is down.
    """
    server, _ = secure
    url = f"http://{HERE}:{server.port}/v1/locks/acquire"
    async with aiohttp.ClientSession() as http, http.post(url, json={"key": "k"}) as response:
        told = await response.json()
    assert (response.status, told["code"]) == (400, "bad_request")
    assert "write https://" in told["detail"]


async def test_non_tls_connection_frees_its_slot(
    secure: tuple[HttpServer, ssl.SSLContext],
) -> None:
    server, context = secure
    for said in (b"GET / HTTP/1.1\r\n\r\n", b"\x16\x03\x01\xff\xff" + b"x" * 70_000, b"\0") * 4:
        reader, writer = await connect(server.port, peer=THERE)
        writer.write(said)
        if said == b"\0":
            writer.close()  # in the middle
        else:
            await ended(reader)
            writer.close()
    async with aiohttp.ClientSession(connector=aiohttp.TCPConnector(ssl=context)) as http:

        async def read_metrics() -> str:
            async with http.get(f"https://{HERE}:{server.port}/metrics") as response:
                return await response.text()

        await until(read_metrics, lambda text: "holdfast_http_connections 1.0" in text)


# -- pure ------------------------------------------------------------------------------------------------------------------


def test_connection_limits_are_never_exceeded_under_random_opens_and_closes() -> None:
    chance = random.Random(1)  # noqa: S311
    refused: list[str] = []
    connection_limiter = ConnectionLimiter(20, 8, refused.append)
    inside: list[str] = []
    for _ in range(5_000):
        if inside and chance.random() < 0.45:
            peer = inside.pop(chance.randrange(len(inside)))
            connection_limiter.release_slot(peer)
        else:
            peer = f"peer {chance.randrange(5)}"
            may = len(inside) < 20 and inside.count(peer) < 8
            assert connection_limiter.try_reserve_slot(peer) == may
            if may:
                inside.append(peer)
        assert connection_limiter.count == len(inside)
    assert set(refused) == {"connections_max", "connections_per_peer_max"}
    for peer in inside:
        connection_limiter.release_slot(peer)
    assert (connection_limiter.count, connection_limiter._by_peer) == (0, {})


def test_ipv6_network_counts_as_one_peer() -> None:
    """A node's limit on connections per client must count a whole IPv6 /64 network as one client.

    A client that has one address of such a network can usually use all of them.
    """
    assert normalize_peer_address(("2001:db8:1:2::1", 1, 0, 0)) == normalize_peer_address(
        ("2001:db8:1:2:ffff::9", 2, 0, 0)
    )
    assert normalize_peer_address(("2001:db8:1:2::1", 1, 0, 0)) != normalize_peer_address(
        ("2001:db8:1:3::1", 1, 0, 0)
    )
    assert (
        normalize_peer_address(("::ffff:10.0.0.1", 1, 0, 0))
        == normalize_peer_address(("10.0.0.1", 7))
        == "10.0.0.1"
    )
    assert normalize_peer_address(("fe80::1%eth0", 1, 0, 2)) == "fe80::/64"
    assert normalize_peer_address(None) == normalize_peer_address("") == ""


def test_connection_limits_are_capped_by_file_descriptor_limit() -> None:
    limits = HttpLimits()
    assert descriptors.cap_connection_limits(limits, 100_000) == limits
    few = descriptors.cap_connection_limits(limits, 1_024)
    assert (few.connections_max, few.connections_per_peer_max) == (512, 256)
    assert descriptors.cap_connection_limits(limits, 1).connections_max == 1
    assert descriptors.raise_open_file_limit() > 0
