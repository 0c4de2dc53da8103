"""Tests of the client side of the WebSocket stream protocol, against a scripted fake node."""

from __future__ import annotations

import asyncio
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Any

import msgpack
import pytest
from aiohttp import web

import holdfast
from holdfast.protocol import bodies
from holdfast.protocol import stream_wire as numbers
from holdfast.protocol.requests import Request
from holdfast.protocol.stream_entries import RenewSessionEntry
from holdfast.runtime.clock import BootClock
from holdfast.stores.connection import leader_endpoint, requester, retry
from holdfast.stores.connection.endpoints import Endpoints
from holdfast.stores.connection.error_responses import http_status_of_error, response_from_http
from holdfast.stores.connection.http import HttpTransport
from holdfast.stores.connection.requester import Requester
from holdfast.stores.connection.stream import stream_connection, stream_transport
from holdfast.stores.connection.stream.stream_transport import StreamTransport
from holdfast.stores.connection.transport import NoResponse, NotSent, Response
from holdfast_jepsen.raw_calls import build_request
from kit.activity import make_busy
from kit.waiting import until

if TYPE_CHECKING:
    from collections.abc import AsyncIterator, Awaitable, Callable

SESSION = "a-session-of-the-test"
RENEWED = [numbers.RENEW, 0, 10_000, []]
GREETING = [
    [numbers.HELLO, 0, {"version": 1, "window": 99, "frame_operations_max": 9, "frame_bytes_max": 9_999, "heartbeat_ms": 1}],
]  # fmt: skip
"""Of a node that takes watches."""


def begin_watch(entry: list[Any]) -> list[Any] | None:
    """Answer a watch request with a watch that starts after revision 7, and ignore all other requests."""
    return [*entry[:2], 7, 1] if entry[0] == numbers.WATCH else None


def renewal(session: str = SESSION) -> Request:
    return build_request("/v1/sessions/renew", {"session": session})


def releasing(number: int) -> Request:
    """Return a release request for the token `number`, as an example of a request that is answered at once."""
    return build_request("/v1/locks/release", {"session": SESSION, "token": number})


def acquiring(number: int) -> Request:
    body = {"session": SESSION, "request_id": number, "key": f"k{number}", "wait_ms": 1_000}
    return build_request("/v1/locks/acquire", body)


@dataclass
class Node:
    """A fake node that serves or refuses the stream. `answer` returns the response to an entry, or None for no response."""

    window: int = numbers.WINDOW
    refuses_with: int = 0
    hello: Any = None
    answer: Callable[[list[Any]], Any] | None = None
    frames: list[list[Any]] = field(default_factory=list)
    plain: list[str] = field(default_factory=list)
    sockets: list[web.WebSocketResponse] = field(default_factory=list)
    heard: asyncio.Event = field(default_factory=asyncio.Event)
    url: str = ""

    def __post_init__(self) -> None:
        if self.answer is None:
            self.answer = lambda entry: [entry[0], entry[1], *RENEWED[2:]]

    async def stream(self, request: web.Request) -> web.StreamResponse:
        if self.refuses_with:
            return web.Response(status=self.refuses_with)
        socket = web.WebSocketResponse()
        await socket.prepare(request)
        self.sockets.append(socket)
        told = {
            "version": 1,
            "node": "n1",
            "window": self.window,
            "frame_operations_max": 512,
            "frame_bytes_max": 65_536,
            "heartbeat_ms": 1_500,
        }
        hello = self.hello if self.hello is not None else [[numbers.HELLO, 0, told]]
        await socket.send_bytes(msgpack.packb(hello))
        async for message in socket:
            frame = msgpack.unpackb(message.data)
            self.frames.append(frame)
            self.heard.set()
            assert self.answer is not None
            answers = [told for entry in frame if (told := self.answer(entry)) is not None]
            if answers:
                await socket.send_bytes(msgpack.packb(answers))
        return socket

    async def call(self, request: web.Request) -> web.Response:
        self.plain.append(request.path)
        return web.json_response({"remaining_ms": 10_000, "forced": []})

    async def push(self, entry: list[Any]) -> None:
        await self.sockets[-1].send_bytes(msgpack.packb([entry]))


@pytest.fixture
async def serve() -> AsyncIterator[Callable[[Node], Awaitable[Node]]]:
    runners: list[web.AppRunner] = []

    async def start(node: Node) -> Node:
        app = web.Application()
        app.router.add_get(numbers.STREAM_PATH, node.stream)
        app.router.add_post("/{path:.*}", node.call)
        runner = web.AppRunner(app, shutdown_timeout=0.1)
        runners.append(runner)
        await runner.setup()
        site = web.TCPSite(runner, "127.0.0.1", 0)
        await site.start()
        node.url = f"http://127.0.0.1:{runner.addresses[0][1]}"
        return node

    yield start
    for runner in runners:
        await runner.cleanup()


@pytest.fixture
async def transport() -> AsyncIterator[StreamTransport]:
    clock = BootClock()
    made = StreamTransport(HttpTransport(clock=clock), clock)
    yield made
    await made.aclose()


async def test_requests_of_one_loop_iteration_share_one_frame(serve, transport):
    node = await serve(Node())
    await transport.send_once(node.url, renewal(), seconds=50)
    asked = [
        transport.send_once(node.url, renewal(f"{SESSION}-{n}"), seconds=50) for n in range(20)
    ]
    answers = await asyncio.gather(*asked)
    assert {each.code for each in answers} == {None}
    assert [len(frame) for frame in node.frames] == [1, 20]
    assert len(node.sockets) == 1
    assert node.plain == []


async def test_requests_are_batched_while_two_frames_are_in_flight(serve, transport):
    node = await serve(Node())
    await transport.send_once(node.url, renewal(), seconds=50)
    node.answer = lambda entry: None
    node.frames.clear()

    async def ask(number: int) -> asyncio.Task[Response]:
        return asyncio.ensure_future(transport.send_once(node.url, releasing(number), seconds=20))

    async def frames(count: int) -> None:
        while len(node.frames) < count:
            node.heard.clear()
            await asyncio.wait_for(node.heard.wait(), 50)

    tasks = []
    for number in range(2):
        tasks.append(await ask(number))
        await frames(number + 1)
    tasks += [await ask(number) for number in range(2, 7)]
    await node.push([99, 0, "an answer to nobody"])
    await node.push([numbers.RELEASE, node.frames[0][0][1]])
    await frames(3)
    assert [len(frame) for frame in node.frames] == [1, 1, 5]
    tasks.append(await ask(7))
    tasks[1].cancel()
    await frames(4)
    assert [len(frame) for frame in node.frames] == [1, 1, 5, 1]
    for task in tasks:
        task.cancel()
    await asyncio.gather(*tasks, return_exceptions=True)


async def test_request_timed_out_in_queue_raises_not_sent_and_is_dropped(serve, transport):
    """A request that times out while it is still in the client's send queue must never be sent.

    Its caller is told that nothing was sent, and may already have tried another node.
    """
    node = await serve(Node())
    await transport.send_once(node.url, renewal(), seconds=50)
    node.answer = lambda entry: None
    node.frames.clear()
    first = []
    for number in range(2):
        node.heard.clear()
        attempt = transport.send_once(node.url, releasing(number), seconds=20)
        first.append(asyncio.ensure_future(attempt))
        await asyncio.wait_for(node.heard.wait(), 50)
    late = asyncio.ensure_future(transport.send_once(node.url, releasing(7), seconds=0.2))
    while not late.done():  # the connection goes on to speak, so it is not taken for dead
        await node.push([99, 0, "alive"])
        await asyncio.wait({late}, timeout=0.02)
    assert isinstance(late.exception(), NotSent)
    node.heard.clear()
    await node.push([numbers.RELEASE, node.frames[0][0][1]])
    assert (await first[0]).code is None
    assert [len(frame) for frame in node.frames] == [1, 1]
    first[1].cancel()
    await asyncio.gather(*first, return_exceptions=True)


async def test_unencodable_request_fails_only_its_caller(serve, transport):
    node = await serve(Node())
    await transport.send_once(node.url, renewal(), seconds=50)
    bad, good = await asyncio.gather(
        transport.send_once(node.url, renewal("\ud800" * 16), seconds=50),
        transport.send_once(node.url, renewal(), seconds=50),
        return_exceptions=True,
    )
    assert isinstance(bad, ValueError)
    assert good.code is None
    assert len(node.sockets) == 1


@pytest.mark.parametrize("behind", [False, True])
async def test_oversized_request_is_refused_without_affecting_others(serve, transport, behind):
    """The client must itself refuse a request that is too large for one WebSocket message.

    Sending it would close the connection, and leave the outcomes of all other requests on that connection unknown.
    """
    node = await serve(Node())
    await transport.send_once(node.url, renewal(), seconds=50)
    body = {"session": SESSION, "token": 1, "value": "x" * 65_536}
    checkpoint = build_request("/v1/locks/checkpoint", body)
    asked = [transport.send_once(node.url, releasing(n), seconds=50) for n in range(2)]
    asked.insert(int(behind), transport.send_once(node.url, checkpoint, seconds=50))
    answers = await asyncio.gather(*asked)
    refused = answers.pop(int(behind))
    assert (http_status_of_error(refused), refused.body["code"]) == (413, "too_large")
    assert [each.code for each in answers] == [None, None]
    assert max(len(msgpack.packb(frame)) for frame in node.frames) < 1_000
    assert len(node.sockets) == 1


async def test_renewals_are_batched_without_delaying_other_requests(serve, transport):
    """Lease renewals that a node has not answered yet must not keep the client from sending acquires and releases.

    A node deliberately delays its responses to renewals by up to 50 ms.
    """
    node = await serve(Node())
    await transport.send_once(node.url, renewal(), seconds=50)
    node.answer = lambda entry: None
    node.frames.clear()
    tasks = []

    async def ask(request: Request, frames: int) -> None:
        node.heard.clear()
        tasks.append(asyncio.ensure_future(transport.send_once(node.url, request, seconds=20)))
        while len(node.frames) < frames:
            await asyncio.wait_for(node.heard.wait(), 50)
            node.heard.clear()

    await ask(renewal(f"{SESSION}-0"), 1)
    await ask(renewal(f"{SESSION}-1"), 2)
    await ask(renewal(f"{SESSION}-2"), 2)
    await ask(renewal(f"{SESSION}-3"), 2)
    await ask(acquiring(4), 3)
    await ask(releasing(5), 4)
    await ask(renewal(f"{SESSION}-6"), 4)
    await node.push([numbers.RENEW, node.frames[0][0][1], 10_000, []])
    await node.push([numbers.RENEW, node.frames[1][0][1], 10_000, []])
    await node.push([numbers.RENEW, node.frames[2][0][1], 10_000, []])
    await until(lambda: len(node.frames) == 5)
    kinds = [[entry[0] for entry in frame] for frame in node.frames]
    renew, acquire, release = numbers.RENEW, numbers.ACQUIRE, numbers.RELEASE
    assert kinds == [[renew], [renew], [renew, renew, acquire], [release], [renew]]
    for task in tasks:
        task.cancel()
    await asyncio.gather(*tasks, return_exceptions=True)


async def test_waiting_acquires_do_not_block_later_frames(serve, transport):
    """Acquires that wait for a held lock must not count towards the client's limit of unanswered WebSocket messages.

    They are answered only when the lock is released, so they could block all later requests for a long time.
    """
    node = await serve(Node(answer=lambda entry: None))
    asked = []
    for number in range(4):
        node.heard.clear()
        attempt = transport.send_once(node.url, acquiring(number), seconds=20)
        asked.append(asyncio.ensure_future(attempt))
        await asyncio.wait_for(node.heard.wait(), 50)
    for each in asked:
        each.cancel()
    await asyncio.gather(*asked, return_exceptions=True)


async def test_out_of_order_responses_reach_their_callers(serve, transport):
    node = await serve(Node(answer=lambda entry: None))
    asked = [
        asyncio.ensure_future(transport.send_once(node.url, acquiring(n), seconds=50))
        for n in range(3)
    ]
    while sum(map(len, node.frames)) < 3:
        node.heard.clear()
        await asyncio.wait_for(node.heard.wait(), 50)
    for entry in reversed([entry for frame in node.frames for entry in frame]):
        token = 100 + entry[3]
        await node.push([numbers.ACQUIRE, entry[1], token, 10_000, token, 0, [None]])
    answers = await asyncio.gather(*asked)
    assert [each.body["token"] for each in answers] == [100, 101, 102]
    assert answers[0].body == {
        "token": 100,
        "fence": 100,
        "keys": ["k0"],
        "mode": "exclusive",
        "session": SESSION,
        "remaining_ms": 10_000,
        "previous": None,
        "previous_horizon": 0,
        "checkpoint": None,
    }


@pytest.mark.parametrize("status", [404, 426, 403, 502])
async def test_client_falls_back_to_http_when_node_has_no_stream(
    serve, transport, monkeypatch, status
):
    """If a proxy refuses WebSockets, the client must use plain HTTP, and try WebSockets again later."""
    node = await serve(Node(refuses_with=status))
    for _ in range(3):
        assert (await transport.send_once(node.url, renewal(), seconds=50)).code is None
    assert node.plain == ["/v1/sessions/renew"] * 3
    node.refuses_with = 0
    transport._refused_until.clear()  # the minute is over
    assert (await transport.send_once(node.url, renewal(), seconds=50)).code is None
    assert len(node.plain) == 3
    assert len(node.frames) == 1


@pytest.mark.parametrize(
    "hello", [[], "?", [[numbers.HELLO, 0, {"version": 2}]], [[numbers.HELLO, 0, {}]]]
)
async def test_unknown_stream_version_falls_back_to_http(serve, transport, hello):
    node = await serve(Node(hello=hello))
    assert (await transport.send_once(node.url, renewal(), seconds=50)).code is None
    assert node.plain == ["/v1/sessions/renew"]


async def test_call_falls_back_to_http_when_websocket_upgrade_hangs(serve, transport, monkeypatch):
    monkeypatch.setattr(stream_transport, "CONNECT_SECONDS_MAX", 0.05)
    never = asyncio.Event()

    async def swallow(request: web.Request) -> web.Response:
        await never.wait()
        return web.Response()

    node = Node()
    node.stream = swallow
    await serve(node)
    assert (await transport.send_once(node.url, renewal(), seconds=50)).code is None
    assert node.plain == ["/v1/sessions/renew"]
    never.set()


async def test_request_that_the_stream_format_cannot_encode_is_sent_over_http(serve, transport):
    node = await serve(Node())
    implicit = bodies.AcquireBody("k", session=SESSION, request_id=1, ttl_ms=1_000)
    for request in (implicit, bodies.OpenSessionBody(1_000)):
        await transport.send_once(node.url, request, seconds=50)
    nameless = build_request("/v1/locks/acquire", {"session": SESSION, "key": "k"})
    await transport.send_once(node.url, nameless, seconds=50)
    assert len(node.plain) == 3
    assert node.frames == []


async def test_unreachable_node_raises_not_sent(transport):
    with pytest.raises(NotSent):
        await transport.send_once("http://127.0.0.1:1", renewal(), seconds=50)


async def test_broken_connection_fails_in_flight_requests_with_no_response(serve, transport):
    node = await serve(Node(answer=lambda entry: None))
    asked = [
        asyncio.ensure_future(transport.send_once(node.url, acquiring(n), seconds=50))
        for n in (1, 2)
    ]
    await asyncio.wait_for(node.heard.wait(), 50)
    transport_of_node = node.sockets[0]._req.transport
    transport_of_node.abort()
    for outcome in await asyncio.gather(*asked, return_exceptions=True):
        assert isinstance(outcome, NoResponse)
    node.answer = lambda entry: [numbers.RENEW, entry[1], 10_000, []]
    assert (await transport.send_once(node.url, renewal(), seconds=50)).code is None
    assert len(node.sockets) == 2


@pytest.mark.parametrize("which", [0, 1])
async def test_connection_is_replaced_after_its_tasks_are_cancelled(serve, transport, which):
    """If the tasks that serve a WebSocket connection are cancelled, the client must open a new one for its next request.

    `asyncio.run` cancels all tasks when it ends, and a lock release that is sent after that must not hang.
    """
    node = await serve(Node(answer=lambda entry: None))
    asked = asyncio.ensure_future(transport.send_once(node.url, acquiring(1), seconds=60))
    await asyncio.wait_for(node.heard.wait(), 50)
    transport.connections[node.url]._tasks[which].cancel()
    with pytest.raises(NoResponse, match="cancelled"):
        await asyncio.wait_for(asked, 50)
    node.answer = lambda entry: [numbers.RENEW, entry[1], 10_000, []]
    assert (await transport.send_once(node.url, renewal(), seconds=50)).code is None
    assert len(node.sockets) == 2


async def test_silent_node_times_out_and_its_connection_is_dropped(serve, transport):
    node = await serve(Node())
    assert (await transport.send_once(node.url, renewal(), seconds=50)).code is None
    node.answer = lambda entry: None
    with pytest.raises(NoResponse, match="did not respond within"):
        await transport.send_once(node.url, renewal(), seconds=0.05)
    node.answer = lambda entry: [numbers.RENEW, entry[1], 10_000, []]
    assert (await transport.send_once(node.url, renewal(), seconds=50)).code is None
    assert len(node.sockets) == 2


async def test_one_late_response_does_not_close_an_active_connection(serve, transport):
    node = await serve(
        Node(answer=lambda entry: None if entry[2].endswith("late") else [2, entry[1], 10_000, []])
    )
    assert (await transport.send_once(node.url, renewal(), seconds=50)).code is None
    late = asyncio.ensure_future(
        transport.send_once(node.url, renewal(f"{SESSION}-late"), seconds=0.3)
    )
    while not late.done():
        assert (await transport.send_once(node.url, renewal(), seconds=50)).code is None
    assert isinstance(late.exception(), NoResponse)
    assert (await transport.send_once(node.url, renewal(), seconds=50)).code is None
    assert len(node.sockets) == 1


async def test_renewal_is_sent_even_when_waiting_acquires_reach_the_in_flight_limit(
    serve, transport
):
    room = 3
    node = await serve(
        Node(
            window=stream_connection.WINDOW_RESERVE + room,
            answer=lambda entry: [2, entry[1], 10_000, []] if entry[0] == numbers.RENEW else None,
        )
    )
    await transport.send_once(node.url, renewal(), seconds=50)
    asked = [
        asyncio.ensure_future(transport.send_once(node.url, acquiring(n), seconds=20))
        for n in range(room + 1)
    ]
    node.heard.clear()
    await asyncio.wait_for(node.heard.wait(), 50)
    assert (await transport.send_once(node.url, renewal(), seconds=50)).code is None
    sent = [entry for frame in node.frames for entry in frame if entry[0] == numbers.ACQUIRE]
    assert [entry[3] for entry in sent] == [0, 1, 2], node.frames
    node.heard.clear()
    await node.push([numbers.ACQUIRE, sent[0][1], 7, 10_000, 7, 0, [None]])
    await asyncio.wait_for(node.heard.wait(), 50)
    assert node.frames[-1][0][3] == 3
    for each in asked:
        each.cancel()
    await asyncio.gather(*asked, return_exceptions=True)


async def test_close_fails_in_flight_requests(serve, transport):
    node = await serve(Node(answer=lambda entry: None))
    asked = asyncio.ensure_future(transport.send_once(node.url, acquiring(1), seconds=20))
    await asyncio.wait_for(node.heard.wait(), 50)
    await transport.aclose()
    assert isinstance((await asyncio.gather(asked, return_exceptions=True))[0], NoResponse)
    with pytest.raises(holdfast.ClientClosed):
        await transport.send_once(node.url, renewal(), seconds=50)


@pytest.mark.slow
async def test_watch_without_heartbeats_raises_no_response(serve, transport):
    """A watch (a subscription to lock events) must fail if it receives neither events nor heartbeats in time.

    If other messages still arrive on its connection, that connection must stay open. If none do, it must be closed.
    """
    node = await serve(Node(hello=GREETING, answer=begin_watch))
    feed = await transport.open_feed(node.url, "", None, seconds=50)
    assert feed.revision == 7
    reading = asyncio.ensure_future(feed.read(0.5))
    await asyncio.sleep(0)
    await node.push([numbers.LEADER, 0, "n1", node.url])
    with pytest.raises(NoResponse, match="sent no event or heartbeat in time"):
        await reading
    with pytest.raises(NoResponse, match="sent no event or heartbeat in time"):
        await feed.read(0.1)
    with pytest.raises(NoResponse, match="ended"):
        await feed.read(5)
    await transport.open_feed(node.url, "", None, seconds=50)
    assert len(node.sockets) == 2


@pytest.mark.parametrize("push", ["ended", "forced"])
async def test_lock_loss_pushed_by_node_cancels_the_with_block_immediately(serve, push):
    """When a node notifies a client that its lock is lost, the client must cancel the `async with` block at once.

    The lease lasts an hour here, so the client cannot learn of the loss from a renewal during the test.
    """
    entries: list[list[Any]] = []

    def answer(entry: list[Any]) -> list[Any] | None:
        entries.append(entry)
        kind, call = entry[:2]
        if kind == numbers.OPEN:
            return [kind, call, 3_600_000, 3_600_000]
        if kind == numbers.ACQUIRE:
            return [kind, call, 17, 3_600_000, 17, 0, [None]]
        if kind == numbers.RELEASE:
            problem = {"code": "not_held", "ended": "forced", "status": 409, "detail": "forced"}
            return [numbers.REFUSED, call, 409, problem]
        return [kind, call, []]

    async def lose(forced: bool) -> None:
        session = entries[0][2]
        await node.push([99, 0, "of a later version"])
        await node.push(
            [numbers.FORCED, 0, session, [17]] if forced else [numbers.ENDED, 0, session]
        )
        await asyncio.Event().wait()

    node = await serve(Node(answer=answer))
    async with holdfast.connect(node.url, ttl=3_600.0) as hf:
        with pytest.raises(holdfast.LockLost) as lost:
            async with hf.lock("k"):
                await lose(push == "forced")
    assert lost.value.code == ("forced" if push == "forced" else "session_ended")


async def test_lost_response_is_retried_with_same_request_id(serve):
    entries: list[list[Any]] = []

    def answer(entry: list[Any]) -> list[Any] | None:
        kind, call = entry[:2]
        if kind == numbers.OPEN:
            return [kind, call, 3_600_000, 3_600_000]
        if kind not in (numbers.ACQUIRE, numbers.RELEASE):
            return [kind, call, []]
        entries.append([kind, *entry[2:4]])
        if len(entries) % 2:
            node.sockets[-1]._req.transport.abort()
            return None
        return (
            [kind, call, 17, 3_600_000, 17, 0, [None]] if kind == numbers.ACQUIRE else [kind, call]
        )

    node = await serve(Node(answer=answer))
    async with holdfast.connect(node.url, ttl=3_600.0) as hf, hf.lock("k") as grant:
        assert grant.fence == 17
    assert [each[0] for each in entries] == [numbers.ACQUIRE] * 2 + [numbers.RELEASE] * 2
    assert entries[0] == entries[1]
    assert entries[2] == entries[3]


@pytest.mark.slow
@pytest.mark.parametrize("options", [{}, {"on_unclean": "refuse"}], ids=["quick", "long"])
@pytest.mark.parametrize("ends", ["silence", "the session", "the connection"])
async def test_unanswered_waiting_acquire_is_retried_with_same_id_while_session_lives(
    serve, monkeypatch, options, ends
):
    """An acquire that waits for a held lock must be resent if the node stays silent or the connection breaks.

    The retry must keep its request id, unless the client's session (its lease with the cluster) has ended. Silence alone
    must not close the connection. Acquires with and without extra options take different code paths, so both are tested.
    """
    monkeypatch.setattr(requester, "RESEND_INTERVAL_SECONDS", 0.05 if ends == "silence" else 60.0)
    entries: list[list[Any]] = []

    def answer(entry: list[Any]) -> list[Any] | None:
        kind, call = entry[:2]
        if kind == numbers.OPEN:
            return [kind, call, 3_600_000, 3_600_000]
        if kind != numbers.ACQUIRE:
            return [kind, call, []]
        entries.append(entry)
        if len(entries) > 1:
            return [kind, call, 17, 3_600_000, 17, 0, [None]]
        if ends == "the session":
            return [numbers.ENDED, 0, entry[2]]
        if ends == "the connection":
            node.sockets[-1]._req.transport.abort()
        return None

    node = await serve(Node(answer=answer))
    async with (
        holdfast.connect(node.url, ttl=3_600.0) as hf,
        hf.lock("k", wait=60, **options) as grant,
    ):
        assert grant.fence == 17
    first, *retries = (entry[2:4] for entry in entries)
    assert {retry == first for retry in retries} == {ends != "the session"}
    assert len(retries) == 1 or ends == "silence"  # a slow answer to the retry is silence too
    assert len(node.sockets) == (2 if ends == "the connection" else 1)


async def test_stream_false_sends_each_call_over_http(serve):
    node = await serve(Node())
    hf = holdfast.connect(node.url, stream=False)
    answer = await hf._requester.transport.send_once(node.url, renewal(), seconds=50)
    assert isinstance(answer, Response)
    assert node.plain == ["/v1/sessions/renew"]
    assert node.frames == []
    await hf.aclose()


async def test_bearer_token_is_sent_in_handshake(serve):
    node = Node()
    shown: list[str | None] = []
    speak = node.stream

    async def look(request: web.Request) -> web.StreamResponse:
        shown.append(request.headers.get("Authorization"))
        return await speak(request)

    node.stream = look
    await serve(node)
    hf = holdfast.connect(node.url, token="secret")  # noqa: S106 - a word
    await hf._requester.transport.send_once(node.url, renewal(), seconds=50)
    await hf.aclose()
    assert shown == ["Bearer secret"]


@pytest.fixture
def endpoints(transport, monkeypatch) -> Callable[..., Endpoints]:
    """Return a function that creates a busy client's `Endpoints`, in which the transport follows the leader without delay."""
    monkeypatch.setattr(leader_endpoint, "SWITCH_INTERVAL_SECONDS", 0.01)

    def steered(*urls: str) -> Endpoints:
        made = make_busy(Endpoints(urls, lambda: 0.0))
        transport.track_leader(made)
        return made

    return steered


@pytest.mark.parametrize(("code", "leaves"), [(numbers.CLOSE_GOING_AWAY, True), (1000, False)])
async def test_client_leaves_a_node_that_closes_the_stream_only_if_that_node_is_stopping(
    serve, transport, endpoints, code, leaves
):
    node, other = await serve(Node()), await serve(Node())
    chosen = endpoints(node.url, other.url)
    await transport.send_once(node.url, renewal(), seconds=50)
    await node.sockets[0].close(code=code)
    await until(lambda: not transport.connections)
    assert chosen.current == (other.url if leaves else node.url)


async def test_client_switches_to_leader_and_drains_old_stream(serve, transport, endpoints):
    node, leader = await serve(Node(answer=lambda entry: None)), await serve(Node())
    chosen = endpoints(node.url, leader.url)
    waiting = asyncio.ensure_future(transport.send_once(node.url, acquiring(1), seconds=20))
    await asyncio.wait_for(node.heard.wait(), 50)
    await node.push([numbers.LEADER, 0, "n2", leader.url])
    await until(lambda: chosen.current == leader.url)
    assert (await transport.send_once(leader.url, renewal(), seconds=50)).code is None
    assert not waiting.done()
    await node.push([numbers.ACQUIRE, node.frames[0][0][1], 7, 10_000, 7, 0, [None]])
    assert (await waiting).body["token"] == 7
    await until(lambda: node.sockets[0].closed)
    assert node.sockets[0].close_code == 1000
    assert not leader.sockets[0].closed


@pytest.mark.slow
async def test_client_renews_session_immediately_after_switching_to_leader(serve, monkeypatch):
    """After a client moves its connection to the cluster's leader, it must renew its lease there at once.

    A node reports a lost lock only on connections that have used the holder's lease. Here the next regular renewal is
    20 minutes away, so the client would otherwise learn of a loss far too late.
    """
    monkeypatch.setattr(leader_endpoint, "SWITCH_JITTER_SECONDS", 0.0)
    renewed = asyncio.Event()

    def answer(entry: list[Any]) -> list[Any] | None:
        kind, call = entry[:2]
        if kind == numbers.ACQUIRE:
            return [kind, call, 17, 3_600_000, 17, 0, [None]]
        if kind == numbers.RENEW:
            renewed.set()
        return [kind, call, 3_600_000, 3_600_000 if kind == numbers.OPEN else []]

    async def lose() -> None:
        await node.push([numbers.LEADER, 0, "n2", leader.url])
        await asyncio.wait_for(renewed.wait(), 10)
        [[kind, _, session]] = leader.frames[0]
        assert kind == numbers.RENEW
        await leader.push([numbers.FORCED, 0, session, [17]])
        await asyncio.Event().wait()

    node, leader = await serve(Node(answer=answer)), await serve(Node(answer=answer))
    async with holdfast.connect([node.url, leader.url], ttl=3_600.0) as hf:
        make_busy(hf._requester.endpoints).switch_to(node.url)
        with pytest.raises(holdfast.LockLost):
            async with hf.lock("k"):
                await lose()


async def test_watch_keeps_its_connection_when_client_switches_to_leader(
    serve, transport, endpoints
):
    node, leader = await serve(Node(hello=GREETING, answer=begin_watch)), await serve(Node())
    chosen = endpoints(node.url, leader.url)
    feed = await transport.open_feed(node.url, "", None, seconds=50)
    await node.push([numbers.LEADER, 0, "n2", leader.url])
    await until(lambda: chosen.current == leader.url)
    await transport.open_feed(node.url, "", None, seconds=50)
    await node.push([numbers.EVENTS, node.frames[0][0][1], [], 9])
    assert (await feed.read(5), feed.revision) == ([], 9)
    assert len(node.sockets) == 1


async def test_leader_hint_in_first_frame_switches_client_to_leader(serve, transport, endpoints):
    leader = await serve(Node())
    told = {
        "version": 1,
        "node": "n1",
        "window": 1_000,
        "frame_operations_max": 512,
        "frame_bytes_max": 65_536,
        "heartbeat_ms": 1_500,
    }
    hello = [[numbers.HELLO, 0, told], [numbers.LEADER, 0, "n2", leader.url]]
    node = await serve(Node(hello=hello))
    chosen = endpoints(node.url, leader.url)
    assert (await transport.send_once(node.url, renewal(), seconds=50)).code is None
    await until(lambda: chosen.current == leader.url)
    await until(lambda: node.sockets[0].closed)


async def test_leader_hint_outside_known_endpoints_is_ignored(serve, transport, endpoints):
    """If a node names a leader whose address the client was not configured with, the client must not connect to it.

    Connecting would send the client's credential to an unknown address.
    """
    node, stranger = await serve(Node()), await serve(Node())
    chosen = endpoints(node.url)
    await transport.send_once(node.url, renewal(), seconds=50)
    await node.push([numbers.LEADER, 0, "n2", stranger.url])
    await transport.send_once(node.url, renewal(), seconds=50)
    assert transport._leader_tracker._switch_task is None
    assert chosen.current == node.url
    assert stranger.sockets == []


async def test_client_learns_new_member_addresses_and_fails_over_to_them(
    serve, transport, endpoints
):
    node, new = await serve(Node()), await serve(Node())
    chosen = endpoints(node.url, "http://127.0.0.1:1")
    await transport.send_once(node.url, renewal(), seconds=50)
    await node.push([numbers.MEMBERS, 0, [node.url, new.url]])
    await until(lambda: new.url in chosen.all)
    await node.push([numbers.LEADER, 0, "n4", new.url])
    await until(lambda: chosen.current == new.url)


@pytest.mark.parametrize(
    ("told_by", "addresses", "known"),
    [
        ("https://a", ["https://a", "https://d"], ("https://a", "https://b", "https://d")),
        ("https://a", ["https://a", "http://d"], ("https://a", "https://b")),
        ("https://a", ["https://10.0.0.1", "https://10.0.0.2"], ("https://a", "https://b")),
        ("https://x", ["https://x", "https://d"], ("https://a", "https://b")),
    ],
)
def test_client_ignores_insecure_or_unusable_member_addresses(told_by, addresses, known):
    chosen = Endpoints(("https://a", "https://b"), lambda: 0.0)
    chosen.update_members(told_by, addresses)
    assert chosen.all == known


def test_failover_from_removed_node_goes_to_a_remaining_member():
    chosen = Endpoints(("http://a",), lambda: 0.0)
    chosen.update_members("http://a", ["http://a", "http://d"])
    chosen.switch_to("http://d")
    chosen.update_members("http://a", ["http://a"])
    chosen.fail_over_from("http://d")
    assert chosen.current == "http://a"


@pytest.mark.parametrize("refuses_with", [404, 503, None])
async def test_client_keeps_its_node_while_leader_refuses_streams(
    serve, transport, endpoints, refuses_with
):
    node = await serve(Node())
    url = "http://127.0.0.1:1"
    if refuses_with is not None:
        url = (await serve(Node(refuses_with=refuses_with))).url
    chosen = endpoints(node.url, url)
    await transport.send_once(node.url, renewal(), seconds=50)
    asked, can_stream = [], transport._leader_tracker._try_leader
    transport._leader_tracker._try_leader = lambda endpoint: (
        asked.append(endpoint) or can_stream(endpoint)
    )
    await node.push([numbers.LEADER, 0, "n2", url])
    await until(lambda: len(asked) > 1)
    assert chosen.current == node.url
    assert (await transport.send_once(node.url, renewal(), seconds=50)).code is None
    assert len(node.sockets) == 1


async def test_endpoint_switches_are_rate_limited_when_leader_hints_conflict(clock):
    """If two nodes keep naming each other as leader, the client must limit how often it switches between them.

    It may switch twice without delay, and after that only once every ten seconds.
    """
    chosen = make_busy(Endpoints(("a", "b"), lambda: 0.0))
    left: list[str] = []

    async def opened(endpoint: str) -> bool:
        return True

    made = leader_endpoint.LeaderTracker(clock, opened, left.append)
    made.track_leader(chosen)
    for _ in range(300):
        made.set_leader(chosen.next_after(chosen.current))  # "not me, the other one"
        clock.advance(0.1)
        for _ in range(5):
            await asyncio.sleep(0)
    assert left == ["a", "b", "a", "b"]
    await made.aclose()


@dataclass
class Opening:
    """A fake for opening a stream, whose attempts succeed or fail according to the values that the test puts into `ends`."""

    asked: list[str] = field(default_factory=list)
    ends: asyncio.Queue[bool] = field(default_factory=asyncio.Queue)
    left: list[str] = field(default_factory=list)

    async def at(self, endpoint: str) -> bool:
        self.asked.append(endpoint)
        return await self.ends.get()


@pytest.fixture
async def opening(clock) -> AsyncIterator[tuple[Opening, leader_endpoint.LeaderTracker, Endpoints]]:
    chosen, one = make_busy(Endpoints(("a", "b", "c"), lambda: 0.0)), Opening()
    made = leader_endpoint.LeaderTracker(clock, one.at, one.left.append)
    made.track_leader(chosen)
    yield one, made, chosen
    await made.aclose()


async def test_leader_hint_received_during_switch_is_followed_afterwards(opening, clock):
    one, made, chosen = opening
    made.set_leader("b")
    await until(lambda: one.asked == ["b"])
    made.set_leader("c")
    one.ends.put_nowait(False)
    one.ends.put_nowait(True)
    await until(lambda: made._not_before > clock.now())
    clock.advance(leader_endpoint.SWITCH_INTERVAL_SECONDS)
    await until(lambda: chosen.current == "c")
    assert (one.asked, one.left) == (["b", "c"], ["a"])


async def test_switch_is_retried_after_leader_refused_stream(opening, clock):
    """If the client fails to connect to a newly announced leader, it must try again every ten seconds.

    Nodes announce a new leader only once, so nothing else would prompt another attempt.
    """
    one, made, chosen = opening
    made.set_leader("b")
    for attempt in range(1, 4):
        await until(lambda count=attempt: len(one.asked) == count and one.ends.empty())
        assert chosen.current == "a"
        one.ends.put_nowait(attempt == 3)
        await until(lambda: one.ends.empty() and (clock._sleepers or chosen.current == "b"))
        clock.advance(leader_endpoint.SWITCH_INTERVAL_SECONDS)
    assert (one.asked, one.left) == (["b"] * 3, ["a"])


async def test_client_switches_back_to_leader_after_overload_made_it_fail_over(opening, clock):
    """A client that left the leader because the leader was overloaded must later return to it on its own.

    The leader has not changed, so no node will announce it again on a connection that is already open.
    """
    one, made, chosen = opening
    for _ in range(3):
        one.ends.put_nowait(True)
    made.set_leader("a")  # where the client is already
    chosen.mark_overloaded("a")
    await until(lambda: one.left == ["b"])
    assert chosen.current == "a"
    chosen.mark_overloaded("a")
    await until(lambda: clock._sleepers)
    clock.advance(leader_endpoint.SWITCH_INTERVAL_SECONDS - 1)
    chosen.mark_overloaded("b")
    assert chosen.current == "c"
    clock.advance(1)
    await until(lambda: one.left == ["b", "c"])
    assert chosen.current == "a"
    chosen.fail_over_from("a")  # it does not answer: nothing is tried there unasked
    assert made._switch_task is None or made._switch_task.done()


@pytest.mark.parametrize(("code", "comes_back"), [("overloaded", True), ("no_leader", False)])
async def test_client_plans_to_return_to_an_overloaded_node_but_not_to_a_leaderless_one(
    clock, code, comes_back
):
    refusal = response_from_http(503, {"code": code}, 0.0, "a")

    class Refusing:
        async def send_once(self, endpoint: str, request: Request, *, seconds: float) -> Response:
            return refusal if endpoint == "a" else response_from_http(200, {}, 0.0, endpoint)

        async def aclose(self) -> None: ...

    chosen = Endpoints(("a", "b"), lambda: 0.0)
    told: list[bool] = []
    chosen.on_overloaded = lambda: told.append(True)
    policy = retry.RetryPolicy(backoff_first=0.0)
    requester = Requester(Refusing(), chosen, clock, lambda: 0.0, policy)
    conclusion = await requester.send_and_retry(renewal(), give_up_at=clock.now() + 5)
    assert (conclusion.response.endpoint, chosen.current) == ("b", "b")
    assert told == [True] * comes_back


async def test_slow_fast_path_call_wakes_caller_at_hedge_delay_and_still_gets_its_response(
    serve, transport, monkeypatch
):
    monkeypatch.setattr(stream_connection, "HEDGE_DELAY_SECONDS", 0.001)
    node = await serve(Node())
    await transport.send_once(node.url, renewal(), seconds=50)
    node.answer = lambda entry: None
    call = transport.connections[node.url].try_queue_request(RenewSessionEntry(0, SESSION), 50)
    assert call.decode_outcome(await call.future) is call
    await node.push([numbers.RENEW, call.number, 7, []])
    assert (await call.wait_for_outcome(renewal())).body["remaining_ms"] == 7


async def test_malformed_notification_closes_the_connection(serve, transport):
    """If a node sends a notification that the client cannot parse, the client must close the connection.

    The notification may have reported a lost lock, so skipping it would be unsafe.
    """
    node = await serve(Node(answer=lambda entry: None))
    asked = asyncio.ensure_future(transport.send_once(node.url, acquiring(1), seconds=50))
    await asyncio.wait_for(node.heard.wait(), 50)
    await node.push([numbers.FORCED, 0, SESSION])
    with pytest.raises(NoResponse, match="malformed entry"):
        await asked


async def test_liveness_check_succeeds_only_if_the_node_responds_on_the_stream(serve, transport):
    node = await serve(Node())
    await transport.send_once(node.url, renewal(), seconds=50)
    assert await transport.probe(node.url, seconds=50)
    node.answer = lambda entry: None
    assert not await transport.probe(node.url, seconds=0.01)
    assert node.plain == []


@pytest.mark.parametrize("recovers", [True, False])
async def test_stalled_connection_is_replaced_unless_it_responds_before_the_next_request(
    serve, transport, recovers
):
    node = await serve(Node())
    await transport.send_once(node.url, renewal(), seconds=50)
    answer, node.answer = node.answer, lambda entry: None
    slow = asyncio.create_task(transport.send_once(node.url, renewal(), seconds=50))
    waiting = asyncio.create_task(transport.send_once(node.url, acquiring(1), seconds=50))
    await until(lambda: len(node.frames) == 2)
    transport.distrust_connection(node.url, BootClock().now())
    with pytest.raises(NoResponse, match="stopped responding"):
        await waiting
    node.answer = answer
    if not recovers:
        await transport.send_once(node.url, renewal(), seconds=50)
    await node.sockets[0].send_bytes(msgpack.packb([answer(node.frames[1][0])]))
    assert (await slow).code is None
    await transport.send_once(node.url, renewal(), seconds=50)
    assert len(node.sockets) == (1 if recovers else 2)
    await until(lambda: node.sockets[0].closed is not recovers)


async def test_only_one_of_many_concurrent_requests_bypasses_a_slow_handshake(
    transport, monkeypatch
):
    handshake, bypasses = asyncio.Event(), []

    async def connect(endpoint):
        await handshake.wait()

    async def check(endpoint, seconds):
        bypasses.append(endpoint)
        raise NotSent(endpoint)

    monkeypatch.setattr(stream_transport, "HEDGE_DELAY_SECONDS", 50.0)
    monkeypatch.setattr(transport, "_connect", connect)
    monkeypatch.setattr(transport._plain, "require_reachable", check)
    crowd = [asyncio.create_task(transport.send_once("a", renewal(), seconds=50))]
    await until(lambda: transport._opening)
    transport._opening_since["a"] -= 50.0
    crowd += [
        asyncio.create_task(transport.send_once("a", renewal(), seconds=50)) for _ in range(9)
    ]
    await until(lambda: bypasses)
    for each in crowd:
        each.cancel()
    await asyncio.gather(*crowd, return_exceptions=True)
    assert bypasses == ["a"]
