"""Tests of a call for a key that its caller holds: entering it again, waiting for it, and releasing each use."""

import asyncio
import itertools
from concurrent.futures import ThreadPoolExecutor
from contextlib import nullcontext

import pytest
from asgiref.sync import sync_to_async

import holdfast
from kit.waiting import until


@pytest.fixture
def cluster(holdfast_cluster):
    return holdfast_cluster


@pytest.fixture
def hf(cluster):
    return cluster.connect()


class TestWaiting:
    @pytest.mark.parametrize(
        "options", [{}, {"mode": "shared", "limit": 1}], ids=["lock", "permit"]
    )
    async def test_dispatcher_waits_until_its_worker_releases(self, cluster, hf, options):
        async def work(grant):
            await cluster.sleep(3)
            await hf.release_lock(grant)

        async def dispatch():
            worker = asyncio.create_task(work(await hf.lock("k", **options).acquire()))
            await hf.lock("k", wait=10, **options).acquire()
            return worker.done()

        assert await cluster.run(dispatch())

    async def test_blocking_dispatcher_waits_until_its_worker_releases(self, cluster):
        hf, grants = cluster.connect_sync(), []

        def dispatch():
            grants.append(hf.acquire_lock("k") and hf.grant_of("k"))
            return hf.acquire_lock("k", wait=600)

        dispatching = asyncio.create_task(asyncio.to_thread(dispatch))
        await until(lambda: dispatching.done() or cluster.waiting("k"))
        assert hf.release_lock(grants[0])
        assert await dispatching

    @pytest.mark.parametrize("outer", [None, "a"], ids=["waited for", "held meanwhile"])
    async def test_oldest_lock_of_a_dispatcher_that_has_waited_is_part_of_its_deadlocks(
        self, cluster, hf, outer
    ):
        other = cluster.connect()

        async def take_the_keys_in_the_other_order():
            async with other.lock("j"), other.lock(outer or "k", wait=600):
                pass

        async def release_later(grant):
            await cluster.sleep(1)
            await hf.release_lock(grant)

        async def dispatch():
            releasing = asyncio.create_task(release_later(await hf.lock("k").acquire()))
            async with hf.lock(outer) if outer else nullcontext(), hf.lock("k", wait=10):
                rival = asyncio.create_task(take_the_keys_in_the_other_order())
                await cluster.sleep(1)
                with pytest.raises(holdfast.Deadlock):
                    await hf.lock("j", wait=60).acquire()
            await asyncio.gather(releasing, rival)

        await cluster.run(dispatch())

    async def test_wait_that_nobody_ends_runs_out_and_leaves_the_lock_held(self, cluster, hf):
        async def ask_twice():
            results = [await hf.acquire_lock("k", wait=5) for _ in range(2)]
            return *results, await hf.release_lock("k")

        began_at = cluster.now()
        assert await cluster.run(ask_twice()) == (True, False, True)
        assert cluster.now() - began_at == pytest.approx(5, abs=0.1)

    async def test_wait_for_the_callers_block_is_refused_at_once(self, hf, caplog):
        async with hf.lock("k"):
            with pytest.raises(holdfast.NotAcquired, match="reentrant=True"):
                await hf.lock("k", wait=5).acquire()
        assert caplog.messages == []

    async def test_wait_that_would_block_the_holders_event_loop_is_refused(self, cluster, caplog):
        hf = cluster.connect_sync()
        assert [hf.acquire_lock("k", wait=5) for _ in range(2)] == [True, False]
        assert "use holdfast.connect" in caplog.text

    async def test_unlimited_wait_is_refused_and_logs_why_without_advising_reentry(
        self, hf, caplog
    ):
        assert [await hf.acquire_lock("k", wait=None) for _ in range(2)] == [True, False]
        (message,) = caplog.messages
        assert "give a finite wait" in message
        assert "reentrant" not in message


class TestPoolJobs:
    def test_later_job_does_not_enter_an_earlier_jobs_lock(self, cluster):
        lock = cluster.connect_sync().lock("k", reentrant=True)
        with ThreadPoolExecutor(1) as pool:
            pool.submit(lock.acquire).result()
            for _ in range(2):
                with pytest.raises(holdfast.NotAcquired) as refused:
                    pool.submit(lock.acquire).result()
                assert "reentrant" not in str(refused.value)

    async def test_task_enters_its_lock_again_across_sync_to_async(self, cluster):
        hf = cluster.connect_sync()
        acquire = sync_to_async(lambda: hf.lock("k", reentrant=True).acquire())
        assert (await acquire()).token == (await acquire()).token

    async def test_wait_through_sync_to_async_blocks_no_event_loop_and_so_waits(self, cluster):
        hf = cluster.connect_sync()
        grant = await sync_to_async(hf.shared("k").acquire)()
        waiting = asyncio.create_task(
            sync_to_async(hf.lock("k", wait=600, reentrant=True).acquire)()
        )
        await until(lambda: waiting.done() or cluster.waiting("k"))
        hf.release_lock(grant)
        assert (await waiting).token > grant.token


class TestTemporaryTask:
    """`gather` runs each coroutine in a task of its own, as `wait_for` does before Python 3.12."""

    async def test_calling_task_enters_and_releases_the_lock_after_a_refusal(self, cluster, hf):
        lock = hf.lock("k")
        (grant,) = await asyncio.gather(lock.acquire())
        with pytest.raises(holdfast.NotAcquired):
            await lock.acquire()
        async with hf.lock("k", reentrant=True) as inner:
            assert inner.token == grant.token
        await lock.release()
        assert cluster.held() == {}
        assert not hf._find_hold_registry().is_holding(asyncio.current_task())

    @pytest.mark.parametrize("reentrant", [False, True])
    async def test_concurrent_acquires_wait_for_each_other(self, cluster, hf, reentrant):
        lock = hf.lock("k", wait=None, reentrant=reentrant)
        first, second = (asyncio.create_task(lock.acquire()) for _ in range(2))
        await cluster.settle()
        assert (first.done(), second.done()) == (True, False)
        await hf.release_lock(first.result())
        assert (await cluster.run(second)).token > first.result().token


@pytest.mark.parametrize("order", list(itertools.permutations(range(3))))
@pytest.mark.parametrize("by_grant", list(itertools.product([False, True], repeat=3)))
async def test_reentered_lock_is_held_until_each_acquire_has_a_release(
    cluster, hf, order, by_grant
):
    assert await hf.acquire_lock("k")
    grant = hf.grant_of("k")
    locks = [hf.lock("k", reentrant=True) for _ in range(2)]
    grants = [grant, *[await lock.acquire() for lock in locks]]
    releases = [lambda: hf.release_lock("k"), *(lock.release for lock in locks)]
    for index in order:
        assert "k" in cluster.held()
        await (hf.release_lock(grants[index]) if by_grant[index] else releases[index]())
    assert cluster.held() == {}


async def test_release_after_a_guess_leaves_another_callers_use_of_the_object_alone(hf):
    common = hf.shared("k", reentrant=True)
    grant = await hf.shared("k").acquire()
    await common.acquire()
    await hf.release_lock(grant)

    async def read():
        return await common.acquire()

    theirs = await asyncio.create_task(read())
    await common.release()
    assert (grant.remaining(), theirs.remaining() > 0.0) == (0.0, True)


async def test_inner_block_that_has_released_early_does_not_end_the_outer_block(cluster):
    hf = cluster.connect_sync()
    readers = hf.shared("k")
    with readers as outer:
        with readers as inner:
            hf.release_lock(inner)
        assert outer.remaining() > 0.0
    assert cluster.held() == {}


async def test_concurrent_releases_by_key_end_only_the_use_of_acquire_lock(cluster, hf):
    assert await hf.acquire_lock("k")
    async with hf.lock("k", reentrant=True):
        await asyncio.gather(hf.release_lock("k"), hf.release_lock("k"))
        assert "k" in cluster.held()
    assert cluster.held() == {}
