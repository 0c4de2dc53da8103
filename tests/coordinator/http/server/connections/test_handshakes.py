"""Tests that a node bounds the TLS work of each event loop iteration, however the bytes of many handshakes arrive."""

from __future__ import annotations

import asyncio
import contextlib
import re
import socket
import ssl
from collections import Counter
from typing import TYPE_CHECKING, Any

import pytest
import trustme

from holdfast_coordinator.http import HttpServer, start_http
from holdfast_coordinator.http.server import handshake_scheduler, handshakes
from holdfast_coordinator.http.server.handshake_scheduler import Priority
from holdfast_coordinator.process.server_certificates import (
    HttpsCertificateFiles,
    ReloadingServerTlsContext,
)
from holdfast_coordinator.redis.server import RedisServer, start_redis
from kit.waiting import until

if TYPE_CHECKING:
    from collections.abc import AsyncIterator, Iterator
    from pathlib import Path

pytestmark = [pytest.mark.slow, pytest.mark.sampled("_asyncio_loop_factory", per_file=True)]

HERE = "127.0.0.1"
FLEET = 24
PROBE = b"GET /healthz HTTP/1.1\r\nHost: n\r\n\r\n"
HELLO = b"*1\r\n$5\r\nHELLO\r\n"


class Client:
    """A TLS client whose bytes are sent only when the test says so."""

    def __init__(self, port: int, context: ssl.SSLContext) -> None:
        self.raw = socket.create_connection((HERE, port))
        self.raw.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        self.raw.setblocking(False)
        self._incoming, self._outgoing = ssl.MemoryBIO(), ssl.MemoryBIO()
        self._tls = context.wrap_bio(self._incoming, self._outgoing, server_hostname=HERE)
        with contextlib.suppress(ssl.SSLWantReadError):
            self._tls.do_handshake()
        self.hello = self._outgoing.read()

    async def prepare_last_message(self, request: bytes) -> bytes:
        """Read the node's part of the handshake, and return the client's last part together with `request`."""
        while self._tls.version() is None:
            await self._receive()
            with contextlib.suppress(ssl.SSLWantReadError):
                self._tls.do_handshake()
        return self.encrypt(request)

    def encrypt(self, data: bytes) -> bytes:
        self._tls.write(data)
        return self._outgoing.read()

    async def read(self) -> bytes:
        while True:
            try:
                return self._tls.read(65_536)
            except ssl.SSLWantReadError:
                await self._receive()

    async def probe(self) -> bytes:
        """Finish the handshake of a client that has sent its hello, and return the response to a probe."""
        self.raw.sendall(await self.prepare_last_message(PROBE))
        return await self.read()

    async def _receive(self) -> None:
        data = await asyncio.get_running_loop().sock_recv(self.raw, 65_536)
        if not data:
            raise ConnectionResetError
        self._incoming.write(data)


class Scene:
    """Both TLS ports of a node that asks for client certificates, with a count of its TLS work in each loop iteration."""

    http: HttpServer
    redis: RedisServer

    def __init__(self, directory: Path) -> None:
        self.files = HttpsCertificateFiles(
            directory / "n1.pem", directory / "n1.key", directory / "ca.pem"
        )
        self.clients: list[Client] = []
        self.work: Counter[int] = Counter()
        self._iteration = 0
        self.issue_certificates()
        self.certificate = ReloadingServerTlsContext(self.files, "n1")
        scene = self

        class CountingTls(ssl.SSLObject):
            def do_handshake(self) -> None:
                scene.work[scene._iteration] += 1
                super().do_handshake()

        self.certificate.contexts().sslobject_class = CountingTls

    def issue_certificates(self) -> None:
        ca = trustme.CA()
        leaf = ca.issue_cert(HERE)
        leaf.cert_chain_pems[0].write_to_path(self.files.certificate)
        leaf.private_key_pem.write_to_path(self.files.key)
        ca.cert_pem.write_to_path(str(self.files.ca))
        self.context = ssl.create_default_context()
        ca.configure_trust(self.context)
        ca.issue_cert("worker.example").configure_cert(self.context)

    def connect(self, port: int | None = None) -> Client:
        self.clients.append(Client(port or self.http.port, self.context))
        return self.clients[-1]

    def greet(self) -> Client:
        """Connect a client to the HTTP port, and send its hello."""
        client = self.connect()
        client.raw.sendall(client.hello)
        return client

    async def count_iterations(self) -> None:
        while True:
            self._iteration += 1
            await asyncio.sleep(0)

    @contextlib.contextmanager
    def overloaded(self, priority: Priority = Priority.FINISHING) -> Iterator[None]:
        """Fill every slice with steps of `priority`."""
        scheduler = self.http.handshake_scheduler

        def step() -> None:
            scheduler.add(step, priority)

        step()
        try:
            yield
        finally:
            scheduler.discard(step)

    async def wait_for_queue(self, length: int) -> None:
        """Wait until `length` handshakes wait behind the step of `overloaded`."""
        await until(lambda: len(self.http.handshake_scheduler) == length + 1)


@pytest.fixture
async def scene(node: Any, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[Scene]:
    """Return a node with one step in each slice, whatever time that takes."""
    monkeypatch.setattr(
        handshake_scheduler, "STEP_SECONDS_MIN", handshake_scheduler.SLICE_SECONDS_MAX
    )
    scene = Scene(tmp_path)
    scene.http = await start_http(node, HERE, 0, certificate=scene.certificate)
    scene.redis = await start_redis(
        node, scene.http, HERE, 0, unix_ms=lambda: 0, certificate=scene.certificate
    )
    counting = asyncio.create_task(scene.count_iterations())
    yield scene
    counting.cancel()
    for client in scene.clients:
        client.raw.close()
    await until(lambda: scene.http.connection_limiter.count == 0)
    assert len(scene.http.handshake_scheduler) == 0
    await scene.redis.close()
    await scene.http.close()


@pytest.mark.parametrize("early_bytes", [0, 1, 100])
async def test_messages_that_arrive_at_once_on_both_ports_are_spread_over_iterations(
    scene: Scene, early_bytes: int
) -> None:
    """The fleet sends `early_bytes` of each hello, then all the rest at once, and then all its certificates at once."""
    kinds = [(scene.http.port, PROBE, b" 200 "), (scene.redis.port, HELLO, b"proto")] * (FLEET // 2)
    fleet = [(scene.connect(port), request, answer) for port, request, answer in kinds]
    for client, _, _ in fleet:
        client.raw.sendall(client.hello[:early_bytes])
    await until(lambda: scene.http.connection_limiter.count == FLEET)
    await until(lambda: scene.work.total() == (2 * FLEET if early_bytes else 0))
    for client, _, _ in fleet:
        client.raw.sendall(client.hello[early_bytes:])
    last = {client: await client.prepare_last_message(request) for client, request, _ in fleet}
    for client, message in last.items():
        client.raw.sendall(message)
    for client, _, answer in fleet:
        assert answer in await client.read()
    assert max(scene.work.values()) <= 2  # a step, and the start that an earlier step allowed


async def test_connected_client_is_served_while_handshakes_wait(scene: Scene) -> None:
    connected = scene.greet()
    assert b" 200 " in await connected.probe()
    with scene.overloaded():
        waiting = scene.greet()
        await scene.wait_for_queue(1)
        connected.raw.sendall(connected.encrypt(PROBE))
        assert b" 200 " in await connected.read()
    assert b" 200 " in await waiting.probe()


async def test_clients_that_fall_silent_in_any_phase_keep_nobody_out(scene: Scene) -> None:
    for sent_bytes in (0, 100, None) * FLEET:
        client = scene.connect()
        client.raw.sendall(client.hello[:sent_bytes])
    assert b" 200 " in await scene.greet().probe()
    assert scene.http.connection_limiter.count == 3 * FLEET + 1


async def test_clients_that_send_a_byte_in_every_iteration_keep_nobody_out(scene: Scene) -> None:
    trickling = [scene.connect() for _ in range(3)]
    for client in trickling:
        client.raw.sendall(b"\x16\x03\x01\x3f\xff")  # the header of a record of 16,383 bytes
    await until(lambda: scene.work.total() == 2 * len(trickling))
    probing = None
    for sent in range(10_000):
        for client in trickling:
            client.raw.sendall(b"\0")
        if sent == 10:
            probing = asyncio.create_task(scene.greet().probe())
        if probing is not None and probing.done():
            break
        await asyncio.sleep(0)
    assert probing is not None
    assert b" 200 " in probing.result()


async def test_started_handshake_finishes_before_new_ones_start(scene: Scene) -> None:
    client = scene.greet()
    last = await client.prepare_last_message(PROBE)
    with scene.overloaded(Priority.STARTED):
        client.raw.sendall(last)
        assert b" 200 " in await client.read()


@pytest.mark.skipif(not hasattr(socket, "TCP_CORK"), reason="only Linux reports such a close")
async def test_handshakes_that_their_clients_abandon_in_the_queue_cost_no_tls_work(
    scene: Scene,
) -> None:
    with scene.overloaded():
        fleet = [scene.greet() for _ in range(FLEET)]
        await scene.wait_for_queue(FLEET)
        for client in fleet:
            client.raw.close()
    await until(lambda: scene.http.connection_limiter.count == 0)
    assert not scene.work


async def test_abandoned_handshakes_free_their_slots_while_the_node_stays_overloaded(
    scene: Scene, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(handshakes, "OVERDUE_SECONDS", 0.01)
    monkeypatch.setattr(handshakes, "TLS_HANDSHAKE_TIMEOUT_SECONDS", 3_600)
    started = scene.greet()
    last = await started.prepare_last_message(PROBE)
    with scene.overloaded():
        waiting = scene.greet()
        await scene.wait_for_queue(1)
        started.raw.sendall(last[:10])
        started.raw.close()
        waiting.raw.close()
        await until(lambda: scene.http.connection_limiter.count == 0)


async def test_handshake_that_has_waited_long_yields_to_a_new_one(
    scene: Scene, monkeypatch: pytest.MonkeyPatch
) -> None:
    scheduler, priorities = scene.http.handshake_scheduler, set[Priority]()
    add = scheduler.add
    monkeypatch.setattr(scheduler, "add", lambda *it: (priorities.add(it[1]), add(*it)))
    monkeypatch.setattr(handshakes, "OVERDUE_SECONDS", 0.01)
    with scene.overloaded():
        overdue = scene.greet()
        await until(lambda: Priority.OVERDUE in priorities)
        monkeypatch.setattr(handshakes, "OVERDUE_SECONDS", 3_600)
    with scene.overloaded(Priority.NEW):
        assert b" 200 " in await scene.greet().probe()
        with pytest.raises(BlockingIOError):
            overdue.raw.recv(1)
    assert b" 200 " in await overdue.probe()


async def test_handshake_that_never_gets_its_turn_times_out(
    scene: Scene, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(handshakes, "TLS_HANDSHAKE_TIMEOUT_SECONDS", 0.05)
    with scene.overloaded(), pytest.raises(ConnectionResetError):
        await scene.greet().probe()


@pytest.mark.parametrize("iterations", range(12))
async def test_closing_the_listener_at_any_moment_ends_every_unfinished_handshake(
    scene: Scene, iterations: int
) -> None:
    fleet = [scene.greet() for _ in range(5)]
    for _ in range(iterations):
        await asyncio.sleep(0)
    scene.http.listener.close()
    await until(lambda: scene.http.connection_limiter.count == 0)
    for client in fleet:
        with pytest.raises(ConnectionError):
            await client.probe()


@pytest.mark.parametrize("iterations", range(6))
async def test_client_that_leaves_right_after_its_handshake_frees_its_slot(
    scene: Scene, iterations: int
) -> None:
    client = scene.greet()
    client.raw.sendall(await client.prepare_last_message(PROBE))
    for _ in range(iterations):
        await asyncio.sleep(0)
    client.raw.close()
    await until(lambda: scene.http.connection_limiter.count == 0)


@pytest.mark.parametrize("iterations", range(6))
async def test_request_is_served_although_its_client_stops_sending_at_once(
    scene: Scene, iterations: int
) -> None:
    client = scene.connect(scene.redis.port)
    client.raw.sendall(client.hello)
    last_message = await client.prepare_last_message(HELLO)
    with scene.overloaded():
        client.raw.sendall(last_message)
        client.raw.shutdown(socket.SHUT_WR)
        for _ in range(iterations):
            await asyncio.sleep(0)
    assert b"proto" in await client.read()


@pytest.mark.parametrize("iterations", range(4))
async def test_many_requests_that_follow_the_handshake_at_once_arrive_in_order(
    scene: Scene, iterations: int
) -> None:
    keys = [b"key-%03d" % number for number in range(80)]
    first, *others = (
        b"GET /v1/locks?key=%b HTTP/1.1\r\nHost: n\r\nX-Padding: %b\r\n\r\n" % (key, b"x" * 5_000)
        for key in keys
    )
    client = scene.greet()
    client.raw.sendall(await client.prepare_last_message(first))
    for _ in range(iterations):
        await asyncio.sleep(0)
    rest = client.encrypt(b"".join(others))
    sending = asyncio.create_task(asyncio.get_running_loop().sock_sendall(client.raw, rest))
    received = b""
    while keys[-1] not in received:
        received += await client.read()
    await sending
    assert re.findall(rb"key-\d+", received) == keys


async def test_client_that_has_waited_gets_the_certificate_that_was_installed_meanwhile(
    scene: Scene,
) -> None:
    old = scene.files.certificate.read_bytes(), scene.files.key.read_bytes()
    scene.issue_certificates()
    new = scene.files.certificate.read_bytes(), scene.files.key.read_bytes()
    scene.files.certificate.write_bytes(old[0])
    scene.files.key.write_bytes(old[1])
    with scene.overloaded():
        client = scene.greet()
        await scene.wait_for_queue(1)
        scene.files.certificate.write_bytes(new[0])
        scene.files.key.write_bytes(new[1])
    assert b" 200 " in await client.probe()


async def test_client_of_tls_1_2_is_refused(scene: Scene) -> None:
    scene.context.maximum_version = ssl.TLSVersion.TLSv1_2
    with pytest.raises((ssl.SSLError, ConnectionError)):
        await scene.greet().probe()
    await until(lambda: scene.http.connection_limiter.count == 0)


@pytest.mark.skipif(not hasattr(socket, "TCP_KEEPIDLE"), reason="the option has another name")
async def test_tcp_probes_idle_clients_on_both_ports_within_minutes(scene: Scene) -> None:
    for listener in (scene.http.listener, scene.redis.listener):
        assert listener is not None
        scene.connect(listener.port)
        [accepted] = await until(lambda it=listener: list(it._clients))
        options = (socket.TCP_KEEPIDLE, socket.TCP_KEEPINTVL, socket.TCP_KEEPCNT)
        assert accepted.getsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE)
        assert [accepted.getsockopt(socket.IPPROTO_TCP, each) for each in options] == [60, 20, 6]
