"""Tests that a watch delivers each event once and in order, across node failures, and never skips events silently."""

from __future__ import annotations

import asyncio
import json
import subprocess
import sys
from pathlib import Path
from typing import Any

import pytest
from aiohttp import web

import holdfast
from holdfast.stores.connection.sse_feed import EVENT_BYTES_MAX, MalformedEventStream, SseParser
from kit.waiting import until

EVENTS = "events"


def event(kind: str, data: dict[str, Any], revision: int | None) -> str:
    head = "" if revision is None else f"id: {revision}\n"
    return f"{head}event: {kind}\ndata: {json.dumps(data)}\n\n"


def at(revision: int, **more: Any) -> str:
    return event("at", {"revision": revision, "first_revision": 1, "node": "n1", **more}, revision)


def fields(
    revision: int, kind: str = "granted", token: int | None = None, **more: Any
) -> dict[str, Any]:
    return {
        "revision": revision,
        "kind": kind,
        "cluster_ms": 1,
        "wall_ms": 1_700_000_000_000,
        "token": token or revision,
        "keys": ["k"],
        **more,
    }


def record(revision: int, kind: str = "granted", **more: Any) -> str:
    return event(kind, fields(revision, kind, **more), revision)


def gone(reason: str) -> str:
    return event("gone", {"reason": reason, "detail": "why", "first_revision": 40}, None)


def stream(step: Any, *parts: str, **more: Any) -> Any:
    """Return a scripted response that sends `parts` as an event stream and then ends, as if the node had died."""
    body = "".join(parts)
    return step(raw=web.Response(text=body, content_type="text/event-stream"), **more)


def asked_after(kit: Any) -> list[str | None]:
    return [each.headers.get("Last-Event-ID") for each in kit.cluster.calls(EVENTS)]


async def take(watch: Any, count: int) -> list[int]:
    return [(await anext(watch)).revision for _ in range(count)]


async def test_watch_resumes_at_another_node_without_gap_or_duplicate(kit: Any, step: Any) -> None:
    kit.cluster.script(
        EVENTS,
        stream(step, at(4), record(5)),
        stream(step, at(5), record(5), record(6)),
        stream(step, at(6), record(7)),
    )
    async with kit.client().watch("k") as watch:
        assert watch.revision == 4
        taking = asyncio.create_task(take(watch, 3))
        await kit.drive(taking.done)
        assert await taking == [5, 6, 7]
        assert watch.revision == 7
    assert asked_after(kit) == [None, "5", "6"]
    nodes = [each.node for each in kit.cluster.calls(EVENTS)]
    assert nodes[0] != nodes[1] != nodes[2]


async def test_truncated_event_is_received_whole_from_next_node(kit: Any, step: Any) -> None:
    half = record(6)[:40]
    kit.cluster.script(EVENTS, stream(step, at(4), record(5), half), stream(step, at(5), record(6)))
    async with kit.client().watch() as watch:
        taking = asyncio.create_task(take(watch, 2))
        await kit.drive(taking.done)
        assert await taking == [5, 6]


async def test_heartbeat_advances_watch_revision(kit: Any, step: Any) -> None:
    """A watch (a subscription to lock events) must resume from the position in its last heartbeat when it reconnects.

    If only events moved its position, a watch of idle keys would fall behind the history that the cluster still keeps.
    """
    kit.cluster.script(EVENTS, stream(step, at(4), ": alive\nid: 90\n\n"), stream(step, at(90)))
    async with kit.client().watch("quiet/") as watch:
        waiting = asyncio.create_task(anext(watch))
        await kit.drive(lambda: len(kit.cluster.calls(EVENTS)) >= 2)
        waiting.cancel()
        assert asked_after(kit)[:2] == [None, "90"]
        assert watch.revision == 90


@pytest.mark.parametrize(
    ("announced", "seconds"), [({"heartbeat_ms": 1_500}, 3.0), ({"heartbeat_ms": 10_000}, 11.5)]
)
async def test_watch_fails_over_when_its_node_misses_a_heartbeat_and_no_sooner(
    kit: Any, step: Any, announced: dict[str, int], seconds: float
) -> None:
    never = kit.cluster.gate()

    async def silent(request: web.Request) -> web.StreamResponse:
        response = web.StreamResponse(headers={"Content-Type": "text/event-stream"})
        await response.prepare(request)
        await response.write(at(4, **announced).encode())
        await never.wait()
        return response

    kit.cluster.script(EVENTS, step(handler=silent), stream(step, at(4), record(5)))
    async with kit.client().watch() as watch:
        taking = asyncio.create_task(take(watch, 1))
        await until(lambda: any(kit.clock._timeouts))
        began = kit.clock.now()
        await kit.drive(lambda: watch._feed is None)
        assert seconds <= kit.clock.now() - began <= seconds + 1.0
        await until(taking.done)
        assert await taking == [5]


async def test_cancelled_try_to_connect_continues_at_the_next_node(kit: Any, step: Any) -> None:
    kit.cluster.script(EVENTS, step(gate=kit.cluster.gate()), stream(step, at(4), record(5)))
    watch = kit.client().watch()
    polling = asyncio.create_task(anext(watch))
    await until(lambda: kit.cluster.calls(EVENTS))
    polling.cancel()
    await asyncio.wait({polling})
    assert await take(watch, 1) == [5]
    watch.close()
    frozen, healthy = kit.cluster.calls(EVENTS)
    assert frozen.node != healthy.node


@pytest.mark.parametrize("how", ["410", "gone"])
async def test_watch_from_a_compacted_revision_raises_no_longer_kept_error(
    kit: Any, step: Any, how: str
) -> None:
    refused = step(refuse="no_longer_kept", extra={"first_revision": 40})
    said = stream(step, at(4), gone("no_longer_kept"))
    kit.cluster.script(EVENTS, refused if how == "410" else said)
    watch = kit.client().watch(after=4)
    with pytest.raises(holdfast.NoLongerKept) as lost:
        await anext(watch)
    assert lost.value.first_revision == 40
    watch.close()


async def test_watch_with_restart_yields_restarted_marker_when_events_were_compacted(
    kit: Any, step: Any
) -> None:
    """A subscriber to lock events with `restart=True` must get a `Restarted` item if it has missed events for good.

    That item must come after the new subscription has begun, so that a caller who then rereads the locks misses no change.
    """
    kit.cluster.script(
        EVENTS,
        step(refuse="no_longer_kept", extra={"first_revision": 40}),
        stream(step, at(44), record(45)),
    )
    async with kit.client().watch(after=4, restart=True) as watch:
        assert await anext(watch) == holdfast.Restarted(44)
        assert await take(watch, 1) == [45]
    assert asked_after(kit) == ["4", None]


@pytest.mark.parametrize("reason", ["slow_reader", "stopping", "no_leader"])
async def test_watch_dropped_by_the_node_resumes_after_the_last_received_event(
    kit: Any, step: Any, reason: str
) -> None:
    kit.cluster.script(
        EVENTS, stream(step, at(4), record(5), gone(reason)), stream(step, at(5), record(6))
    )
    async with kit.client().watch() as watch:
        taking = asyncio.create_task(take(watch, 2))
        await kit.drive(taking.done)
        assert await taking == [5, 6]


async def test_watch_raises_unreachable_after_timeout_and_stays_resumable(kit: Any) -> None:
    client = kit.client(urls=["http://127.0.0.1:1"], timeout=2.0)
    watch = client.watch(after=4)
    asking = asyncio.create_task(anext(watch))
    await kit.drive(asking.done)
    with pytest.raises(holdfast.Unreachable):
        await asking
    assert watch.revision == 4


async def test_watch_fails_over_when_node_is_at_watcher_limit(kit: Any, step: Any) -> None:
    kit.cluster.script(
        EVENTS,
        step(refuse="limit_reached", extra={"limit": "watchers_max"}),
        stream(step, at(4), record(5)),
    )
    async with kit.client().watch() as watch:
        assert await take(watch, 1) == [5]


async def test_a_cancelled_wait_loses_no_event_and_a_closed_watch_ends(kit: Any, step: Any) -> None:
    gate = kit.cluster.gate()

    async def later(request: web.Request) -> web.StreamResponse:
        response = web.StreamResponse(headers={"Content-Type": "text/event-stream"})
        await response.prepare(request)
        await response.write(at(4).encode())
        await gate.wait()
        await response.write(record(5).encode())
        return response

    kit.cluster.script(EVENTS, step(handler=later))
    async with kit.client().watch() as watch:
        waiting = asyncio.create_task(anext(watch))
        for _ in range(5):
            await asyncio.sleep(0)
        waiting.cancel()
        await asyncio.wait({waiting})
        gate.set()
        assert await take(watch, 1) == [5]
    assert [each async for each in watch] == []


async def test_watch_on_sqlite_backend_is_refused_as_unsupported(tmp_path: Path) -> None:
    async with holdfast.connect(f"sqlite:///{tmp_path / 'locks.db'}") as client:
        with pytest.raises(holdfast.Unsuitable, match="keeps no events"):
            client.watch()


def test_the_blocking_watch_is_an_iterator_with_a_timeout(threaded_cluster: Any, step: Any) -> None:
    cluster = threaded_cluster
    gate = cluster.gate()

    async def slow(request: web.Request) -> web.StreamResponse:
        response = web.StreamResponse(headers={"Content-Type": "text/event-stream"})
        await response.prepare(request)
        await response.write((at(4) + record(5) + record(6)).encode())
        await gate.wait()
        return response

    cluster.script(EVENTS, step(handler=slow))
    with (
        holdfast.connect_sync(cluster.urls) as client,
        client.watch("k", timeout=0.05) as watch,
    ):
        assert watch.revision == 4
        assert [each.revision for each in watch] == [5, 6]
        assert list(watch) == []
        assert watch.revision == 6


FORKING = """
import gc, json, os, signal, sys, weakref
import holdfast

def is_refused(items):
    try:
        next(items)
    except holdfast.ClientClosed:
        return True

with holdfast.connect_sync(sys.argv[1].split(",")) as hf:
    history = hf.history("k")
    told = [next(history).revision]
    rest = hf.export_history()  # not begun
    read, write = os.pipe()
    with hf.watch("k") as watch:
        told.append(next(watch).revision)
        pid = os.fork()
        if pid == 0:
            signal.alarm(20)  # a child that hangs is not left behind
            told = [is_refused(watch)]
        else:
            os.close(write)
            told.append(json.loads(os.read(read, 65536)))
            os.waitpid(pid, 0)
            hf.read_lock("k")
            told += [next(watch).revision, next(history).revision]
    if pid == 0:
        inherited = [weakref.ref(watch._watch), weakref.ref(history._items)]
        history.close()
        told.append(is_refused(rest))
        del history, watch
        gc.collect()
        told.append(all(each() is not None for each in inherited))
        os.write(write, json.dumps(told).encode())
        os._exit(0)
    print(json.dumps(told))
"""


@pytest.mark.slow
def test_forked_child_does_not_disturb_parents_watch(threaded_cluster: Any, step: Any) -> None:
    """A process forks while it has a watch (a subscription to lock events) open, and must keep receiving its events.

    The child must neither close that watch nor wait for the client's background thread, which exists only in the parent.
    """
    cluster = threaded_cluster
    child_has_ended, end = cluster.gate(), cluster.gate()

    async def events(request: web.Request) -> web.StreamResponse:
        response = web.StreamResponse(headers={"Content-Type": "text/event-stream"})
        await response.prepare(request)
        await response.write((at(4) + record(5)).encode())
        await child_has_ended.wait()
        await response.write(record(6).encode())
        await end.wait()
        return response

    async def read(request: web.Request) -> web.Response:
        child_has_ended.set()
        return web.json_response(lock_body(None))

    def page(*revisions: int, **more: Any) -> Any:
        records = [fields(each) for each in revisions]
        body = {"key": "k", "records": records, "first_revision": 1, "last_revision": 6, **more}
        return step(raw=web.json_response(body))

    cluster.script(EVENTS, step(handler=events))
    cluster.script("locks/read", step(handler=read))
    cluster.script("history/read", page(5, next=5), page(6, next=None))
    run = subprocess.run(  # noqa: S603 - our own script
        [sys.executable, "-W", "ignore::DeprecationWarning", "-c", FORKING, ",".join(cluster.urls)],
        capture_output=True,
        text=True,
        timeout=30,
        check=False,
    )
    assert (run.returncode, run.stderr) == (0, "")
    assert json.loads(run.stdout) == [5, 5, [True, True, True], 6, 6]


def lock_body(token: int | None, previous: int | None = None) -> dict[str, Any]:
    holder = {"token": token, "session_ref": "r", "owner": f"node {token}", "remaining_ms": 1}
    return {
        "key": "k",
        "holders": [] if token is None else [holder],
        "waiters": [],
        "queue_length": 0,
        "previous": None if previous is None else {"token": previous, "ended": "released"},
    }


async def test_observe_yields_current_leader_and_each_change(kit: Any, step: Any) -> None:
    """`election(key).observe()` must yield the current holder of the key, and then each later change of holder.

    It subscribes to lock events before it reads the current holder, so it must skip events that are older than that read.
    """
    kit.cluster.script(
        EVENTS,
        stream(
            step,
            at(4),
            record(5, token=3, owner="node 3"),
            record(6, "ended", token=3, ended="released"),
            record(7, token=4, owner="node 4"),
            record(8, "ended", token=4, ended="expired"),
            record(9, token=5, owner="node 5"),
        ),
    )
    kit.cluster.script("locks/read", step(raw=web.json_response(lock_body(4, previous=3))))
    seen = []
    observing = kit.client().election("k").observe()
    async for leader in observing:
        seen.append(leader)
        if len(seen) == 3:
            break
    await observing.aclose()
    assert seen == [holdfast.Leader("node 4", 4), None, holdfast.Leader("node 5", 5)]


async def test_resign_releases_leadership_once_and_block_exits_without_error(kit: Any) -> None:
    client = kit.client()
    async with client.election("boss").campaign() as leadership:
        assert leadership.is_leader
        assert leadership.epoch == leadership.grant.token
        assert await leadership.resign() is True
        assert not leadership.is_leader
        assert await leadership.resign() is False
    assert kit.cluster.holds == {}
    assert len(kit.cluster.calls("locks/release")) == 1


# -- the format ------------------------------------------------------------------------------------------------------------


def test_sse_parser_gives_same_events_for_any_chunking() -> None:
    whole = (at(4) + ": alive\nid: 5\n\n" + record(6).replace("\n", "\r\n")).encode()
    pieces = SseParser()
    found = [frame for byte in whole for frame in pieces.feed(bytes([byte]))]
    assert found == SseParser().feed(whole)
    assert [(each.id, each.data is None) for each in found] == [
        ("4", False),
        ("5", True),
        ("6", False),
    ]


def test_sse_parser_refuses_unbounded_event() -> None:
    with pytest.raises(MalformedEventStream):
        SseParser().feed(b"x" * (EVENT_BYTES_MAX + 1))
    parser = SseParser()
    line = b"data: " + b"x" * 60_000 + b"\n"
    for _ in range(EVENT_BYTES_MAX // len(line)):
        parser.feed(line)
    with pytest.raises(MalformedEventStream):
        parser.feed(line)
