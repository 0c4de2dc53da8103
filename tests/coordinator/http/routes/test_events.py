"""Tests of the event stream: ordering, resumption without gaps, limits per watcher, and the reason for its end."""

from __future__ import annotations

import asyncio
import contextlib
import json
import socket
from collections import Counter
from typing import TYPE_CHECKING, Any, NamedTuple

import pytest
import structlog.testing
from aiohttp import ClientPayloadError
from aiohttp.web import StreamResponse

from holdfast.table.event_log import EventLog
from holdfast.table.limits.definitions import EVENT_BLOCK_RECORDS, Limits
from holdfast.table.machine import Machine
from holdfast.table.operations import Acquire, OpenSession, Release
from holdfast_coordinator.config import HttpLimits
from holdfast_coordinator.http import Metrics, start_http
from holdfast_coordinator.http.server.chunked_response import TCP_USER_TIMEOUT, StreamTimeouts
from holdfast_coordinator.http.stream.watchers import WAKE_BATCH_SIZE, WatcherRegistry
from kit.waiting import until

from ..openapi import validator

if TYPE_CHECKING:
    from collections.abc import AsyncIterator, Callable

    from .conftest import Caller, FakeNode

pytestmark = pytest.mark.slow

ALICE = "alice-0123456789abcdef"
WAIT_SECONDS = 50.0
"""For what happens at once; nothing waits so long unless it fails."""


class Event(NamedTuple):
    id: str | None
    kind: str | None
    data: Any


class Watch:
    """A parser of a server-sent event stream that behaves like a browser's `EventSource`."""

    def __init__(self, response: Any) -> None:
        self.response = response
        self.comments = 0
        self.last_id = ""

    async def next(self) -> Event | None:
        """Return the next event, validated against `openapi.yaml`, or None at the end of the stream."""
        fields: dict[str, str] = {}
        while line := await self._read_line():
            if line.startswith(":"):
                self.comments += 1
            elif line != "\n":
                name, _, value = line.rstrip("\n").partition(": ")
                fields[name] = value
            elif fields:
                self.last_id = fields.get("id", self.last_id)
                if "data" in fields:
                    return self._event(fields)
                fields = {}
        return None

    async def _read_line(self) -> str:
        # On Python 3.11, `wait_for` drops a cancellation that arrives together with the line.
        async with asyncio.timeout(WAIT_SECONDS):
            line: bytes = await self.response.content.readline()
        return line.decode()

    @staticmethod
    def _event(fields: dict[str, str]) -> Event:
        validator("Event").validate(fields)
        data = json.loads(fields["data"])
        schema = {"at": "EventAt", "gone": "EventGone"}.get(fields["event"], "Record")
        validator(schema).validate(data)
        return Event(fields.get("id"), fields["event"], data)

    async def ids(self, last: int) -> list[int]:
        """Read events up to revision `last` and return their ids, without parsing their data."""
        ids: list[int] = []
        while not ids or ids[-1] != last:
            line = await asyncio.wait_for(self.response.content.readline(), WAIT_SECONDS)
            if line.startswith(b"id: "):
                ids.append(int(line[4:]))
        return ids

    async def take(self, count: int) -> list[Event]:
        events = [await self.next() for _ in range(count)]
        assert None not in events
        return [event for event in events if event is not None]


@contextlib.asynccontextmanager
async def watching(
    caller: Caller, last_id: int | None = None, **query: Any
) -> AsyncIterator[Watch]:
    headers = {} if last_id is None else {"Last-Event-ID": str(last_id)}
    url = caller.url + "/v1/events"
    async with caller.http.get(url, params=query, headers=headers) as response:
        assert response.status == 200, await response.text()
        assert response.headers["Content-Type"] == "text/event-stream"
        assert response.headers["Cache-Control"] == "no-store"
        yield Watch(response)


async def _cycle(node: FakeNode, *keys: str) -> None:
    """Acquire and release the keys once, which adds two events to the history."""
    token = node.machine.last_token + 1
    await node.submit(Acquire(keys or ("k",), ALICE))
    await node.submit(Release(ALICE, token))


class Observed(Metrics):
    """Metrics that record why each event stream ended, and let a test wait for that end."""

    def __init__(self) -> None:
        super().__init__()
        self.ended: list[str] = []
        self.told = asyncio.Event()
        self.left = asyncio.Event()

    def count_watch_ended(self, reason: str) -> None:
        super().count_watch_ended(reason)
        self.ended.append(reason)
        self.told.set()

    def observe_request(self, route: str, method: str, status: int, seconds: float) -> None:
        super().observe_request(route, method, status, seconds)
        if route == "/v1/events":
            self.left.set()

    @property
    def watchers(self) -> float | None:
        return self.registry.get_sample_value("holdfast_watchers")


@pytest.fixture
async def node(make_node: Callable[..., FakeNode]) -> FakeNode:
    node = make_node()
    await node.submit(OpenSession(ALICE, 600_000))
    return node


async def test_stream_starts_with_current_revision_then_sends_events_in_order(caller, node):
    await _cycle(node)
    async with watching(caller) as watch:
        assert await watch.next() == Event(
            "2", "at", {"revision": 2, "first_revision": 1, "node": "n1", "heartbeat_ms": 1_500}
        )
        await caller.acquire("k", session=ALICE, owner="worker 7")
        granted = await watch.next()
        await caller.post("/v1/locks/release", {"session": ALICE, "token": 2})
        ended = await watch.next()
    assert (granted.id, granted.kind) == ("3", "granted")
    assert granted.data == {
        "revision": 3,
        "kind": "granted",
        "cluster_ms": 0,
        "wall_ms": node.wall_ms,
        "token": 2,
        "keys": ["k"],
        "owner": "worker 7",
        "mode": "exclusive",
        "waited_ms": 0,
    }
    assert (ended.id, ended.kind, ended.data["ended"]) == ("4", "ended", "released")


async def test_watcher_resumes_on_any_node_without_gap_or_duplicate(caller, node, serve, make_node):
    for _ in range(3):
        await _cycle(node)
    async with watching(caller, after=0) as watch:
        first = await watch.take(4)
    assert [event.id for event in first] == ["0", "1", "2", "3"]
    other = make_node()
    other.machine = Machine.restore(node.machine.snapshot())
    async with watching(await serve(other), last_id=3, after=0) as watch:
        at, *rest = await watch.take(4)
        assert (at.kind, at.data["revision"]) == ("at", 3)
        assert [event.id for event in rest] == ["4", "5", "6"]


async def test_watcher_receives_a_burst_of_3000_events_completely_and_in_order(caller, node):
    async with watching(caller, after=0) as watch:
        await watch.next()
        growing = asyncio.ensure_future(_cycles(node, 1_500))
        ids = await watch.ids(3_000)
        await growing
    assert ids == list(range(1, 3_001))


async def _cycles(node: FakeNode, count: int) -> None:
    for number in range(count):
        await _cycle(node, f"k/{number}")
        if number % 100 == 0:
            await asyncio.sleep(0)


async def test_a_watcher_of_a_prefix_sees_the_keys_under_it_and_no_others(caller, node):
    async with watching(caller, prefix="pay/") as watch:
        await watch.next()
        await _cycle(node, "secret/1")
        await _cycle(node, "secret/2", "pay/1", "pay/2")
        granted, ended = await watch.take(2)
    assert granted.data["keys"] == ended.data["keys"] == ["pay/1", "pay/2"]
    assert (granted.id, ended.id) == ("3", "4")


async def test_idle_stream_sends_heartbeat_with_current_revision(serve, node):
    """Heartbeats on an idle stream of lock events must carry the id of the cluster's latest event.

    A client that watches a quiet key prefix can then resume from that id, past the events of other keys.
    """
    caller = await serve(node, timeouts=StreamTimeouts(heartbeat_seconds=0.01))
    async with watching(caller, prefix="quiet/") as watch:
        await watch.next()
        await _cycle(node, "loud/1")
        reading = asyncio.ensure_future(watch.next())
        await until(lambda: reading.done() or (watch.comments and watch.last_id == "2"))
        assert not reading.done()
        reading.cancel()
        await asyncio.wait([reading])


async def test_compacted_revision_returns_410_with_oldest_revision(serve, make_node):
    limits = Limits(trail_blocks_max=1)
    node = make_node(limits)
    await node.submit(OpenSession(ALICE, 600_000))
    await _cycles(node, EVENT_BLOCK_RECORDS)
    caller = await serve(node)
    oldest = EVENT_BLOCK_RECORDS + 1
    for query, headers in (({"after": oldest - 2}, {}), ({}, {"Last-Event-ID": str(oldest - 2)})):
        gone = await caller.send("GET", "/v1/events", params=query, headers=headers)
        assert (gone.status, gone.code) == (410, "no_longer_kept")
        assert gone.body["first_revision"] == oldest
    async with watching(caller, after=oldest - 1) as watch:
        at, first = await watch.take(2)
        assert at.data["first_revision"] == int(first.id or 0) == oldest


async def test_event_stream_ends_with_compaction_error_when_a_snapshot_skips_its_events(
    serve, make_node
):
    """A stream of lock events must end with an error, not skip ahead, if its node no longer has the next events.

    time 0: a client has received the events up to number 2.
    time 1: its node installs a Raft snapshot whose oldest event is much later.
    """
    limits = Limits(trail_blocks_max=1)
    node, ahead = make_node(limits), make_node(limits)
    for each in (node, ahead):
        await each.submit(OpenSession(ALICE, 600_000))
    metrics = Observed()
    caller = await serve(node, metrics=metrics)
    await _cycle(node)
    await _cycles(ahead, EVENT_BLOCK_RECORDS)
    async with watching(caller) as watch:
        await watch.next()
        node.machine = Machine.restore(ahead.machine.snapshot(), limits)
        node.tell()
        gone = await watch.next()
        assert (gone.kind, gone.data["reason"]) == ("gone", "no_longer_kept")
        assert gone.data["first_revision"] == EVENT_BLOCK_RECORDS + 1
        assert await watch.next() is None
    assert metrics.ended == ["no_longer_kept"]
    assert metrics.watchers == 0


async def test_lagging_node_catches_up_before_serving_a_watch_from_a_newer_revision(
    caller, node, make_node
):
    """A client may resume watching lock events at a node that has not yet applied the last event that the client saw.

    That node must catch up first, and refuse the request only if no such event exists in the cluster.
    """
    ahead = make_node()
    await ahead.submit(OpenSession(ALICE, 600_000))
    await _cycle(ahead)
    beyond = await caller.get("/v1/events", after=2)
    assert (beyond.status, beyond.code, beyond.body["field"]) == (400, "bad_request", "after")

    async def catch_up() -> None:
        node.machine = ahead.machine

    node.barrier = catch_up
    async with watching(caller, after=2) as watch:
        at = await watch.next()
        assert at.data["revision"] == 2


async def test_watcher_limit_refuses_with_429_until_a_watcher_leaves(serve, node):
    metrics = Observed()
    caller = await serve(node, http_limits=HttpLimits(watchers_max=1), metrics=metrics)
    async with watching(caller) as watch:
        await watch.next()
        assert metrics.watchers == 1
        refused = await caller.get("/v1/events")
        assert (refused.status, refused.code) == (429, "limit_reached")
        assert refused.body["limit"] == "watchers_max"
        metrics.left.clear()
    await asyncio.wait_for(metrics.left.wait(), WAIT_SECONDS)
    assert metrics.watchers == 0
    async with watching(caller) as watch:
        assert (await watch.next()).kind == "at"


async def test_every_watcher_gets_every_event_when_watchers_are_woken_in_batches(
    serve, node, monkeypatch
):
    monkeypatch.setattr("holdfast_coordinator.http.stream.watchers.WAKE_BATCH_SIZE", 10)
    caller = await serve(node)
    async with contextlib.AsyncExitStack() as streams:
        watches = [await streams.enter_async_context(watching(caller)) for _ in range(25)]
        for watch in watches:
            await watch.next()
        await _cycle(node)
        ids = [[event.id for event in await watch.take(2)] for watch in watches]
    assert ids == [["1", "2"]] * len(watches)


async def test_lagging_watchers_are_served_one_per_loop_iteration(caller, node, monkeypatch):
    """Clients that watch lock events from far in the past must not block a node's event loop.

    Old events are stored in blocks that are slow to unpack, so a node reads at most one block per loop iteration.
    """
    await _cycles(node, 2 * EVENT_BLOCK_RECORDS)
    last = node.machine.event_log.last_revision
    turn, reads = 0, Counter()
    read = EventLog.read

    def counted(self: EventLog, after: int, limit: int) -> Any:
        reads[turn] += after + 1 < self.open_first
        return read(self, after, limit)

    async def count_turns() -> None:
        nonlocal turn
        while True:
            turn += 1
            await asyncio.sleep(0)

    monkeypatch.setattr(EventLog, "read", counted)
    counting = asyncio.ensure_future(count_turns())
    async with contextlib.AsyncExitStack() as streams:
        watches = [await streams.enter_async_context(watching(caller, after=0)) for _ in range(4)]
        ids = await asyncio.gather(*(watch.ids(last) for watch in watches))
    counting.cancel()
    assert ids == [list(range(last + 1))] * 4
    assert max(reads.values()) == 1
    assert reads.total() == 4 * 4


async def test_timed_out_watcher_waits_do_not_accumulate(node):
    """A stream of lock events cancels its wait for the next event whenever it has to send a heartbeat.

    On an idle cluster that repeats forever, so cancelled waits must not stay in memory.
    """
    watchers = WatcherRegistry(node)
    watchers.register(1)
    last = node.machine.event_log.last_revision
    waiting = [
        asyncio.ensure_future(watchers.wait_for_events(last)) for _ in range(WAKE_BATCH_SIZE + 1)
    ]
    await asyncio.sleep(0)
    waiting[0].cancel()
    await asyncio.wait([waiting[0]])
    assert len(watchers._waiting) == WAKE_BATCH_SIZE
    watchers.stop()
    await asyncio.wait_for(asyncio.gather(*waiting[1:]), WAIT_SECONDS)
    assert not watchers._waiting


async def test_stopping_node_ends_streams_immediately_with_reason(node):
    server = await start_http(node, "127.0.0.1", 0, shutdown_grace_seconds=60)
    reader, writer = await asyncio.open_connection("127.0.0.1", server.port)
    writer.write(b"GET /v1/events HTTP/1.1\r\nHost: x\r\n\r\n")
    await reader.readuntil(b"event: at")
    await asyncio.wait_for(server.close(), WAIT_SECONDS)
    rest = (await reader.read()).decode()
    writer.close()
    assert 'event: gone\ndata: {"reason":"stopping"' in rest
    assert rest.endswith("0\r\n\r\n")
    node.tell()  # nobody listens any more, and nothing happens


async def test_node_that_stops_following_the_log_ends_streams_and_accepts_none(serve, node):
    caller = await serve(node, timeouts=StreamTimeouts(heartbeat_seconds=10 * WAIT_SECONDS))
    async with watching(caller) as watch:
        await watch.next()
        node.follows_log = False
        gone = await watch.next()
        assert (gone.kind, gone.data["reason"]) == ("gone", "no_leader")
        assert await watch.next() is None
    async with caller.http.get(caller.url + "/v1/events") as refusal:
        assert (refusal.status, refusal.headers["Connection"]) == (503, "close")
    node.follows_log = True
    async with watching(caller) as watch:
        assert (await watch.next()).kind == "at"


async def test_head_request_for_events_returns_405(caller):
    assert (await caller.send("HEAD", "/v1/events")).status == 405


# -- readers that do not read ----------------------------------------------------------------------------------------------

LONG_KEYS = [f"{number:03d}" + "x" * 500 for number in range(60)]
"""A hold of them is a record of 30 KiB."""
CYCLES_THAT_FILL = 200
"""12 MiB of events: more than the kernel keeps for a connection."""


@contextlib.asynccontextmanager
async def _deaf(caller: Caller) -> AsyncIterator[socket.socket]:
    """Open an event stream that reads the first event and then stops reading."""
    loop = asyncio.get_running_loop()
    with socket.socket() as connection:
        connection.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 4096)
        connection.setblocking(False)
        await loop.sock_connect(connection, ("127.0.0.1", caller.port))
        await loop.sock_sendall(
            connection, b"GET /v1/events HTTP/1.1\r\nHost: x\r\nConnection: close\r\n\r\n"
        )
        begun = b""
        while not begun.endswith(b"\n\n\r\n"):  # the chunk of the event `at`
            begun += await asyncio.wait_for(loop.sock_recv(connection, 1024), WAIT_SECONDS)
        yield connection


async def _read_to_the_end(connection: socket.socket) -> bytes:
    data = bytearray()
    loop = asyncio.get_running_loop()
    with contextlib.suppress(ConnectionError):
        while piece := await asyncio.wait_for(loop.sock_recv(connection, 1 << 20), WAIT_SECONDS):
            data += piece
    return bytes(data)


async def _fill(node: FakeNode, metrics: Observed) -> None:
    for _ in range(CYCLES_THAT_FILL):
        await _cycle(node, *LONG_KEYS)
        await asyncio.sleep(0)
    await asyncio.wait_for(metrics.told.wait(), WAIT_SECONDS)
    assert metrics.ended == ["slow_reader"]


async def test_slow_reader_receives_buffered_events_before_stream_ends_with_an_error(serve, node):
    metrics = Observed()
    timeouts = StreamTimeouts(slow_reader_seconds=1.5)
    caller = await serve(node, metrics=metrics, timeouts=timeouts)
    async with _deaf(caller) as connection:
        await _fill(node, metrics)
        data = await _read_to_the_end(connection)
    assert data.endswith(b"0\r\n\r\n")
    assert b'event: gone\ndata: {"reason":"slow_reader"' in data[-300:]
    ids = [int(line[4:]) for line in data.split(b"\n") if line.startswith(b"id: ")]
    assert ids == list(range(1, len(ids) + 1))
    assert 0 < len(ids) < 2 * CYCLES_THAT_FILL
    await asyncio.wait_for(metrics.left.wait(), WAIT_SECONDS)
    assert metrics.watchers == 0


async def test_reader_that_never_reads_is_disconnected(serve, node):
    metrics = Observed()
    # After three times as long the kernel ends the connection, also if this process has stood still: then nobody is told why.
    caller = await serve(node, metrics=metrics, timeouts=StreamTimeouts(slow_reader_seconds=0.5))
    async with _deaf(caller) as connection:
        await _fill(node, metrics)
        await asyncio.wait_for(metrics.left.wait(), WAIT_SECONDS)
        assert metrics.watchers == 0
        assert not (await _read_to_the_end(connection)).endswith(b"0\r\n\r\n")


@pytest.mark.skipif(TCP_USER_TIMEOUT is None, reason="this system has no such option")
async def test_event_stream_sets_tcp_user_timeout_for_dead_readers(caller, monkeypatch):
    """A node must drop a stream of lock events whose client has died without closing the connection.

    The node sets TCP_USER_TIMEOUT, so that the kernel closes the socket after 30 seconds without a TCP acknowledgement.
    """
    timeouts = []
    prepare = StreamResponse.prepare

    async def observed(self: StreamResponse, request: Any) -> Any:
        connection = request.transport.get_extra_info("socket")
        timeouts.append(connection.getsockopt(socket.IPPROTO_TCP, TCP_USER_TIMEOUT))
        return await prepare(self, request)

    monkeypatch.setattr(StreamResponse, "prepare", observed)
    async with watching(caller) as watch:
        await watch.next()
    assert timeouts == [30_000]


async def test_slow_reader_does_not_delay_other_watchers(serve, node):
    caller = await serve(node, timeouts=StreamTimeouts(slow_reader_seconds=3_600))
    async with _deaf(caller), watching(caller) as watch:
        await watch.next()
        filling = asyncio.ensure_future(_cycles_of_long_keys(node))
        ids = await watch.ids(2 * CYCLES_THAT_FILL)
        await filling
    assert ids == list(range(1, 2 * CYCLES_THAT_FILL + 1))


async def _cycles_of_long_keys(node: FakeNode) -> None:
    for _ in range(CYCLES_THAT_FILL):
        await _cycle(node, *LONG_KEYS)
        await asyncio.sleep(0)


async def test_internal_error_aborts_stream_and_is_logged(caller, node, monkeypatch):
    """After an internal error in the middle of a streamed HTTP response, a node must abort the connection.

    If it sent an error response instead, the client would read that as part of the stream.
    """

    text = "customers/4711"

    def broken(*_: object) -> None:
        raise KeyError(text)

    monkeypatch.setattr("holdfast_coordinator.http.routes.events.filter_events_by_prefix", broken)
    async with watching(caller) as watch:
        await watch.next()
        with structlog.testing.capture_logs() as logs:
            await _cycle(node, "customers/4711")
            with pytest.raises(ClientPayloadError):
                await watch.next()
    assert [(log["error"], log["route"]) for log in logs] == [("KeyError", "/v1/events")]
    assert "customers" not in repr(logs)
