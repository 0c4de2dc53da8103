"""Tests of the reserve on which a node at `connections_max` serves probes, metrics and `doctor`."""

from __future__ import annotations

import asyncio
import contextlib
import random
import socket
import ssl
from typing import TYPE_CHECKING, Any

import pytest
import trustme
from structlog.testing import capture_logs

from holdfast_coordinator.config import HttpLimits
from holdfast_coordinator.http import HttpServer, start_http
from holdfast_coordinator.http.auth.rights import ROUTE_ACCESS_RULES
from holdfast_coordinator.http.server import connection_reserve, listener
from holdfast_coordinator.http.server.connection_limits import (
    LOG_INTERVAL_SECONDS,
    ConnectionLimiter,
)
from holdfast_coordinator.http.server.connection_reserve import (
    GUESTS_MAX,
    GUESTS_PER_PEER_MAX,
    RESERVE_ROUTES,
    ConnectionReserve,
)
from holdfast_coordinator.process.server_certificates import (
    HttpsCertificateFiles,
    ReloadingServerTlsContext,
)
from holdfast_coordinator.redis.server import start_redis
from kit.waiting import until

from ...access import access_of, bearer, grant, identity

if TYPE_CHECKING:
    from collections.abc import AsyncIterator
    from pathlib import Path

pytestmark = pytest.mark.sampled("_asyncio_loop_factory", per_file=True)

HERE, THERE = "127.0.0.1", "127.0.0.2"


def encode_request(route: str, **headers: str) -> bytes:
    lines = "".join(f"{name}: {value}\r\n" for name, value in headers.items())
    body = "{}" if route.startswith("POST") else ""
    return (
        f"{route} HTTP/1.1\r\nHost: n\r\nContent-Length: {len(body)}\r\n{lines}\r\n{body}".encode()
    )


class FullNode:
    """A node with access control whose only connection is taken."""

    def __init__(self, server: HttpServer, tls: ssl.SSLContext | None) -> None:
        self.server = server
        self.tls = tls
        self.writers: list[asyncio.StreamWriter] = []

    async def connect(self, peer: str = HERE, *, is_raw: bool = False) -> asyncio.StreamReader:
        reader, writer = await asyncio.open_connection(
            HERE, self.server.port, local_addr=(peer, 0), ssl=None if is_raw else self.tls
        )
        self.writers.append(writer)
        return reader

    async def ask(self, request: bytes, peer: str = HERE) -> bytes:
        """Send `request` on a new connection, and return all that the node sends until it closes the connection."""
        reader = await self.connect(peer)
        writer = self.writers.pop()
        with contextlib.closing(writer):
            writer.write(request)
            return await reader.read()

    async def wait_for_guests(self, count: int) -> None:
        reserve = self.server.listener._reserve
        assert reserve is not None
        await until(lambda: reserve.count == count)


@pytest.fixture(params=["plain", "tls"])
async def full(
    request: pytest.FixtureRequest, node: Any, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> AsyncIterator[FullNode]:
    monkeypatch.setattr(listener, "GUEST_SECONDS_MAX", 3_600)
    certificate = tls = None
    if request.param == "tls":
        ca, files = trustme.CA(), HttpsCertificateFiles(tmp_path / "c.pem", tmp_path / "c.key")
        leaf = ca.issue_cert(HERE)
        leaf.cert_chain_pems[0].write_to_path(files.certificate)
        leaf.private_key_pem.write_to_path(files.key)
        certificate, tls = ReloadingServerTlsContext(files, "n1"), ssl.create_default_context()
        ca.configure_trust(tls)
    server = await start_http(
        node,
        HERE,
        0,
        http_limits=HttpLimits(connections_max=1, head_read_ms_max=3_600_000),
        access=access_of(identity("operator", grant("read"))),
        certificate=certificate,
    )
    full = FullNode(server, tls)
    await full.connect()
    await until(lambda: server.connection_limiter.is_full)
    yield full
    for writer in full.writers:
        if not writer.is_closing():
            writer.transport.abort()
    await full.wait_for_guests(0)
    await until(lambda: server.connection_limiter.count == 0)
    await server.close()


@pytest.mark.slow
async def test_full_node_serves_the_reserved_routes_with_their_usual_authentication(
    full: FullNode,
) -> None:
    for route in sorted(RESERVE_ROUTES):
        answer = await full.ask(encode_request(route, **bearer("operator")))
        assert answer.startswith(b"HTTP/1.1 200 "), answer
        assert b"Connection: close" in answer
        is_public = route in ("GET /healthz", "GET /readyz")
        assert (b" 200 " if is_public else b" 401 ") in await full.ask(encode_request(route))
        await full.wait_for_guests(0)


@pytest.mark.slow
async def test_full_node_resets_every_other_request_and_logs_the_limit(full: FullNode) -> None:
    routes = sorted({*ROUTE_ACCESS_RULES, "GET /unknown", "POST /healthz"} - RESERVE_ROUTES)
    with capture_logs() as lines:
        for route in routes:
            with pytest.raises(ConnectionResetError):
                await full.ask(encode_request(route, **bearer("operator")))
    assert [(line["event"], line["limit"]) for line in lines] == [
        ("connection_limit_reached", "connections_max")
    ]
    metrics = await full.ask(encode_request("GET /metrics", **bearer("operator")))
    assert b'holdfast_limit_reached_total{limit="connections_max"} %d.0' % len(routes) in metrics


@pytest.mark.slow
async def test_request_pipelined_behind_a_probe_is_not_served(full: FullNode) -> None:
    second = encode_request("POST /v1/sessions/renew", **bearer("operator"))
    answer = await full.ask(encode_request("GET /healthz") + second)
    assert answer.count(b"HTTP/1.1 ") == 1


@pytest.mark.slow
async def test_silent_guests_of_one_address_leave_the_reserve_to_others(full: FullNode) -> None:
    for _ in range(GUESTS_PER_PEER_MAX):
        await full.connect(THERE, is_raw=True)
    with pytest.raises(ConnectionResetError):
        await full.ask(encode_request("GET /healthz"), THERE)
    assert b" 200 " in await full.ask(encode_request("GET /healthz"))


@pytest.mark.slow
async def test_addresses_that_were_turned_away_leave_half_of_the_reserve_to_probes(
    full: FullNode,
) -> None:
    workers = [f"127.0.1.{1 + number}" for number in range(GUESTS_MAX)]
    for peer in workers:
        with pytest.raises(ConnectionResetError):
            await full.ask(encode_request("GET /v1/stream"), peer)
    await full.wait_for_guests(0)
    for peer in workers:
        with contextlib.suppress(ConnectionResetError):
            await full.connect(peer, is_raw=True)
    assert b" 200 " in await full.ask(encode_request("GET /healthz"))


@pytest.mark.slow
@pytest.mark.parametrize("sent", [None, b"", b"GET /heal", encode_request("GET /healthz")])
async def test_guest_that_stays_loses_its_place(
    full: FullNode, monkeypatch: pytest.MonkeyPatch, sent: bytes | None
) -> None:
    """The guest sends `sent`, or not even a TLS handshake, and then neither reads nor closes."""
    monkeypatch.setattr(listener, "GUEST_SECONDS_MAX", 0.2)
    released: list[str] = []
    release = ConnectionReserve.release
    monkeypatch.setattr(
        ConnectionReserve, "release", lambda *it: (release(*it), released.append(it[1]))
    )
    with contextlib.suppress(ConnectionError):  # on a slow machine, the place is lost already
        await full.connect(is_raw=sent is None)
        transport: Any = full.writers[-1].transport
        if not transport.is_closing():
            transport.write(sent or b"")
            transport.pause_reading()
    await until(lambda: released == [HERE])


@pytest.mark.slow
async def test_guest_whose_time_ends_while_it_is_being_connected_frees_its_place(
    full: FullNode, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The setup of a burst of guests outlasts the shortest time that uvloop can measure."""
    monkeypatch.setattr(listener, "GUEST_SECONDS_MAX", 0.001)
    address = (HERE, full.server.port)
    for _ in range(10):
        with contextlib.ExitStack() as stack:
            burst = [
                stack.enter_context(socket.create_connection(address, None, (f"127.0.1.{n}", 0)))
                for n in range(1, GUESTS_MAX // 2)
            ]
            for raw in burst:
                raw.setblocking(False)
                with contextlib.suppress(ConnectionResetError):
                    await asyncio.get_running_loop().sock_recv(raw, 1)
        await full.wait_for_guests(0)


@pytest.mark.slow
async def test_redis_port_has_no_reserve(full: FullNode, node: Any) -> None:
    redis = await start_redis(node, full.server, HERE, 0, unix_ms=lambda: 0)
    with contextlib.suppress(ConnectionResetError):
        reader, writer = await asyncio.open_connection(HERE, redis.port)
        with contextlib.closing(writer):
            writer.write(b"*1\r\n$4\r\nPING\r\n")
            assert await reader.read(100) == b""
    await redis.close()


def test_reserved_routes_exist_and_none_is_audited() -> None:
    assert not any(ROUTE_ACCESS_RULES[route].audited for route in RESERVE_ROUTES)


def test_reserve_keeps_its_bounds_under_random_guests(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(connection_reserve, "TURNED_AWAY_PEERS_MAX", 5)
    chance, reserve = random.Random(1), ConnectionReserve()  # noqa: S311
    inside: list[str] = []
    turned_away: list[str] = []
    for _ in range(5_000):
        if inside and chance.random() < 0.3:
            reserve.release(peer := inside.pop(chance.randrange(len(inside))))
            if chance.random() < 0.5:
                reserve.record_served(peer)
                turned_away = [each for each in turned_away if each != peer]
            else:
                reserve.record_turned_away(peer)
                turned_away = list(dict.fromkeys([*turned_away, peer]))[-5:]
        else:
            peer = f"peer {chance.randrange(12)}"
            places = GUESTS_MAX // 2 if peer in turned_away else GUESTS_MAX
            has_place = len(inside) < places and inside.count(peer) < GUESTS_PER_PEER_MAX
            assert reserve.try_admit(peer) == has_place
            inside += [peer] * has_place
        assert reserve.count == len(inside)


def test_each_connection_limit_is_logged_at_once_and_then_once_a_minute() -> None:
    seconds = 0.0
    limiter = ConnectionLimiter(2, 1, now=lambda: seconds)
    with capture_logs() as lines:
        for peer in "aaabccc":
            limiter.try_reserve_slot(peer)
        seconds += LOG_INTERVAL_SECONDS
        limiter.try_reserve_slot("d")
    assert [(line["limit"], line["maximum"], line["peer"], line["refused"]) for line in lines] == [
        ("connections_per_peer_max", 1, "a", 1),
        ("connections_max", 2, "c", 1),
        ("connections_max", 2, "d", 3),
    ]
