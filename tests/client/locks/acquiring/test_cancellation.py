"""Tests that a cancellation or timeout at any point leaves no lock or waiter behind, and the client still works.

Each scenario is run repeatedly and cancelled one event loop iteration later each time, until it finishes before the
cancellation. This covers every point at which the client waits, including points that the test does not know.
"""

from __future__ import annotations

import asyncio
from contextlib import suppress
from typing import TYPE_CHECKING

import pytest

import holdfast
from holdfast.testing import Cluster

if TYPE_CHECKING:
    from collections.abc import Awaitable, Callable

    Story = Callable[[holdfast.AsyncClient], Awaitable[object]]
    Setting = Callable[[Cluster, holdfast.AsyncClient, holdfast.AsyncClient], Awaitable[object]]

TURNS_MAX = 2000
"""Far more than any of the stories takes."""


async def fresh(cluster: Cluster, hf: holdfast.AsyncClient, other: holdfast.AsyncClient) -> None:
    """Set up nothing, so that the scenario has to open a session first."""


async def warm(cluster: Cluster, hf: holdfast.AsyncClient, other: holdfast.AsyncClient) -> None:
    """Open the client's session before the scenario starts."""
    async with hf.lock("warm"):
        pass


async def contended(
    cluster: Cluster, hf: holdfast.AsyncClient, other: holdfast.AsyncClient
) -> None:
    """Let another client hold the lock and release it while the scenario runs."""
    await warm(cluster, hf, other)
    assert await other.acquire_lock("k")
    grant = other.grant_of("k")

    async def release_soon() -> None:
        for _ in range(25):
            await asyncio.sleep(0)
        await other.release_lock(grant)

    cluster.releasing = asyncio.create_task(release_soon())  # type: ignore[attr-defined]


async def losing(cluster: Cluster, hf: holdfast.AsyncClient, other: holdfast.AsyncClient) -> None:
    """Make every kind of call lose one response and one request before it succeeds."""
    for call in ("open", "acquire", "release", "cancel", "close"):
        cluster.lose_reply(hf, call)  # type: ignore[arg-type]
        cluster.lose_request(hf, call)  # type: ignore[arg-type]


async def block(hf: holdfast.AsyncClient) -> None:
    async with hf.lock("k", wait=60):
        await asyncio.sleep(0)


async def block_of_its_own_session(hf: holdfast.AsyncClient) -> None:
    async with hf.lock(["k", "j"], wait=60, max_hold=100.0):
        await asyncio.sleep(0)


async def plain_calls(hf: holdfast.AsyncClient) -> None:
    if await hf.acquire_lock("k", wait=60):
        try:
            await asyncio.sleep(0)
        finally:
            await hf.release_lock("k")


async def wait_for_around_the_call(hf: holdfast.AsyncClient) -> None:
    if await asyncio.wait_for(hf.acquire_lock("k", wait=60), 1000):
        try:
            await asyncio.sleep(0)
        finally:
            await asyncio.wait_for(hf.release_lock("k"), 1000)


async def decorated(hf: holdfast.AsyncClient) -> None:
    @hf.locked("k", on_held="wait")
    async def work() -> None:
        await asyncio.sleep(0)

    await work()


STORIES = [block, block_of_its_own_session, plain_calls, wait_for_around_the_call, decorated]


@pytest.mark.sampled("setting")
@pytest.mark.slow
@pytest.mark.parametrize("setting", [fresh, warm, contended, losing])
@pytest.mark.parametrize("story", STORIES)
async def test_cancellation_at_any_loop_iteration_leaves_no_lock_or_waiter(
    setting: Setting, story: Story
) -> None:
    for turn in range(TURNS_MAX):
        async with Cluster() as cluster:
            hf, other = cluster.connect(), cluster.connect()
            await setting(cluster, hf, other)
            telling = asyncio.ensure_future(story(hf))
            for _ in range(turn):
                await asyncio.sleep(0)
            was_cancelled = telling.cancel()
            await cluster.advance(1.0)
            with suppress(asyncio.CancelledError):
                await telling
            # asyncio.wait_for of Python 3.11 may swallow a cancellation that meets the result; then the story ended by itself.
            assert telling.cancelled() == was_cancelled or story is wait_for_around_the_call
            await left_nothing(cluster, hf, other, turn)
        if not was_cancelled:
            break
    else:
        pytest.fail("the story never ended")
    assert turn > 5, "too short a story to be worth telling"


async def left_nothing(
    cluster: Cluster, hf: holdfast.AsyncClient, other: holdfast.AsyncClient, turn: int
) -> None:
    """Assert that no lock or waiter is left, and that both clients can still acquire the lock."""
    assert cluster.held() == {}, f"a lock stayed behind after turn {turn}"
    assert cluster.waiting("k") == 0, f"a waiter stayed behind after turn {turn}"
    asking = asyncio.ensure_future(take_turns(hf, other))
    await cluster.advance(10.0)  # messages may still be being lost
    await asking
    assert len(hf._core.holds) == 0
    shared = hf._core.sessions._shared
    assert shared is not None
    assert not shared.ids.unfinished, f"a request stayed unfinished after turn {turn}"
    assert len(hf._core.sessions) == 1, f"a session stayed behind after turn {turn}"


async def take_turns(*clients: holdfast.AsyncClient) -> None:
    for client in clients:
        async with client.lock("k", reentrant=True):
            pass


@pytest.mark.slow
@pytest.mark.parametrize("setting", [warm, losing])
async def test_cancelled_aclose_still_releases_locks(setting: Setting) -> None:
    for turn in range(TURNS_MAX):
        async with Cluster() as cluster:
            hf, other = cluster.connect(), cluster.connect()
            await setting(cluster, hf, other)
            getting = asyncio.ensure_future(hf.acquire_lock("k"))
            await cluster.advance(1.0)
            assert await getting
            closing = asyncio.ensure_future(hf.aclose())
            for _ in range(turn):
                await asyncio.sleep(0)
            was_cancelled = closing.cancel()
            await cluster.advance(1.0)
            with suppress(asyncio.CancelledError):
                await closing
            if turn > 0:  # else it was cancelled before it had begun: then it is not closed
                assert cluster.held() == {}
        if not was_cancelled:
            break
    else:
        pytest.fail("the closing never ended")


@pytest.mark.parametrize("after", [n / 20 for n in range(1, 40)])
async def test_caller_timeout_at_any_moment_leaves_no_lock_or_waiter(after: float) -> None:
    async with Cluster() as cluster:
        hf, other = cluster.connect(), cluster.connect()
        cluster.lose_reply(hf, "acquire", times=4)
        cluster.lose_request(hf, "acquire", times=4)
        cluster.lose_reply(hf, "cancel", times=2)

        async def work() -> None:
            async with hf.lock("k", wait=60):
                await asyncio.Event().wait()

        working = asyncio.create_task(work())
        await cluster.advance(after)
        working.cancel()
        await cluster.advance(3.0)
        assert working.cancelled()
        await left_nothing(cluster, hf, other, turn=0)


@pytest.mark.slow
async def test_release_completes_despite_second_cancellation() -> None:
    for turn in range(1, 60):
        async with Cluster() as cluster:
            hf, other = cluster.connect(), cluster.connect()
            entered = asyncio.Event()

            async def work(hf: holdfast.AsyncClient = hf, entered: asyncio.Event = entered) -> None:
                async with hf.lock("k"):
                    entered.set()
                    await asyncio.Event().wait()

            cluster.lose_reply(hf, "release")
            working = asyncio.create_task(work())
            await entered.wait()
            working.cancel()
            for _ in range(turn):
                await asyncio.sleep(0)
            working.cancel()
            await cluster.advance(1.0)
            assert working.cancelled()
            await left_nothing(cluster, hf, other, turn)
