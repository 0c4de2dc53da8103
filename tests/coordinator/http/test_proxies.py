"""Tests of the configurations in deploy/proxies, run by real nginx and HAProxy in front of three HTTP servers."""

from __future__ import annotations

import asyncio
import contextlib
import re
from pathlib import Path

import aiohttp
import msgspec
import pytest

from holdfast import wire
from holdfast.protocol import stream_wire
from holdfast.protocol.cluster.stalls import Stall, StallCause, format_stall
from holdfast_coordinator.local_cluster import find_free_ports
from holdfast_coordinator.node.types import Unknown
from holdfast_coordinator.stalls.responder import encode_http_refusal
from kit.web_servers import FILES, ROOT, run_proxy

ACQUIRE = "/v1/locks/acquire"
REQUESTS_MAX = 100_000
STALLED = encode_http_refusal(format_stall(Stall("n1", StallCause.DISK, 1.0)))

pytestmark = pytest.mark.parametrize("name", FILES)


@pytest.fixture
def start_proxy(name, tmp_path: Path, external_programs: None):
    @contextlib.asynccontextmanager
    async def start(*node_ports: int):
        async with (
            run_proxy(name, tmp_path, node_ports) as port,
            aiohttp.ClientSession(f"http://127.0.0.1:{port}") as http,
        ):
            yield http

    return start


@contextlib.asynccontextmanager
async def serve_faulty_node(response: bytes, ready: bytes):
    """Answer /readyz with `ready` and all else with `response`; yield the port and the list of POST requests."""
    posts = []

    async def answer(reader, writer):
        with contextlib.closing(writer), contextlib.suppress(ConnectionError, EOFError):
            head = await reader.readuntil(b"\r\n\r\n")
            if head.startswith(b"POST"):
                posts.append(await reader.readuntil(b"}"))
            writer.write(ready if b"/readyz" in head else response)

    async with await asyncio.start_server(answer, "127.0.0.1", 0) as server:
        yield server.sockets[0].getsockname()[1], posts


async def acquire(http, key: str, **fields) -> tuple[int, bytes]:
    async with http.post(ACQUIRE, json={"key": key, "ttl_ms": 10_000, **fields}) as response:
        return response.status, await response.read()


@pytest.mark.release
async def test_proxy_forwards_streams_waiting_acquires_and_error_responses_unchanged(
    start_proxy, caller, node
):
    async with start_proxy(*[caller.port] * 3) as http:
        async with http.ws_connect(stream_wire.STREAM_PATH) as socket:
            greeting = msgspec.msgpack.decode(await socket.receive_bytes())
            assert greeting[0][0] == stream_wire.HELLO

        async with http.get("/v1/events") as events:
            assert (await acquire(http, "pay/1"))[0] == 200
            while b"pay/1" not in (line := await events.content.readline()):
                assert line, "the event stream has ended"
            origin = {"Origin": str(events.url.origin())}

        waiting = asyncio.create_task(acquire(http, "pay/1", wait_ms=30_000))
        await node.queued.wait()
        node.advance(10_000)
        assert (await waiting)[0] == 200

        body = {"key": "console", "ttl_ms": 10_000}
        async with http.post(ACQUIRE, json=body, headers=origin) as response:
            assert response.status == 200

        node.answers = [Unknown("the leader changed")]
        status, problem = await acquire(http, "pay/2")
        assert (status, msgspec.json.decode(problem)["code"]) == (504, "unknown_outcome")


@pytest.mark.release
async def test_proxy_routes_requests_to_live_nodes_when_one_node_is_down(start_proxy, caller):
    async with start_proxy(find_free_ports(1)[0], caller.port, caller.port) as http:
        assert [(await acquire(http, f"k/{each}"))[0] for each in range(6)] == [200] * 6


@pytest.mark.release
async def test_proxy_stops_sending_requests_to_a_stalled_node(start_proxy, caller):
    async with (
        serve_faulty_node(STALLED, STALLED) as (port, _),
        start_proxy(port, caller.port, caller.port) as http,
    ):
        in_a_row = 0
        for number in range(REQUESTS_MAX):  # HAProxy needs a health check first
            in_a_row = in_a_row + 1 if (await acquire(http, f"k/{number}"))[0] == 200 else 0
            if in_a_row == 6:
                break
        assert in_a_row == 6


@pytest.mark.release
async def test_proxy_passes_a_nodes_503_to_the_client_when_no_node_is_ready(start_proxy):
    async with (
        serve_faulty_node(STALLED, STALLED) as (port, posts),
        start_proxy(port, port, port) as http,
    ):
        status, problem = await acquire(http, "k")
        assert (status, msgspec.json.decode(problem)["code"]) == (503, "no_leader")
        assert len(posts) <= 2


@pytest.mark.release
async def test_proxy_does_not_retry_a_request_that_the_node_received_but_never_answered(
    start_proxy,
):
    ready = b"HTTP/1.1 200 OK\r\nContent-Length: 0\r\n\r\n"
    async with (
        serve_faulty_node(b"", ready) as (port, posts),
        start_proxy(port, port, port) as http,
    ):
        assert (await acquire(http, "k"))[0] == 502
        assert len(posts) == 1


def test_proxy_timeouts_exceed_longest_wait(name):
    text = (ROOT / "deploy" / "proxies" / FILES[name]).read_text()
    seconds = re.findall(r"(?:proxy_read_timeout|timeout (?:client|server|tunnel)) (\d+)s", text)
    assert min(map(int, seconds)) * wire.MS_PER_SECOND > wire.WAIT_MS_MAX
