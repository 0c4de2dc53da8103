"""Tests of the stream protocol as a third-party client would use it, following docs/reference/stream.md."""

from __future__ import annotations

import asyncio
from contextlib import asynccontextmanager
from typing import TYPE_CHECKING, Any
from unittest.mock import ANY

import aiohttp
import msgpack
import msgspec
import pytest

from holdfast.protocol import stream_wire as numbers
from holdfast.stores.connection.stream import stream_frames
from holdfast.table.formats.levels import HIGHEST_LEVEL
from holdfast.table.outcomes import Withdrawn
from holdfast_coordinator.config import TenantRateLimit
from holdfast_coordinator.http import Metrics
from holdfast_coordinator.http.server.chunked_response import StreamTimeouts
from holdfast_coordinator.http.stream import connection, endpoint
from holdfast_coordinator.http.stream.watch import EVENTS_PER_ENTRY_MAX
from holdfast_coordinator.node.types import Unknown
from holdfast_jepsen.raw_calls import build_request
from kit.waiting import until

if TYPE_CHECKING:
    from collections.abc import AsyncIterator

pytestmark = pytest.mark.slow

SESSION = "a-session-of-the-stream"
OTHER = "another-session-of-it"


class Peer:
    """A raw WebSocket client of the stream. `hear` returns the next entry, regardless of frame boundaries."""

    def __init__(self, socket: aiohttp.ClientWebSocketResponse) -> None:
        self.socket = socket
        self.frames: list[list[Any]] = []
        self._heard: list[list[Any]] = []

    async def say(self, *entries: list[Any]) -> None:
        await self.socket.send_bytes(msgpack.packb(entries))

    async def hear(self) -> list[Any]:
        while not self._heard:
            frame = msgpack.unpackb(await self.socket.receive_bytes(timeout=50.0))
            self.frames.append(frame)
            self._heard += frame
        return self._heard.pop(0)

    async def ask(self, *entry: Any) -> list[Any]:
        await self.say(list(entry))
        return await self.hear()

    async def ended(self) -> int | None:
        """Wait for the node to close the WebSocket, and return the close code."""
        message = await self.socket.receive(timeout=50.0)
        assert message.type in (aiohttp.WSMsgType.CLOSE, aiohttp.WSMsgType.CLOSED), message
        # aiohttp changes `close_code` to 1006 if the node is gone before it can answer the close frame.
        return message.data if message.type is aiohttp.WSMsgType.CLOSE else self.socket.close_code


@asynccontextmanager
async def connected(caller: Any, **options: Any) -> AsyncIterator[Peer]:
    async with caller.http.ws_connect(caller.url + numbers.STREAM_PATH, **options) as socket:
        peer = Peer(socket)
        kind, call, told = await peer.hear()
        assert (kind, call, told["version"]) == (numbers.HELLO, 0, 1)
        peer.frames.clear()
        yield peer


@pytest.fixture
async def peer(caller: Any) -> AsyncIterator[Peer]:
    async with connected(caller) as one:
        yield one


def acquire(call: int, session: str, request_id: int, key: str, wait_ms: int = 0) -> list[Any]:
    return [numbers.ACQUIRE, call, session, request_id, key, wait_ms]


async def test_node_sends_hello_with_its_limits_first(caller):
    async with caller.http.ws_connect(caller.url + numbers.STREAM_PATH) as socket:
        (hello,) = msgpack.unpackb(await socket.receive_bytes())
    assert hello == [
        numbers.HELLO,
        0,
        {
            "version": 1,
            "node": "n1",
            "window": numbers.WINDOW,
            "frame_operations_max": numbers.FRAME_OPERATIONS_MAX,
            "frame_bytes_max": numbers.FRAME_BYTES_MAX,
            "heartbeat_ms": 1_500,
        },
    ]


async def test_requests_of_one_frame_are_answered_in_one_frame(peer):
    await peer.say(
        [numbers.OPEN, 7, SESSION, 10_000],
        acquire(8, SESSION, 1, "k"),
        [numbers.ACQUIRE, 9, SESSION, 2, ["a", "b"]],
        acquire(10, SESSION, 3, "k"),
        [numbers.RENEW, 11, SESSION],
        [numbers.RELEASE, 12, SESSION, 1],
        [numbers.CHECKPOINT, 13, SESSION, 2, "half way"],
        [numbers.COMPLETE, 14, SESSION, 2, "done", 60_000],
        [numbers.CANCEL, 15, SESSION, 4],
        [numbers.CLOSE, 16, SESSION],
    )
    told = {call: (kind, *rest) for kind, call, *rest in [await peer.hear() for _ in range(10)]}
    assert len(peer.frames) == 1
    assert told[7] == (numbers.OPEN, 10_000, 10_000, ANY, HIGHEST_LEVEL)
    assert told[8] == (numbers.ACQUIRE, 1, 10_000, 1, 0, [None])
    assert told[9] == (numbers.ACQUIRE, 2, 10_000, 2, 0, [None, None])
    assert told[10][:2] == (numbers.REFUSED, 409)
    assert told[10][2]["code"] == "held"
    assert told[11] == (numbers.RENEW, 10_000, [], ANY, HIGHEST_LEVEL)
    assert told[12] == (numbers.RELEASE,)
    assert told[13] == (numbers.CHECKPOINT,)
    assert told[14] == (numbers.COMPLETE, 60_000)
    assert told[15] == (numbers.CANCEL, None)
    assert told[16] == (numbers.CLOSE, [])


async def test_acquire_response_includes_the_previous_holders_token_and_saved_progress_note(
    peer, node
):
    await peer.ask(numbers.OPEN, 1, SESSION, 10_000)
    await peer.ask(*acquire(2, SESSION, 1, "k"))
    await peer.ask(numbers.CHECKPOINT, 3, SESSION, 1, "half way")
    node.advance(10_500)
    assert await peer.hear() == [numbers.ENDED, 0, SESSION]
    await peer.ask(numbers.OPEN, 4, OTHER, 10_000)
    granted = await peer.ask(*acquire(5, OTHER, 1, "k"))
    assert granted == [
        numbers.ACQUIRE, 5, 2, 10_000, 2, 0, [[1, "expired"]], [[1, "half way"]],
    ]  # fmt: skip


BAD = [
    ("/v1/sessions", {"session": SESSION, "ttl_ms": 1}),
    ("/v1/sessions", {"session": "short", "ttl_ms": 10_000}),
    ("/v1/sessions", {"session": OTHER, "ttl_ms": "10"}),
    ("/v1/sessions/renew", {"session": OTHER}),
    ("/v1/sessions/renew", {"session": 7}),
    ("/v1/sessions/close", {"session": "-"}),
    ("/v1/locks/acquire", {"session": SESSION, "request_id": 1, "key": ""}),
    ("/v1/locks/acquire", {"session": SESSION, "request_id": 1, "key": "a\nb"}),
    ("/v1/locks/acquire", {"session": SESSION, "request_id": 1, "keys": []}),
    ("/v1/locks/acquire", {"session": SESSION, "request_id": 1, "keys": ["a", "a"]}),
    ("/v1/locks/acquire", {"session": SESSION, "request_id": -1, "key": "a"}),
    ("/v1/locks/acquire", {"session": SESSION, "request_id": 1, "key": "a", "wait_ms": 30_001}),
    ("/v1/locks/acquire", {"session": SESSION, "request_id": 1, "key": "a", "mode": "shared", "limit": 0}),
    ("/v1/locks/acquire", {"session": SESSION, "request_id": 1, "key": "a", "limit": 2}),
    ("/v1/locks/acquire", {"session": SESSION, "request_id": 1, "key": "a", "on_unclean": "delay"}),
    ("/v1/locks/acquire", {"session": SESSION, "request_id": 1, "key": "a", "context": "x" * 129}),
    ("/v1/locks/acquire", {"session": SESSION, "request_id": 1, "key": "held"}),
    ("/v1/locks/acquire", {"session": OTHER, "request_id": 1, "key": "a"}),
    ("/v1/locks/release", {"session": SESSION, "token": 0}),
    ("/v1/locks/release", {"session": SESSION, "token": 999}),
    ("/v1/locks/complete", {"session": SESSION, "token": 1, "result": "x", "retain_ms": 1}),
    ("/v1/locks/checkpoint", {"session": SESSION, "token": 1, "value": "x" * 4_097}),
    ("/v1/locks/mark", {"session": SESSION, "token": 1, "mark": "body", "note": "x"}),
    ("/v1/locks/mark", {"session": SESSION, "token": 1, "mark": "pending", "check_after_ms": 0, "note": "x"}),
    ("/v1/locks/mark", {"session": SESSION, "token": 9, "mark": "pending", "check_after_ms": 0, "note": "x"}),
    ("/v1/locks/cancel", {"session": SESSION, "request_id": ""}),
]  # fmt: skip


@pytest.mark.parametrize(("path", "body"), BAD)
async def test_websocket_error_has_the_same_status_and_body_as_the_http_error(
    caller, peer, path, body
):
    assert (await caller.open(SESSION)).status == 201
    held = {"session": SESSION, "request_id": 100}
    assert (await caller.acquire("held", **held)).status == 200
    plain = await caller.post(path, body)
    entry = stream_frames.encode_request(build_request(path, body))
    assert entry is not None
    entry.call = 5
    await peer.say([numbers.RENEW, 4, SESSION], msgspec.to_builtins(entry))
    answers = {answer[1]: answer for answer in (await peer.hear(), await peer.hear())}
    assert answers[4][0] == numbers.RENEW
    kind, _, status, problem = answers[5]
    assert (kind, status, problem) == (numbers.REFUSED, plain.status, plain.body)


@pytest.mark.parametrize(
    "entry",
    [
        [numbers.ACQUIRE, 5, SESSION, 1],
        [numbers.ACQUIRE, 5, SESSION, 1, 17],
        [numbers.RELEASE, 5, SESSION, 1, "more"],
        [99, 5],
        ["acquire", 5],
    ],
)
async def test_malformed_request_is_refused_while_others_in_the_same_frame_succeed(peer, entry):
    await peer.say([numbers.OPEN, 4, SESSION, 10_000], entry)
    answers = {answer[1]: answer for answer in (await peer.hear(), await peer.hear())}
    assert answers[4][0] == numbers.OPEN
    assert answers[5][:1] + answers[5][2:3] == [numbers.REFUSED, 400]
    assert answers[5][3]["code"] == "bad_request"


@pytest.mark.parametrize(
    "data",
    [b"", b"\xc1", msgpack.packb("no array"), msgpack.packb([[4]]), msgpack.packb([7]),
     msgpack.packb([[numbers.RENEW, 0, SESSION, "more"]]), msgpack.packb([[99, True]])],
)  # fmt: skip
async def test_frame_without_readable_request_ids_closes_the_websocket_with_1002(peer, data):
    await peer.socket.send_bytes(data)
    assert await peer.ended() == numbers.CLOSE_PROTOCOL


async def test_a_text_message_ends_the_connection(peer):
    await peer.socket.send_str("[]")
    assert await peer.ended() == numbers.CLOSE_PROTOCOL


async def test_a_frame_of_too_many_operations_ends_the_connection(peer, node):
    many = numbers.FRAME_OPERATIONS_MAX + 1
    await peer.say(*([numbers.RENEW, number, SESSION] for number in range(1, many + 1)))
    assert await peer.ended() == numbers.CLOSE_TOO_BIG
    assert node.submitted == []


async def test_a_frame_of_too_many_bytes_ends_the_connection(peer):
    await peer.socket.send_bytes(bytes(numbers.FRAME_BYTES_MAX + 1))
    assert await peer.ended() == numbers.CLOSE_TOO_BIG


async def test_frame_of_exactly_maximum_size_is_accepted(peer):
    room = numbers.FRAME_BYTES_MAX - len(msgpack.packb([[numbers.RENEW, 1, "x" * 65_536]])) + 65_536
    frame = msgpack.packb([[numbers.RENEW, 1, "x" * room]])
    assert len(frame) == numbers.FRAME_BYTES_MAX
    await peer.socket.send_bytes(frame)
    assert (await peer.hear())[:3] == [numbers.REFUSED, 1, 400]


async def test_request_beyond_the_in_flight_limit_is_refused_as_overloaded(peer, monkeypatch):
    monkeypatch.setattr(numbers, "WINDOW", 1)
    await peer.ask(numbers.OPEN, 1, SESSION, 10_000)
    await peer.ask(*acquire(2, SESSION, 1, "k"))
    await peer.say(acquire(3, SESSION, 2, "k", 10_000))
    kind, call, status, problem = await peer.ask(numbers.RENEW, 4, SESSION)
    assert (kind, call, status, problem["code"]) == (numbers.REFUSED, 4, 503, "overloaded")


async def test_requests_beyond_the_in_flight_limit_are_refused_even_if_sent_in_one_frame(
    peer, monkeypatch
):
    monkeypatch.setattr(numbers, "WINDOW", 3)
    await peer.ask(numbers.OPEN, 1, SESSION, 10_000)
    await peer.ask(*acquire(2, SESSION, 1, "k"))
    await peer.say(*(acquire(call, SESSION, call, "k", 10_000) for call in range(3, 8)))
    refused = [await peer.hear() for _ in range(2)]
    assert [(entry[1], entry[3]["code"]) for entry in refused] == [
        (6, "overloaded"),
        (7, "overloaded"),
    ]


async def test_waiting_acquire_does_not_block_other_requests(caller, peer):
    await peer.ask(numbers.OPEN, 1, SESSION, 10_000)
    await peer.ask(*acquire(2, SESSION, 1, "k"))
    async with connected(caller) as other:
        await other.ask(numbers.OPEN, 1, OTHER, 10_000)
        await other.say(acquire(2, OTHER, 1, "k", 10_000))
        assert (await other.ask(numbers.RENEW, 3, OTHER))[:2] == [numbers.RENEW, 3]
        await peer.ask(numbers.RELEASE, 3, SESSION, 1)
        granted = await other.hear()
        assert granted[:3] == [numbers.ACQUIRE, 2, 2]
        assert granted[6] == [[1, "released"]]


async def test_session_expiry_is_pushed_to_every_connection_that_used_the_session(
    caller, peer, node
):
    async with connected(caller) as second, connected(caller) as stranger:
        await peer.ask(numbers.OPEN, 1, SESSION, 10_000)
        await second.ask(numbers.RENEW, 1, SESSION)
        await stranger.ask(numbers.OPEN, 1, OTHER, 60_000)
        node.advance(10_500)
        assert await peer.hear() == [numbers.ENDED, 0, SESSION]
        assert await second.hear() == [numbers.ENDED, 0, SESSION]
        assert (await stranger.ask(numbers.RENEW, 2, OTHER))[:2] == [numbers.RENEW, 2]


async def test_closed_session_no_longer_counts_toward_sessions_tracked_per_connection(
    peer, node, monkeypatch
):
    monkeypatch.setattr(connection, "TRACKED_SESSIONS_MAX", 1)
    await peer.ask(numbers.OPEN, 1, SESSION, 60_000)
    await peer.ask(numbers.CLOSE, 2, SESSION)
    await peer.ask(numbers.OPEN, 3, OTHER, 10_000)
    node.advance(10_500)
    assert await peer.hear() == [numbers.ENDED, 0, OTHER]


async def test_force_release_is_pushed_to_holder(caller, peer):
    await peer.ask(numbers.OPEN, 1, SESSION, 10_000)
    await peer.ask(*acquire(2, SESSION, 1, "k"))
    force = {"key": "k", "reason": "stuck", "operator": "olga"}
    assert (await caller.post("/v1/locks/force-release", force)).status == 200
    assert await peer.hear() == [numbers.FORCED, 0, SESSION, [1]]
    assert await peer.ask(numbers.RENEW, 3, SESSION) == [
        numbers.RENEW,
        3,
        10_000,
        [1],
        ANY,
        HIGHEST_LEVEL,
    ]


async def happen(peer: Peer, key: str, request_id: int) -> int:
    """Acquire and release `key`, which creates two events, and return the token."""
    token: int = (await peer.ask(*acquire(1_000 + request_id, SESSION, request_id, key)))[2]
    await peer.ask(numbers.RELEASE, 2_000 + request_id, SESSION, token)
    return token


async def test_watch_delivers_events_under_its_prefix_in_order(caller, peer):
    await peer.ask(numbers.OPEN, 1, SESSION, 60_000)
    async with connected(caller) as watcher:
        assert await watcher.ask(numbers.WATCH, 7, "a/") == [numbers.WATCH, 7, 0, 1]
        await happen(peer, "b/1", 1)
        token = await happen(peer, "a/1", 2)
        heard: list[Any] = []
        while len(heard) < 2:
            kind, call, events, _ = await watcher.hear()
            assert (kind, call) == (numbers.EVENTS, 7)
            heard += events
        assert [(each["revision"], each["kind"], each["token"]) for each in heard] == [
            (3, "granted", token),
            (4, "ended", token),
        ]
        assert await watcher.ask(numbers.UNWATCH, 7) == [numbers.UNWATCH, 7]
        assert (await watcher.ask(*acquire(8, SESSION, 9, "a/2")))[:2] == [numbers.ACQUIRE, 8]
        resumed = await watcher.ask(numbers.WATCH, 9, "a/", 3)
        assert resumed == [numbers.WATCH, 9, 3, 1]
        kind, call, events, _ = await watcher.hear()
        assert [each["revision"] for each in events] == [4, 5]


async def test_idle_watch_gets_progress_revision(serve, node):
    caller = await serve(node, timeouts=StreamTimeouts(heartbeat_seconds=0.01))
    async with connected(caller) as peer, connected(caller) as watcher:
        await peer.ask(numbers.OPEN, 1, SESSION, 60_000)
        assert await watcher.ask(numbers.WATCH, 7, "a/", None, 1) == [numbers.WATCH, 7, 0, 1]
        assert await watcher.hear() == [numbers.EVENTS, 7, [], 0]
        await happen(peer, "b/1", 1)
        while (told := await watcher.hear()) != [numbers.EVENTS, 7, [], 2]:
            assert told in ([numbers.EVENTS, 7, [], 0], [numbers.EVENTS, 7, [], 1])


async def test_watch_sends_no_more_events_than_the_client_has_asked_for(caller, peer):
    await peer.ask(numbers.OPEN, 1, SESSION, 60_000)
    for number in range(1, 4):
        await happen(peer, "k", number)
    async with connected(caller) as watcher:
        assert (await watcher.ask(numbers.WATCH, 7, "", 0, 2))[:2] == [numbers.WATCH, 7]
        assert [each["revision"] for each in (await watcher.hear())[2]] == [1, 2]
        assert (await watcher.ask(numbers.RENEW, 8, SESSION))[1] == 8  # and no third event
        await watcher.say([numbers.EVENTS, 7, 1])
        assert [each["revision"] for each in (await watcher.hear())[2]] == [3]
        await watcher.say([numbers.EVENTS, 7, 1_000])
        assert [each["revision"] for each in (await watcher.hear())[2]] == [4, 5, 6]


async def test_backlog_of_a_watch_comes_in_frames_that_a_slow_link_delivers_in_time(caller, peer):
    await peer.ask(numbers.OPEN, 1, SESSION, 60_000)
    for number in range(1, 2 * EVENTS_PER_ENTRY_MAX + 1):
        await happen(peer, "k", number)
    async with connected(caller) as watcher:
        await watcher.ask(numbers.WATCH, 7, "", 0, 1_000)
        while (await watcher.hear())[3] < 4 * EVENTS_PER_ENTRY_MAX:
            pass
    sizes = [sum(len(x[2]) for x in each if x[0] == numbers.EVENTS) for each in watcher.frames]
    assert max(sizes) == EVENTS_PER_ENTRY_MAX


async def test_ending_a_watch_under_backpressure_keeps_other_watch_and_connection(
    caller, peer, monkeypatch
):
    waiting: asyncio.Queue[Any] = asyncio.Queue()

    protocols: list[Any] = []

    class Observed(connection.StreamConnection):
        async def run(self) -> None:
            protocols.append(self._request.protocol)
            await super().run()

        async def _wait_for_drain(self) -> bool:
            waiting.put_nowait(self)
            return await super()._wait_for_drain()

    monkeypatch.setattr(endpoint, "StreamConnection", Observed)
    monkeypatch.setattr(connection, "SEND_BUFFER_HIGH_WATER_BYTES", 0)
    await peer.ask(numbers.OPEN, 1, SESSION, 60_000)
    async with connected(caller) as watcher:
        for call in (7, 8):
            assert (await watcher.ask(numbers.WATCH, call))[:2] == [numbers.WATCH, call]
        [protocol] = protocols
        protocol.pause_writing()
        await happen(peer, "k", 1)
        for _ in range(2):  # both watches wait
            await asyncio.wait_for(waiting.get(), 50.0)
        assert {(await watcher.hear())[1] for _ in range(2)} == {7, 8}
        await watcher.say([numbers.UNWATCH, 7])
        assert await watcher.hear() == [numbers.UNWATCH, 7]
        await asyncio.wait_for(waiting.get(), 50.0)  # and so does what reads from the connection
        protocol.resume_writing()
        await watcher.say([numbers.RENEW, 9, SESSION])
        token = await happen(peer, "k", 2)
        is_answered, told = False, set()
        while not is_answered or token not in told:
            kind, call, *rest = await watcher.hear()
            assert (kind, call) in ((numbers.RENEW, 9), (numbers.EVENTS, 8))
            is_answered |= kind == numbers.RENEW
            told |= {each["token"] for each in rest[0]} if kind == numbers.EVENTS else set()


async def test_watch_from_compacted_revision_is_refused_with_410(peer, node):
    node.machine.event_log.open_first = 100
    kind, call, status, problem = await peer.ask(numbers.WATCH, 7, "", 5)
    assert (kind, call, status, problem["code"]) == (numbers.REFUSED, 7, 410, "no_longer_kept")
    assert problem["first_revision"] == 100


async def test_watcher_overtaken_by_compaction_is_refused_and_counted(caller, peer, node):
    await peer.ask(numbers.OPEN, 1, SESSION, 60_000)
    async with connected(caller) as watcher:
        assert (await watcher.ask(numbers.WATCH, 7, "", None, 1))[:2] == [numbers.WATCH, 7]
        await happen(peer, "k", 1)
        assert [each["revision"] for each in (await watcher.hear())[2]] == [1]
        node.machine.event_log.open_first = 100
        await watcher.say([numbers.EVENTS, 7, 1_000])
        while (told := await watcher.hear())[0] == numbers.EVENTS:
            pass
        assert (told[:3], told[3]["first_revision"]) == ([numbers.REFUSED, 7, 410], 100)
    metrics = (await caller.get("/metrics")).raw.decode()
    assert 'holdfast_watches_ended_total{reason="no_longer_kept"} 1.0' in metrics


@pytest.mark.parametrize(
    ("entry", "field"),
    [
        ([numbers.WATCH, 7, "a\nb"], "prefix"),
        ([numbers.WATCH, 7, "", 10**6], "after"),
        ([numbers.WATCH, 7, "", None, 0], "window"),
        ([numbers.WATCH, 7, "", None, numbers.EVENTS_WINDOW_MAX + 1], "window"),
    ],
)
async def test_invalid_watch_is_refused_naming_the_field(peer, entry, field):
    kind, call, status, problem = await peer.ask(*entry)
    assert (kind, call, status, problem["field"]) == (numbers.REFUSED, 7, 400, field)


@pytest.mark.parametrize(
    ("entry", "field"),
    [
        ([numbers.EVENTS, 7, numbers.EVENTS_WINDOW_MAX], "count"),
        ([numbers.EVENTS, 7, "many"], "count"),
        ([numbers.WATCH, 7], "call"),
    ],
)
async def test_invalid_request_that_reuses_the_id_of_a_watch_ends_only_that_watch(
    caller, peer, entry, field
):
    """A node that refuses a WebSocket request with the id of an event subscription must also end that subscription.

    The client takes any refusal with that id as the end of the subscription.
    """
    await peer.ask(numbers.OPEN, 1, SESSION, 60_000)
    async with connected(caller) as watcher:
        assert (await watcher.ask(numbers.WATCH, 7, "", None, 1))[:2] == [numbers.WATCH, 7]
        assert (await watcher.ask(numbers.WATCH, 8))[:2] == [numbers.WATCH, 8]
        kind, call, status, problem = await watcher.ask(*entry)
        assert (kind, call, status, problem["field"]) == (numbers.REFUSED, 7, 400, field)
        await happen(peer, "k", 1)
        heard = 0
        while heard < 2:
            kind, call, events, _ = await watcher.hear()
            assert (kind, call) == (numbers.EVENTS, 8)
            heard += len(events)
        assert "holdfast_watchers 1.0" in (await caller.get("/metrics")).raw.decode()


async def test_watches_are_limited_and_end_with_their_connection(caller, peer, node):
    async with connected(caller) as watcher:
        for number in range(1, numbers.WATCHES_MAX + 1):
            assert (await watcher.ask(numbers.WATCH, number))[0] == numbers.WATCH
        refused = await watcher.ask(numbers.WATCH, 99)
        assert (refused[2], refused[3]["code"]) == (429, "limit_reached")
        assert (
            f"holdfast_watchers {numbers.WATCHES_MAX}.0"
            in (await caller.get("/metrics")).raw.decode()
        )
    await until(lambda: caller.get("/metrics"), lambda got: b"holdfast_watchers 0.0" in got.raw)


async def test_reconnecting_waiter_keeps_queue_position(caller, peer, node, monkeypatch):
    monkeypatch.setattr(connection, "RECONNECT_GRACE_SECONDS", 50.0)
    await peer.ask(numbers.OPEN, 1, SESSION, 60_000)
    await peer.ask(*acquire(2, SESSION, 1, "k"))
    async with connected(caller) as first:
        await first.ask(numbers.OPEN, 1, OTHER, 60_000)
        await first.say(acquire(2, OTHER, 1, "k", 10_000))
        await first.ask(numbers.RENEW, 3, OTHER)
    await peer.say(acquire(3, SESSION, 2, "k", 10_000))  # stands behind the one that broke
    async with connected(caller) as again:
        await again.say(acquire(1, OTHER, 1, "k", 10_000))
        await again.ask(numbers.RENEW, 2, OTHER)
        await peer.ask(numbers.RELEASE, 4, SESSION, 1)
        assert (await again.hear())[:3] == [numbers.ACQUIRE, 1, 2]
    assert node.withdrawn == []


async def test_waiter_that_does_not_reconnect_is_withdrawn(caller, peer, node, monkeypatch):
    """If a client's WebSocket closes while it waits for a lock, and it does not reconnect soon, it must leave the queue.

    Otherwise a dead client could be granted the lock, and block the key until its lease expires.
    """
    monkeypatch.setattr(connection, "RECONNECT_GRACE_SECONDS", 0.0)
    await peer.ask(numbers.OPEN, 1, SESSION, 60_000)
    await peer.ask(*acquire(2, SESSION, 1, "k"))
    async with connected(caller) as other:
        await other.ask(numbers.OPEN, 1, OTHER, 60_000)
        await other.say(acquire(2, OTHER, 1, "k", 10_000))
        await other.ask(numbers.RENEW, 3, OTHER)
    await asyncio.wait_for(node.withdrew.wait(), 50.0)
    assert node.machine.counts().waiters == 0


@pytest.mark.parametrize(
    ("outcome", "status", "code"),
    [(Unknown("too late"), 504, "unknown_outcome"), (Withdrawn(True), 503, "no_leader")],
)
async def test_websocket_errors_use_the_http_status_codes_for_unknown_outcome_and_refusal(
    peer, node, outcome, status, code
):
    node.answers.append(outcome)
    kind, _, told, problem = await peer.ask(numbers.RENEW, 1, SESSION)
    assert (kind, told, problem["code"]) == (numbers.REFUSED, status, code)


async def test_stopping_node_closes_stream_with_1001(caller, node, serve):
    other = await serve(node)
    async with connected(other) as peer:
        await other.server.close()
        assert await peer.ended() == numbers.CLOSE_GOING_AWAY


@pytest.mark.parametrize("streams", [0, 200, 201, 250, 899, 1_000, 20_000])
def test_drain_closes_all_but_the_last_streams_evenly_and_in_a_bounded_time(streams):
    steps = endpoint.plan_drain(streams)
    assert streams - sum(steps) == min(streams, endpoint.DRAIN_STREAMS_MIN)
    assert max(steps, default=0) - min(steps, default=0) <= 1
    assert len(steps) <= round(endpoint.DRAIN_SECONDS_MAX / endpoint.DRAIN_STEP_SECONDS)


async def test_draining_node_serves_the_streams_that_it_keeps_and_new_ones(
    node, serve, monkeypatch
):
    monkeypatch.setattr(endpoint, "DRAIN_STREAMS_MIN", 1)
    other = await serve(node)
    async with connected(other) as first, connected(other) as second:
        endings = {asyncio.create_task(each.ended()): each for each in (first, second)}
        await other.server.drain()
        (ended,), (waiting,) = await asyncio.wait(endings, return_when=asyncio.FIRST_COMPLETED)
        assert ended.result() == numbers.CLOSE_GOING_AWAY
        waiting.cancel()
        await asyncio.wait([waiting])
        node.answers.append(Unknown("too late"))
        assert (await endings[waiting].ask(numbers.RENEW, 1, SESSION))[0] == numbers.REFUSED
    async with connected(other) as late:
        node.answers.append(Unknown("too late"))
        assert (await late.ask(numbers.RENEW, 1, SESSION))[0] == numbers.REFUSED


async def test_client_that_reads_no_responses_is_disconnected(node, serve):
    caller = await serve(node, timeouts=StreamTimeouts(slow_reader_seconds=0.05))
    _reader, writer = await asyncio.open_connection("127.0.0.1", caller.port, limit=1024)
    handshake = (
        f"GET {numbers.STREAM_PATH} HTTP/1.1\r\nHost: x\r\nUpgrade: websocket\r\nConnection: Upgrade\r\n"
        "Sec-WebSocket-Version: 13\r\nSec-WebSocket-Key: MDEyMzQ1Njc4OWFiY2RlZg==\r\n\r\n"
    )
    writer.write(handshake.encode())
    frame = msgpack.packb([[numbers.RENEW, number, OTHER] for number in range(1, 513)])
    head = b"\x82\xfe" + len(frame).to_bytes(2, "big") + bytes(4)  # a mask of zeros
    try:
        for _ in range(
            1_000
        ):  # 170 KB of refusals each: the buffers of the kernel are full long before
            writer.write(head + frame)
            await writer.drain()
        pytest.fail("the node took everything")
    except ConnectionError:
        pass
    finally:
        writer.transport.abort()


async def test_non_websocket_request_gets_426(caller):
    refused = await caller.get(numbers.STREAM_PATH)
    assert (refused.status, refused.code) == (426, "upgrade_required")
    assert refused.headers["Upgrade"] == "websocket"


async def test_cross_origin_handshake_is_forbidden(caller):
    """A node must refuse WebSocket connections from foreign web pages.

    Browsers allow them, so any web page could otherwise reach a node on its visitor's machine.
    """
    with pytest.raises(aiohttp.WSServerHandshakeError) as refused:
        await caller.http.ws_connect(
            caller.url + numbers.STREAM_PATH, headers={"Origin": "http://evil.example"}
        )
    assert refused.value.status == 403
    async with connected(caller, headers={"Origin": caller.url}):
        pass


async def test_rate_limits_apply_to_stream_acquires(node, serve):
    caller = await serve(
        node, rates=[TenantRateLimit("k", None, 1)], metrics=Metrics(lambda: 1_000.0)
    )
    async with connected(caller) as peer:
        await peer.ask(numbers.OPEN, 1, SESSION, 10_000)
        assert (await peer.ask(*acquire(2, SESSION, 1, "k1")))[0] == numbers.ACQUIRE
        kind, _, status, problem = await peer.ask(*acquire(3, SESSION, 2, "k2"))
        assert (kind, status, problem["code"]) == (numbers.REFUSED, 429, "limit_reached")
        assert (await peer.ask(*acquire(4, SESSION, 1, "k1")))[:3] == [numbers.ACQUIRE, 4, 1]


async def test_metrics_count_stream_operations(caller, peer):
    await peer.ask(numbers.OPEN, 1, SESSION, 10_000)
    await peer.ask(*acquire(2, SESSION, 1, "k"))
    await peer.ask(*acquire(3, SESSION, 2, "k"))
    await peer.ask(numbers.RENEW, 4, SESSION)
    await peer.ask(numbers.RENEW, 5, "0" * 32)
    told = (await caller.get("/metrics")).raw.decode()
    renewals = (
        'holdfast_http_request_duration_seconds_count{method="POST",route="/v1/sessions/renew"'
    )
    assert f'{renewals},status="200"}} 1.0' in told
    assert f'{renewals},status="404"}} 1.0' in told
    assert 'holdfast_acquire_wait_seconds_count{outcome="granted"} 1.0' in told
    assert 'holdfast_acquire_wait_seconds_count{outcome="held"} 1.0' in told
    assert 'holdfast_rejected_total{reason="held"} 1.0' in told
    assert "holdfast_streams 1.0" in told


async def test_follower_announces_leader_on_connect_and_on_change(caller, node):
    node.leader = "n2"
    there = [numbers.LEADER, 0, "n2", "http://127.0.0.1:7602"]
    async with caller.http.ws_connect(caller.url + numbers.STREAM_PATH) as socket:
        peer = Peer(socket)
        assert (await peer.hear())[0] == numbers.HELLO
        assert await peer.hear() == there
        assert len(peer.frames) == 1
        for leader in (None, "n1", None, "n2"):
            node.leader = leader
            node.tell()
        assert await peer.hear() == there
        node.tell()
        await peer.say([numbers.OPEN, 1, SESSION, 10_000])
        assert (await peer.hear())[0] == numbers.OPEN


async def test_node_announces_changed_member_addresses(caller, node):
    node.has_changed = True
    there = [numbers.MEMBERS, 0, ["http://127.0.0.1:7601", "http://127.0.0.1:7602"]]
    async with caller.http.ws_connect(caller.url + numbers.STREAM_PATH) as socket:
        peer = Peer(socket)
        assert (await peer.hear())[0] == numbers.HELLO
        assert await peer.hear() == there
        node.tell()
        node.members_revision += 1
        node.tell()
        assert await peer.hear() == there


async def test_client_connecting_during_election_gets_next_leader_hint(caller, node):
    node.leader = "n2"
    node.tell()
    node.leader = None
    async with connected(caller) as peer:
        node.leader = "n2"
        node.tell()
        assert await peer.hear() == [numbers.LEADER, 0, "n2", "http://127.0.0.1:7602"]


async def test_sole_client_gets_leader_hint_when_previous_leader_is_reelected(caller, node):
    async with connected(caller):
        node.leader = "n2"
        node.tell()
    await until(lambda: caller.get("/metrics"), lambda got: b"holdfast_streams 0.0" in got.raw)
    node.leader = "n1"
    node.tell()
    async with connected(caller) as peer:
        node.leader = "n2"
        node.tell()
        assert await peer.hear() == [numbers.LEADER, 0, "n2", "http://127.0.0.1:7602"]
