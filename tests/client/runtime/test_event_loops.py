"""Tests of one asynchronous client on successive event loops, as with a separate `asyncio.run` for each call."""

from __future__ import annotations

import asyncio
import gc
from typing import TYPE_CHECKING, Any

import pytest

import holdfast
from kit.waiting import until

if TYPE_CHECKING:
    from collections.abc import Iterator


@pytest.fixture
def hf(threaded_cluster: Any) -> Iterator[holdfast.AsyncClient]:
    client = holdfast.connect(threaded_cluster.urls, ttl=20.0)
    yield client
    asyncio.run(client.aclose())


async def within(hf: holdfast.AsyncClient, key: str) -> int:
    async with hf.lock(key) as grant:
        return grant.token


def test_client_keeps_session_across_successive_event_loops(
    hf: Any, threaded_cluster: Any, caplog: pytest.LogCaptureFixture
) -> None:
    caplog.set_level("WARNING", "holdfast")
    assert [asyncio.run(within(hf, "k")) for _ in range(3)] == [1, 2, 3]
    assert len(threaded_cluster.calls("sessions")) == 1
    assert caplog.text == ""


def test_lock_stays_held_across_event_loops(
    hf: Any, threaded_cluster: Any, caplog: pytest.LogCaptureFixture
) -> None:
    """A lock that an async client acquires in one `asyncio.run` call must still be held, and be renewed, in the next.

    Nothing renews it between the calls, so the client must log a warning when an event loop ends with a lock held.
    """
    assert asyncio.run(hf.acquire_lock("k"))
    assert "the event loop has ended, and 'k' (token 1) is still held" in caplog.text
    assert "holdfast.connect_sync" in caplog.text
    grant = hf.grant_of("k")

    async def work() -> bool:
        renewed = len(threaded_cluster.calls("sessions/renew"))
        grant._hold.lease.renewed_at -= 10.0  # it is due
        await hf.status()
        await until(lambda: len(threaded_cluster.calls("sessions/renew")) != renewed)
        return bool(await hf.acquire_lock("k"))

    assert asyncio.run(work()) is False
    assert list(threaded_cluster.holds) == ["k"]
    assert asyncio.run(hf.release_lock("k"))
    assert threaded_cluster.holds == {}


def test_lock_acquired_on_one_event_loop_can_be_marked_done_on_the_next(
    hf: Any, threaded_cluster: Any
) -> None:
    assert asyncio.run(hf.acquire_lock("k"))
    grant = hf.grant_of("k")
    asyncio.run(grant.complete("done", retain=60))
    assert threaded_cluster.calls("locks/complete")[0].body["token"] == grant.token


def test_lock_lost_between_event_loops_is_reported_on_next_call(threaded_cluster: Any) -> None:
    lost: list[str] = []
    hf = holdfast.connect(threaded_cluster.urls, on_lost=lambda grant: lost.append(grant.key))
    assert asyncio.run(hf.acquire_lock("k"))
    grant = hf.grant_of("k")
    assert grant is not None
    grant._hold.lease.deadline = 0.0
    threaded_cluster.expire()
    assert asyncio.run(hf.acquire_lock("k")) is False
    assert lost == ["k"]
    assert asyncio.run(hf.release_lock("k")) is False
    assert asyncio.run(hf.acquire_lock("k")) is True
    assert asyncio.run(hf.release_lock("k"))
    asyncio.run(hf.aclose())


def test_pending_withdrawal_resumes_on_next_event_loop(hf: Any, threaded_cluster: Any) -> None:
    """A caller abandons an acquire that was granted, and its event loop ends before the client has undone the grant.

    The client must finish undoing it on the next event loop. Otherwise it would keep renewing a lock that no caller uses.
    """
    Step = type(threaded_cluster._next_step("nothing", 0))
    assert asyncio.run(within(hf, "warm"))

    async def give_up() -> None:
        threaded_cluster.script("locks/acquire", *[Step(loses_reply=True)] * 1000)
        threaded_cluster.script("locks/cancel", *[Step(acts=False, refuse="no_leader")] * 1000)
        asking = asyncio.create_task(hf.acquire_lock("k"))
        await until(lambda: "k" in threaded_cluster.holds)
        asking.cancel()

    asyncio.run(give_up())
    assert list(threaded_cluster.holds) == ["k"]
    threaded_cluster._steps.clear()

    async def go_on() -> None:
        await hf.status()
        await until(lambda: not threaded_cluster.holds)

    asyncio.run(asyncio.wait_for(go_on(), 10))


def test_lock_is_lost_when_event_loop_closes_inside_its_block(
    hf: Any, threaded_cluster: Any
) -> None:
    """If an event loop is closed in the middle of an `async with hf.lock(...)` block, the lock must be left to expire.

    The block can never finish and its work may be half done, so a normal release would mislead the next holder.
    """
    loop = asyncio.new_event_loop()
    lock = hf.lock("k")

    async def enter() -> holdfast.Grant:
        grant: holdfast.Grant = await lock.__aenter__()
        return grant

    grant = loop.run_until_complete(enter())
    loop.run_until_complete(loop.shutdown_asyncgens())
    loop.close()
    assert asyncio.run(within(hf, "other"))
    assert grant.is_lost
    assert list(threaded_cluster.holds) == ["k"]


@pytest.mark.filterwarnings("error")
def test_a_loop_that_ends_leaves_no_connection_open(threaded_cluster: Any) -> None:
    hf = holdfast.connect(threaded_cluster.urls)
    asyncio.run(within(hf, "k"))
    assert all(not each for each in (hf._requester.transport._plain._sessions,))
    del hf
    gc.collect()
