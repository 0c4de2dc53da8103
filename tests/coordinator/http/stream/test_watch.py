"""Tests of the client's watch over the WebSocket stream, which must behave like a watch over server-sent events."""

from __future__ import annotations

import asyncio
import gc
import socket
from typing import Any

import pytest

import holdfast
from holdfast.protocol import stream_wire as numbers
from holdfast.stores.connection.http import HttpTransport
from holdfast.stores.connection.requester import TRY_SECONDS
from holdfast.stores.connection.stream import stream_transport
from holdfast.stores.connection.stream.stream_feed import StreamFeed
from holdfast.table.machine import Machine
from holdfast.table.operations import Acquire, OpenSession, Release
from holdfast_coordinator.http.server.chunked_response import StreamTimeouts
from kit.waiting import until

WORKER = "a-session-that-works"


async def happen(node: Any, key: str = "k", times: int = 1) -> None:
    """Acquire and release `key` the given number of times, creating two events each time."""
    await node.submit(OpenSession(WORKER, 60_000))
    for _ in range(times):
        token = node.machine.last_token + 1
        await node.submit(Acquire((key,), WORKER))
        await node.submit(Release(WORKER, token))


async def take(watch: Any, count: int) -> list[int]:
    async with asyncio.timeout(50):
        return [(await anext(watch)).revision for _ in range(count)]


async def sample(caller: Any, name: str) -> float:
    """Return the sum of all metric samples whose line starts with `name`."""
    lines = (await caller.get("/metrics")).raw.decode().splitlines()
    return sum(float(line.rpartition(" ")[2]) for line in lines if line.startswith(name))


EVENT_REQUESTS = 'holdfast_http_request_duration_seconds_count{method="GET",route="/v1/events"'
"""Watches that were a request of their own, and have ended."""


async def test_watches_and_lock_requests_share_one_websocket(caller, node):
    async with holdfast.connect(caller.url) as hf, hf.watch("a/") as first:
        async with hf.watch("b/") as second:
            async with hf.lock("a/1"), hf.lock("b/1"):
                pass
            assert await sample(caller, "holdfast_watchers") == 2
            assert [(await anext(second)).keys for _ in range(2)] == [("b/1",)] * 2
        async with hf.lock("b/2"), hf.lock("a/2"):
            pass
        assert [(await anext(first)).keys[0] for _ in range(4)] == ["a/1"] * 2 + ["a/2"] * 2
        assert await sample(caller, "holdfast_streams") == 1
    assert await sample(caller, EVENT_REQUESTS) == 0


async def test_watch_resumes_at_another_node_without_gap_or_duplicate(node, serve, make_node):
    await happen(node, times=3)
    other = make_node()
    other.machine, other._sequence = Machine.restore(node.machine.snapshot()), node._sequence
    callers = [await serve(each) for each in (node, other)]
    async with holdfast.connect([each.url for each in callers]) as hf:
        watch = hf.watch(after=0)
        watch._source.endpoints.switch_to(callers[0].url)
        async with watch:
            assert await take(watch, 4) == [1, 2, 3, 4]
            await callers[0].server.close()
            await happen(other)
            assert await take(watch, 4) == [5, 6, 7, 8]
            assert await sample(callers[1], "holdfast_watchers") == 1


@pytest.mark.slow
@pytest.mark.parametrize("stream", [True, False])
async def test_watch_leaves_a_node_that_does_not_follow_the_log(node, serve, make_node, stream):
    await happen(node)
    other = make_node()
    other.machine, other._sequence = Machine.restore(node.machine.snapshot()), node._sequence
    callers = [await serve(each) for each in (node, other)]
    async with holdfast.connect([each.url for each in callers], stream=stream) as hf:
        watch = hf.watch(after=0)
        watch._source.endpoints.switch_to(callers[0].url)
        async with watch:
            assert await take(watch, 2) == [1, 2]
            node.follows_log = False
            await happen(other)
            assert await take(watch, 2) == [3, 4]
    assert await sample(callers[0], 'holdfast_watches_ended_total{reason="no_leader"}') == 1


@pytest.mark.slow
@pytest.mark.parametrize("stream", [True, False])
async def test_watch_raises_unreachable_while_no_node_follows_the_log(caller, node, stream):
    async with holdfast.connect(caller.url, stream=stream, timeout=1.0) as hf, hf.watch() as watch:
        node.follows_log = False
        with pytest.raises(holdfast.Unreachable):
            await take(watch, 1)
        await happen(node)
        node.follows_log = True
        assert await until(lambda: take(watch, 2), ignoring=(holdfast.Unreachable,)) == [1, 2]


@pytest.mark.slow
async def test_refused_watch_closes_its_stream_so_that_a_proxy_can_choose_again(caller, node):
    async with holdfast.connect(caller.url) as hf, hf.watch() as watch:
        connection = watch._feed._connection
        node.follows_log = False
        taking = asyncio.create_task(take(watch, 1))
        await until(lambda: connection.is_closed)
        node.follows_log = True
        await happen(node)
        assert await taking == [1]


async def test_idle_watch_advances_its_revision(node, serve):
    """A client that watches a quiet key prefix must keep learning the number of the cluster's latest lock event.

    With an outdated number, it could not resume on another node once the cluster has discarded its older events.
    """
    caller = await serve(node, timeouts=StreamTimeouts(heartbeat_seconds=0.01))
    async with holdfast.connect(caller.url) as hf, hf.watch("quiet/") as watch:
        waiting = asyncio.ensure_future(anext(watch))
        await happen(node, "loud", times=5)

        async def is_told() -> bool:
            return watch.revision == node.machine.event_log.last_revision == 10

        await until(is_told)
        await happen(node, "quiet/1")
        assert (await waiting).revision == 11


async def test_slow_watch_reader_misses_no_events_and_does_not_block_lock_requests(caller, node):
    count = 2 * numbers.EVENTS_WINDOW_MAX
    async with holdfast.connect(caller.url) as hf, hf.watch("k") as watch:
        await happen(node, times=count // 2)
        feed = watch._feed

        async def is_full() -> bool:
            async with hf.lock("mine"):
                return len(feed._events) == numbers.EVENTS_WINDOW_MAX

        await until(is_full)
        async with hf.lock("mine"):
            assert len(feed._events) == numbers.EVENTS_WINDOW_MAX
        revisions = await take(watch, count)
    assert revisions == list(range(1, count + 1))


@pytest.mark.slow
@pytest.mark.parametrize("how", ["closed", "cancelled", "forgotten"])
async def test_abandoned_watch_is_ended_at_the_node(node, serve, how):
    """A subscription to lock events (`hf.watch`) must end at the node when the client's object is garbage-collected.

    Leaving an `async for` loop over the subscription does not close it.
    """
    caller = await serve(node, timeouts=StreamTimeouts(heartbeat_seconds=0.01))
    async with holdfast.connect(caller.url) as hf:
        watch = hf.watch()
        await watch.begin()
        assert await sample(caller, "holdfast_watchers") == 1
        if how == "closed":
            watch.close()
        elif how == "cancelled":

            async def follow(watch: Any) -> None:
                async for _ in watch:
                    pass

            following = asyncio.ensure_future(follow(watch))
            await asyncio.sleep(0)
            following.cancel()
            await asyncio.wait({following})
            del following
        del watch
        gc.collect()

        async def is_over() -> bool:
            return await sample(caller, "holdfast_watchers") == 0

        await until(is_over)
        async with hf.lock("k"):
            assert await sample(caller, "holdfast_streams") == 1


@pytest.mark.parametrize("restart", [False, True])
async def test_watch_from_compacted_revision_raises_unless_restart_is_enabled(
    caller, node, restart
):
    await happen(node)
    node.machine.event_log.open_first = 100
    async with holdfast.connect(caller.url) as hf:
        watch = hf.watch(after=1, restart=restart)
        if restart:
            assert await anext(watch) == holdfast.Restarted(node.machine.event_log.last_revision)
            return
        with pytest.raises(holdfast.NoLongerKept) as lost:
            await anext(watch)
        assert lost.value.first_revision == 100


async def test_watches_beyond_connection_limit_fall_back_to_sse(caller, node):
    async with holdfast.connect(caller.url) as hf:
        watches = [hf.watch() for _ in range(numbers.WATCHES_MAX + 1)]
        for each in watches:
            await each.begin()
        await happen(node)
        for each in watches:
            assert await take(each, 2) == [1, 2]
            each.close()

        async def is_over() -> bool:
            return await sample(caller, EVENT_REQUESTS) == 1

        await until(is_over)
        async with hf.watch() as again:  # in the place of one that is over
            assert isinstance(again._feed, StreamFeed)


async def test_handshake_that_a_frozen_node_ignores_shortens_the_try_over_http(monkeypatch):
    handshake_seconds, given = 0.2, asyncio.get_running_loop().create_future()

    async def open_feed(*_, seconds):
        given.set_result(seconds)
        await asyncio.Event().wait()

    monkeypatch.setattr(stream_transport, "CONNECT_SECONDS_MAX", handshake_seconds)
    monkeypatch.setattr(HttpTransport, "open_feed", open_feed)
    with socket.create_server(("127.0.0.1", 0)) as frozen:
        async with holdfast.connect(f"http://127.0.0.1:{frozen.getsockname()[1]}") as client:
            beginning = asyncio.create_task(client.watch().begin())
            seconds = await given
            beginning.cancel()
            await asyncio.wait([beginning])
    assert seconds < TRY_SECONDS - handshake_seconds / 2
