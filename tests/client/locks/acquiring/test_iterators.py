"""Tests that no error or interruption ends an iterator of the client or costs it an item, and that an observer outlasts outages."""

from __future__ import annotations

import asyncio
import contextlib
import gc
import itertools
import signal
import threading
from typing import TYPE_CHECKING, Any

import pytest
from aiohttp import web

import holdfast
from holdfast import wire
from holdfast.api.blocking.loop_thread import CrossThreadCall
from holdfast.locks.acquiring import cluster_calls
from holdfast.stores.memory.transport import MemoryFeed
from holdfast.verifying import verify
from kit.waiting import block_until, until

if TYPE_CHECKING:
    from collections.abc import Iterator

    from holdfast.testing import Cluster

STARTED = 'id: 4\nevent: at\ndata: {"revision": 4, "first_revision": 1, "node": "n1"}\n\n'
KEYS = ["done/1", "done/2", "done/3"]
LISTINGS = {
    "history": lambda hf: hf.history("k"),
    "closures": lambda hf: hf.all_closures("done/"),
}
FINITE = {**LISTINGS, "export": lambda hf: hf.export_history()}
ITERATORS = {
    **FINITE,
    "watch": lambda hf: hf.watch(after=0),
    "observer": lambda hf: hf.election("k").observe(),
}


@pytest.fixture
def filled(holdfast_cluster: Cluster, monkeypatch: pytest.MonkeyPatch) -> Cluster:
    """Return a simulated cluster whose listings have several pages."""
    monkeypatch.setattr(cluster_calls, "HISTORY_PAGE_SIZE", 1)
    monkeypatch.setattr(wire, "LIST_LIMIT_MAX", 1)
    with holdfast_cluster.connect_sync() as hf:
        for key in KEYS:
            with hf.lock("k"), hf.lock(key) as grant:
                grant.complete("result", retain=3600)
    return holdfast_cluster


@pytest.fixture
def closed_feeds(monkeypatch: pytest.MonkeyPatch) -> list[MemoryFeed]:
    closed, close = [], MemoryFeed.close
    monkeypatch.setattr(MemoryFeed, "close", lambda feed: (closed.append(feed), close(feed)))
    return closed


async def collect(items: Any) -> list[Any]:
    return [each async for each in items]


async def cancel_read(cluster: Cluster, items: Any) -> None:
    reading = asyncio.ensure_future(anext(items))
    await cluster.settle()
    assert reading.cancel()
    await asyncio.wait([reading])


async def fail_read(cluster: Cluster, items: Any) -> None:
    with pytest.raises(holdfast.Unreachable):
        await cluster.run(anext(items))


@pytest.mark.parametrize("disturb", [cancel_read, fail_read])
@pytest.mark.parametrize(
    ("name", "taken"), [*itertools.product(LISTINGS, [0, 1, 2]), ("export", 0)]
)
async def test_disturbed_listing_continues_without_a_gap(filled, name, taken, disturb):
    hf = filled.connect(timeout=1)
    items = FINITE[name](hf)
    first = [await anext(items) for _ in range(taken)]
    filled.partition(hf)
    await disturb(filled, items)
    filled.heal()
    seen, whole = first + await collect(items), await collect(FINITE[name](hf))
    if name == "export":
        assert verify(b"".join(seen).splitlines()) == verify(b"".join(whole).splitlines())
    else:
        assert len(seen) >= len(KEYS)
        assert [each.token for each in seen] == [each.token for each in whole]


@pytest.mark.parametrize("name", ITERATORS)
async def test_iterator_of_a_closed_client_raises_each_time(filled, name):
    hf = filled.connect()
    items = ITERATORS[name](hf)
    await hf.aclose()
    for _ in range(2):
        with pytest.raises(holdfast.ClientClosed):
            await anext(items)


@pytest.mark.parametrize("name", ITERATORS)
def test_blocking_iterator_of_a_closed_client_raises_each_time(filled, name):
    with filled.connect_sync() as hf:
        items = ITERATORS[name](hf)
        next(items)
    for _ in range(2):
        with pytest.raises(holdfast.ClientClosed):
            next(items)


async def test_export_that_has_broken_off_raises_each_time(kit, step):
    async def break_off(request: web.Request) -> web.StreamResponse:
        response = web.StreamResponse()
        await response.prepare(request)
        await response.write(b"a line\n")
        request.transport.close()
        return response

    kit.cluster.script("history/export", step(handler=break_off))
    export = kit.client().export_history()
    for _ in range(2):
        with pytest.raises(holdfast.Unreachable, match="broke off"):
            await collect(export)


async def test_watch_asks_again_for_events_that_it_could_not_parse(kit, step):
    def stream(text: str) -> Any:
        return step(raw=web.Response(text=text, content_type="text/event-stream"))

    sent, end = kit.cluster.gate(), kit.cluster.gate()

    async def garble(request: web.Request) -> web.StreamResponse:
        response = web.StreamResponse(headers={"Content-Type": "text/event-stream"})
        await response.prepare(request)
        await response.write(STARTED.encode())
        await sent.wait()
        await response.write(b"id: 5\nevent: granted\ndata: {\n\n")
        await end.wait()
        return response

    event = '{"revision": 5, "kind": "granted", "cluster_ms": 1, "wall_ms": 1, "token": 1, "keys": ["k"]}'
    whole = stream(f"{STARTED}id: 5\nevent: granted\ndata: {event}\n\n")
    kit.cluster.script("events", step(handler=garble), whole)
    async with kit.client().watch() as watch, asyncio.timeout(5):
        sent.set()
        with pytest.raises(ValueError, match="Expecting"):
            await anext(watch)
        assert (await anext(watch)).revision == 5


async def test_second_reader_of_an_iterator_is_refused(holdfast_cluster):
    leaders = holdfast_cluster.connect().election("k").observe()
    await anext(leaders)
    reading = asyncio.ensure_future(anext(leaders))
    await holdfast_cluster.settle()
    with pytest.raises(RuntimeError, match="one at a time"):
        await anext(leaders)
    reading.cancel()


# -- observers


async def test_observer_warns_once_for_each_outage_and_misses_no_leader(holdfast_cluster, caplog):
    cluster = holdfast_cluster
    hf, candidate = cluster.connect(timeout=2), cluster.connect(owner="new")
    leaders = hf.election("k").observe()
    assert await anext(leaders) is None
    reading = asyncio.ensure_future(anext(leaders))
    for outages in (1, 2):
        cluster.partition(hf)
        await cluster.advance(60)
        if outages == 2:
            async with candidate.election("k").campaign() as leadership:
                pass
        cluster.heal()
        await cluster.advance(20)
        assert caplog.text.count("the observer of the election 'k' keeps trying") == outages
    assert [await reading, await anext(leaders)] == [holdfast.Leader("new", leadership.epoch), None]


@pytest.mark.parametrize("disturb", [cancel_read, fail_read])
async def test_observer_that_could_not_start_starts_when_iterated_again(holdfast_cluster, disturb):
    hf = holdfast_cluster.connect(timeout=1)
    leaders = hf.election("k").observe()
    holdfast_cluster.partition(hf)
    await disturb(holdfast_cluster, leaders)
    holdfast_cluster.heal()
    assert await anext(leaders) is None


async def test_observer_continues_after_a_cancelled_read(holdfast_cluster):
    hf = holdfast_cluster.connect(owner="me")
    leaders = hf.election("k").observe()
    await anext(leaders)
    await cancel_read(holdfast_cluster, leaders)
    async with hf.lock("k") as grant:
        pass
    assert [await anext(leaders), await anext(leaders)] == [
        holdfast.Leader("me", grant.token),
        None,
    ]


def forbid(step: Any) -> Any:
    return step(raw=web.json_response({"code": "forbidden", "status": 403}, status=403))


def script_lost_node(kit: Any, step: Any, *then: Any) -> Any:
    """Return an observer whose first node ends its stream, after which the nodes answer with `then`."""
    first = step(raw=web.Response(text=STARTED, content_type="text/event-stream"))
    kit.cluster.script("events", first, *then)
    return kit.client(timeout=0.001).election("k").observe()


@pytest.mark.parametrize("code", ["no_leader", "overloaded", "limit_reached"])
async def test_observer_outlasts_nodes_that_cannot_serve_it(kit, step, code, caplog):
    leaders = script_lost_node(kit, step, *[step(refuse=code)] * 1000)
    await anext(leaders)
    reading = asyncio.ensure_future(anext(leaders))
    await kit.drive(lambda: reading.done() or len(kit.cluster.calls("events")) > 10)
    assert reading.cancel()
    assert caplog.text.count("keeps trying") == 1


async def test_observer_without_its_right_raises_each_time(kit, step):
    leaders = script_lost_node(kit, step, forbid(step), forbid(step))
    await anext(leaders)
    for _ in range(2):
        with pytest.raises(holdfast.NotAllowed):
            await anext(leaders)


async def test_observer_repeats_the_failed_read_that_follows_dropped_events(kit, step):
    restarted = step(raw=web.Response(text=STARTED, content_type="text/event-stream"))
    leaders = script_lost_node(kit, step, step(refuse="no_longer_kept"), restarted)
    await anext(leaders)
    token = kit.cluster.take("k")
    kit.cluster.script("locks/read", forbid(step))
    with pytest.raises(holdfast.NotAllowed):
        await anext(leaders)
    assert await anext(leaders) == holdfast.Leader("other", token)


def test_observer_continues_on_the_next_event_loop(holdfast_cluster, closed_feeds):
    leaders = holdfast_cluster.connect().election("k").observe()
    assert asyncio.run(anext(leaders)) is None
    with holdfast_cluster.connect_sync(owner="me").lock("k") as grant:
        pass
    assert asyncio.run(anext(leaders)) == holdfast.Leader("me", grant.token)
    assert len(closed_feeds) == 2


def test_blocking_observer_continues_after_its_timeout():
    with holdfast.connect_sync("memory://observed", owner="me") as hf:
        leaders = hf.election("k").observe(timeout=0.02)
        seen = block_until(lambda: list(leaders))
        with hf.lock("k") as grant:
            seen += block_until(lambda: list(leaders))
    assert seen == [None, holdfast.Leader("me", grant.token)]


# -- the end of an iterator


@pytest.fixture
def without_collector() -> Iterator[None]:
    gc.disable()
    yield
    gc.enable()


@pytest.mark.usefixtures("without_collector")
async def test_observer_frees_its_watch_after_a_break_or_aclose(holdfast_cluster, closed_feeds):
    election = holdfast_cluster.connect().election("k")
    async for _ in election.observe():
        break
    await until(lambda: len(closed_feeds) == 1)
    async with contextlib.aclosing(election.observe()) as leaders:
        await anext(leaders)
    assert (len(closed_feeds), await collect(leaders)) == (2, [])


@pytest.mark.usefixtures("without_collector")
async def test_cancelled_observer_frees_its_watch_although_its_task_is_kept(
    holdfast_cluster, closed_feeds
):
    election, leaders = holdfast_cluster.connect().election("k"), []

    async def follow():
        async for leader in election.observe():
            leaders.append(leader)  # noqa: PERF401 - the loop never finishes

    following = asyncio.create_task(follow())
    await until(lambda: leaders)
    following.cancel()

    await until(lambda: len(closed_feeds) == 1)
    assert following.cancelled()


@pytest.mark.usefixtures("without_collector")
def test_blocking_observer_frees_its_watch_after_a_break_or_close(holdfast_cluster, closed_feeds):
    election = holdfast_cluster.connect_sync().election("k")
    for _ in election.observe():
        break
    block_until(lambda: len(closed_feeds) == 1)
    with contextlib.closing(election.observe()) as leaders:
        next(leaders)
    assert (len(closed_feeds), list(leaders)) == (2, [])


# -- Ctrl-C


@contextlib.contextmanager
def interrupt_at(monkeypatch: pytest.MonkeyPatch, step_name: str) -> Iterator[None]:
    """Expect a `KeyboardInterrupt`, which is sent when the event loop reaches a step of the block's call, and delays that step."""
    run_step, interrupted = getattr(CrossThreadCall, step_name), threading.Event()

    def interrupt_and_run(*arguments: Any) -> None:
        # The signal is repeated, because Python misses one that arrives just before the main thread begins to wait.
        for _ in range(1000):
            signal.pthread_kill(threading.main_thread().ident, signal.SIGINT)
            if interrupted.wait(0.01):
                break
        run_step(*arguments)

    def raise_once(*_: object) -> None:
        if not interrupted.is_set():
            interrupted.set()
            raise KeyboardInterrupt

    signal.signal(signal.SIGINT, raise_once)
    with monkeypatch.context() as patch, pytest.raises(KeyboardInterrupt):  # noqa: PT012
        patch.setattr(CrossThreadCall, step_name, interrupt_and_run)
        yield


@pytest.fixture
def restored_sigint() -> Iterator[None]:
    handler = signal.getsignal(signal.SIGINT)
    yield
    signal.signal(signal.SIGINT, handler)


@pytest.mark.usefixtures("restored_sigint")
@pytest.mark.parametrize("step_name", ["start", "_deliver_result"])
@pytest.mark.parametrize("name", ITERATORS)
def test_interrupted_blocking_iterator_keeps_its_item(filled, monkeypatch, name, step_name):
    hf = filled.connect_sync()
    items, expected = ITERATORS[name](hf), next(ITERATORS[name](hf))
    with interrupt_at(monkeypatch, step_name):
        next(items)
    assert next(items) == expected
