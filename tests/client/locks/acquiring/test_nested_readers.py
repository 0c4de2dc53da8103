"""Tests of a reader that takes its keys again. The conformance suite has the main cases on every store."""

from __future__ import annotations

import asyncio
from concurrent.futures import ThreadPoolExecutor
from contextlib import AsyncExitStack
from typing import TYPE_CHECKING, Any

import pytest

import holdfast
from holdfast.locks.grant import hold_of

if TYPE_CHECKING:
    from holdfast.testing import Cluster


@pytest.fixture
def cluster(holdfast_cluster: Cluster) -> Cluster:
    return holdfast_cluster


@pytest.fixture
def hf(cluster: Cluster) -> holdfast.AsyncClient:
    return cluster.connect()


async def queue_writer(cluster: Cluster, key: str) -> asyncio.Task[bool]:
    writing = asyncio.create_task(cluster.connect().acquire_lock(key, wait=600))
    await cluster.settle()
    assert cluster.waiting(key) == 1
    return writing


async def read(hf: holdfast.AsyncClient, keys: Any, **options: Any) -> holdfast.Grant:
    async with hf.shared(keys, **options) as grant:
        return grant


@pytest.mark.parametrize("options", [{}, {"wait": 5}, {"ttl": 30}, {"max_hold": 1, "wait": None}])
async def test_inner_reader_enters_behind_a_writer_and_leaves_the_outer_lock_held(
    cluster: Cluster, hf: holdfast.AsyncClient, options: dict[str, Any]
) -> None:
    async with hf.shared(["a", "b"]) as outer:
        writing = await queue_writer(cluster, "b")
        assert (await read(hf, "b", **options)).token == outer.token
        await cluster.advance(30)
        assert outer.remaining() > 0.0
        assert not writing.done()
    assert await cluster.run(writing)


async def test_inner_reader_keeps_its_own_options_without_a_writer(
    cluster: Cluster, hf: holdfast.AsyncClient
) -> None:
    async with hf.shared("k") as outer:
        inner = await hf.shared("k", max_hold=1, wait=5).acquire()
        await cluster.advance(2)
        assert (inner.is_lost, outer.is_lost) == (True, False)


async def test_decorated_reader_may_call_itself_behind_a_writer(
    cluster: Cluster, hf: holdfast.AsyncClient
) -> None:
    @hf.locked("k", mode="shared", wait=None)
    async def count(levels: int) -> int:
        return 0 if levels == 0 else 1 + await count(levels - 1)

    async with hf.shared("k"):
        writing = await queue_writer(cluster, "k")
        assert await count(3) == 3
    assert await cluster.run(writing)


async def test_reader_in_a_child_task_queues_behind_the_writer(
    cluster: Cluster, hf: holdfast.AsyncClient
) -> None:
    async with hf.shared("k"):
        writing = await queue_writer(cluster, "k")
        with pytest.raises(holdfast.NotAcquired):
            await asyncio.create_task(read(hf, "k"))
    assert await cluster.run(writing)


async def test_later_job_of_a_pool_thread_does_not_pass_the_writer(cluster: Cluster) -> None:
    lock, loop = cluster.connect_sync().shared("k"), asyncio.get_running_loop()
    with ThreadPoolExecutor(1) as pool:
        await loop.run_in_executor(pool, lock.acquire)
        writing = await queue_writer(cluster, "k")
        with pytest.raises(holdfast.NotAcquired):
            await loop.run_in_executor(pool, lambda: lock.acquire())  # noqa: PLW0108 - a job without the task
        writing.cancel()


async def test_permit_is_not_entered_again(cluster: Cluster, hf: holdfast.AsyncClient) -> None:
    async with hf.semaphore("k", 1):
        waiting = asyncio.create_task(cluster.connect().semaphore("k", 1, wait=60).acquire())
        await cluster.settle()
        with pytest.raises(holdfast.NotAcquired):
            await hf.semaphore("k", 1).acquire()
    assert await cluster.run(waiting)


async def test_inner_reader_enters_a_lock_with_a_short_lease(
    cluster: Cluster, hf: holdfast.AsyncClient
) -> None:
    async with hf.shared("k", ttl=1) as outer:
        writing = await queue_writer(cluster, "k")
        assert (await read(hf, "k")).token == outer.token
    assert await cluster.run(writing)


@pytest.mark.parametrize("by_grant", [False, True])
async def test_key_stays_held_for_the_inner_reader_if_the_outer_one_releases_first(
    cluster: Cluster, hf: holdfast.AsyncClient, by_grant: bool
) -> None:
    lock = hf.shared("k")
    outer = await lock.acquire()
    writing = await queue_writer(cluster, "k")
    async with hf.shared("k"):
        await (hf.release_lock(outer) if by_grant else lock.release())
        await cluster.advance(30)
        assert not writing.done()
    assert await cluster.run(writing)


async def test_inner_reader_does_not_enter_a_lock_that_a_writer_has_taken_over(
    cluster: Cluster, hf: holdfast.AsyncClient
) -> None:
    cluster.expire(await hf.shared("k", ttl=60).acquire())
    assert await cluster.connect().acquire_lock("k")
    writing = await queue_writer(cluster, "k")
    with pytest.raises(holdfast.NotAcquired):
        await read(hf, "k")
    writing.cancel()


@pytest.mark.parametrize("is_block", [False, True])
async def test_inner_grant_ends_only_its_own_use_and_only_once(
    cluster: Cluster, hf: holdfast.AsyncClient, is_block: bool
) -> None:
    outer = await hf.shared("k").acquire()
    writing = await queue_writer(cluster, "k")
    async with AsyncExitStack() as stack:
        lock = hf.shared("k")
        inner = await (stack.enter_async_context(lock) if is_block else lock.acquire())
        assert (inner is outer, inner.fence) == (False, outer.fence)
        assert [await hf.release_lock(inner) for _ in range(2)] == [True, False]
    assert (inner.remaining(), inner.is_lost) == (0.0, False)
    with pytest.raises(holdfast.NotEnoughTime, match="was released"):
        inner.guard(1)
    await cluster.advance(30)
    assert (outer.remaining() > 0.0, writing.done()) == (True, False)
    assert await hf.release_lock(outer)
    assert await cluster.run(writing)


async def test_loss_is_reported_with_the_grant_that_is_still_in_use(cluster: Cluster) -> None:
    lost: list[holdfast.Grant] = []
    hf = cluster.connect(on_lost=lost.append)
    outer = await hf.shared("k").acquire()
    writing = await queue_writer(cluster, "k")
    inner = await hf.shared("k").acquire()
    assert [await hf.release_lock(outer) for _ in range(2)] == [True, False]
    assert (outer.remaining(), inner.remaining() > 0.0) == (0.0, True)
    cluster.expire(inner)
    await cluster.advance(30)
    assert (lost, inner.is_lost, outer.is_lost) == ([inner], True, False)
    assert await writing


async def test_overlapping_acquires_stop_entering_when_the_first_has_ended(
    cluster: Cluster, hf: holdfast.AsyncClient
) -> None:
    first = await hf.shared("k").acquire()
    writing = await queue_writer(cluster, "k")
    second = await hf.shared("k").acquire()
    await hf.release_lock(first)
    with pytest.raises(holdfast.NotAcquired):
        await hf.shared("k").acquire()
    await hf.release_lock(second)
    assert await cluster.run(writing)


async def test_block_that_outlives_the_first_use_admits_readers_but_cannot_pass_that_on(
    cluster: Cluster, hf: holdfast.AsyncClient
) -> None:
    first = await hf.shared("k").acquire()
    writing = await queue_writer(cluster, "k")
    async with AsyncExitStack() as third:
        async with hf.shared("k"):
            await hf.release_lock(first)
            await third.enter_async_context(hf.shared("k"))
        with pytest.raises(holdfast.NotAcquired):
            await hf.shared("k").acquire()
    assert await cluster.run(writing)


async def test_dispatcher_whose_jobs_release_its_lock_object_stops_entering_it(
    cluster: Cluster, hf: holdfast.AsyncClient
) -> None:
    lock = hf.shared("k")
    token = (await lock.acquire()).token
    writing = await queue_writer(cluster, "k")
    assert (await lock.acquire()).token == token
    await asyncio.shield(lock.release())  # its own release is no evidence of jobs
    assert (await lock.acquire()).token == token

    async def finish_job() -> None:
        await lock.release()

    await asyncio.create_task(finish_job())
    with pytest.raises(holdfast.NotAcquired):
        await lock.acquire()
    await lock.release()
    assert await cluster.run(writing)


@pytest.mark.parametrize("is_inner_gathered", [False, True])
async def test_reader_enters_a_lock_that_a_temporary_task_has_acquired_for_it(
    cluster: Cluster, hf: holdfast.AsyncClient, is_inner_gathered: bool
) -> None:
    (outer,) = await asyncio.gather(hf.shared("k").acquire())
    writing = await queue_writer(cluster, "k")
    acquiring = hf.shared("k").acquire()
    inner = await (asyncio.create_task(acquiring) if is_inner_gathered else acquiring)
    assert [await hf.release_lock(each) for each in (inner, outer)] == [True, True]
    assert await cluster.run(writing)


async def test_blocking_reader_outside_a_task_enters_again_after_its_own_release(
    cluster: Cluster,
) -> None:
    hf, loop = cluster.connect_sync(), asyncio.get_running_loop()

    def read_twice() -> asyncio.Task[bool]:
        with hf.shared("k") as outer:
            writing = asyncio.run_coroutine_threadsafe(queue_writer(cluster, "k"), loop).result(30)
            for _ in range(2):
                inner = hf.shared("k")
                assert inner.acquire().token == outer.token
                inner.release()
        return writing

    assert await cluster.run(await asyncio.to_thread(read_twice))


async def test_further_key_is_waited_for_and_its_refusal_names_all_keys(
    cluster: Cluster, hf: holdfast.AsyncClient
) -> None:
    assert await cluster.connect().acquire_lock("b")

    async def read_both() -> None:
        async with hf.shared("a"):
            await read(hf, ["a", "b"], wait=5)

    began_at = cluster.now()
    with pytest.raises(holdfast.NotAcquired) as refused:
        await cluster.run(read_both())
    assert (refused.value.code, refused.value.keys) == ("wait_timeout", ("a", "b"))
    assert cluster.now() - began_at == pytest.approx(5, abs=0.1)


async def test_inner_lock_with_a_further_key_outlasts_the_time_limit_of_the_outer_one(
    cluster: Cluster, hf: holdfast.AsyncClient
) -> None:
    other = cluster.connect()
    assert await other.acquire_lock("b")

    async def read_both(stack: AsyncExitStack) -> holdfast.Grant:
        await hf.shared("a", max_hold=30).acquire()
        return await stack.enter_async_context(hf.shared(["a", "b"], wait=60))

    async with AsyncExitStack() as stack:
        reading = asyncio.create_task(read_both(stack))
        await cluster.advance(1)
        assert await other.release_lock("b")
        inner = await cluster.run(reading)
        await cluster.advance(60)
        assert not inner.is_lost
        assert not await other.acquire_lock("a")


async def test_wait_of_an_inner_reader_outlasts_an_outage_longer_than_the_timeout(
    cluster: Cluster,
) -> None:
    hf = cluster.connect(ttl=300, timeout=2)

    async def read_twice() -> bool:
        async with hf.shared("k") as outer:
            cluster.partition(hf)
            return (await read(hf, "k", wait=60)).token != outer.token

    reading = asyncio.create_task(read_twice())
    await cluster.advance(20)
    cluster.heal()
    assert await cluster.run(reading)


async def test_lock_whose_last_user_has_left_cannot_be_entered_again(
    hf: holdfast.AsyncClient,
) -> None:
    """That user may be on another thread, between leaving the lock and releasing it."""
    hold = hold_of(await hf.shared("k").acquire())
    outer, inner = hold.find_user(hold.grant), object()
    assert hold.enter_again(inner)
    assert not hold.leave(outer)
    assert hold.leave(inner)
    assert not hold.enter_again(inner)
