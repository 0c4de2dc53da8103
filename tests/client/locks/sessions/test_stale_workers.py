"""Tests of calls by key after a worker has lost its lock, while a successor in the same process wants the key."""

import asyncio
import contextvars
import gc
import inspect
import logging
import weakref
from concurrent.futures import ThreadPoolExecutor

import anyio.to_thread
import pytest
from asgiref.sync import sync_to_async

import holdfast
from holdfast.locks.sessions import claims
from kit.waiting import until

KEY = "1234collectPayment"
TTL = 10


class Shop:
    """One client, and the ways in which a program may wrap its calls."""

    def __init__(self, cluster, way, pool):
        self.cluster, self.way, self.pool = cluster, way, pool
        self.is_async = way in ("direct", "gather", "shield")
        self.hf = cluster.connect() if self.is_async else cluster.connect_sync()
        self.operator = cluster.connect()

    async def call(self, name, *arguments, **keywords):
        def job():
            return getattr(self.hf, name)(*arguments, **keywords)

        async def wrapper():
            return job() if name == "grant_of" else await job()

        if self.is_async and (self.way == "direct" or name != "acquire_lock"):
            return await wrapper()
        loop = asyncio.get_running_loop()
        wrappers = {
            "gather": lambda: asyncio.gather(wrapper()),
            "shield": lambda: asyncio.shield(wrapper()),
            "to_thread": lambda: asyncio.to_thread(job),
            "executor": lambda: loop.run_in_executor(self.pool, job),
            "anyio": lambda: anyio.to_thread.run_sync(job),
            "sync_to_async": sync_to_async(job),
        }
        result = await wrappers[self.way]()
        return result[0] if self.way == "gather" else result

    async def take_away(self, *, is_noticed=True):
        await self.operator.force_release(KEY, reason="the provider hangs", operator="on call")
        if is_noticed:
            await self.cluster.advance(TTL / 2)

    @property
    def is_held(self):
        return KEY in self.cluster.held()


class Worker:
    """A task of its own, which makes the calls that it is asked to make."""

    def __init__(self, shop):
        self._shop = shop
        self._orders = asyncio.Queue()
        self.task = asyncio.create_task(self._serve(), context=contextvars.Context())

    async def _serve(self):
        while (order := await self._orders.get()) is not None:
            result, name, argument, keywords = order
            result.set_result(await self._shop.call(name, argument or KEY, **keywords))

    async def __call__(self, name, argument=None, **keywords):
        result = asyncio.get_running_loop().create_future()
        self._orders.put_nowait((result, name, argument, keywords))
        await asyncio.wait([result, self.task], return_when=asyncio.FIRST_COMPLETED)
        return self.task.result() if self.task.done() else result.result()

    async def end(self):
        self._orders.put_nowait(None)
        await self.task


@pytest.fixture
def pool():
    with ThreadPoolExecutor(1) as executor:
        yield executor


@pytest.fixture
async def start():
    """Yield a function that starts a worker."""
    workers = []

    def start_worker(*arguments):
        workers.append(Worker(*arguments))
        return workers[-1]

    yield start_worker
    for worker in workers:
        await worker.end()


WAYS = ["direct", "gather", "shield", "to_thread", "executor", "anyio", "sync_to_async"]
noticed_or_not = pytest.mark.parametrize("is_noticed", [True, False], ids=["noticed", "unnoticed"])


def list_errors(caplog):
    errors = [each.message for each in caplog.records if each.levelno == logging.ERROR]
    return [each for each in errors if "cannot be acquired here" in each]


@pytest.fixture
async def shop(holdfast_cluster, pool):
    return Shop(holdfast_cluster, "direct", pool)


@pytest.mark.parametrize("way", WAYS)
@noticed_or_not
async def test_successor_is_refused_until_the_stale_worker_has_released(
    holdfast_cluster, pool, start, way, is_noticed
):
    shop = Shop(holdfast_cluster, way, pool)
    stale, successor = start(shop), start(shop)
    assert await stale("acquire_lock")
    await shop.take_away(is_noticed=is_noticed)
    assert await successor("acquire_lock") is False
    assert not shop.is_held
    assert await stale("release_lock") is False
    assert await successor("acquire_lock")
    assert (await successor("grant_of")).token == shop.cluster.held()[KEY]
    assert await successor("release_lock")
    assert not shop.is_held


@pytest.mark.parametrize("way", ["direct", "to_thread"])
@noticed_or_not
async def test_waiter_is_granted_as_soon_as_the_stale_worker_releases(
    holdfast_cluster, pool, start, caplog, way, is_noticed
):
    shop = Shop(holdfast_cluster, way, pool)
    stale, successor = start(shop), start(shop)
    assert await stale("acquire_lock")
    await shop.take_away(is_noticed=is_noticed)
    waiting = asyncio.create_task(successor("acquire_lock", wait=None))
    await until(lambda: list_errors(caplog))
    assert (waiting.done(), shop.is_held) == (False, False)
    await stale("release_lock")
    assert await waiting


async def test_request_that_already_waits_at_the_store_gives_its_grant_back_unused(shop, start):
    stale, successor = start(shop), start(shop)
    assert await stale("acquire_lock")
    await (await stale("grant_of")).checkpoint("row 7")
    waiting = asyncio.create_task(successor("acquire_lock", wait=30))
    await shop.cluster.advance(1)
    await shop.take_away()
    assert not waiting.done()
    async with shop.operator.lock(KEY) as other:
        assert other.previous_checkpoint.value == "row 7"
        assert other.previous.ended == "forced"
    await shop.cluster.advance(30)
    assert await waiting is False


async def test_hung_worker_is_named_about_once_per_ttl(shop, start, caplog):
    is_acquired, line = await shop.hf.acquire_lock(KEY), inspect.currentframe().f_lineno
    assert is_acquired
    await shop.take_away()
    waiting = [asyncio.create_task(start(shop)("acquire_lock", wait=3.5 * TTL)) for _ in range(5)]
    await shop.cluster.advance(10 * TTL)
    assert await asyncio.gather(*waiting) == [False] * 5
    errors = list_errors(caplog)
    assert len(errors) == 4
    for part in (KEY, f"{__file__}:{line}", asyncio.current_task().get_name(), "`finally`"):
        assert part in errors[0]


async def test_wait_without_limit_for_the_callers_own_lost_lock_is_refused(shop):
    assert await shop.hf.acquire_lock(KEY)
    await shop.take_away()
    assert await shop.hf.acquire_lock(KEY, wait=None) is False
    assert await shop.hf.release_lock(KEY) is False
    assert await shop.hf.acquire_lock(KEY, wait=None)


async def test_blocking_call_does_not_stop_the_event_loop_of_the_stale_worker(
    holdfast_cluster, pool
):
    shop = Shop(holdfast_cluster, "executor", pool)

    async def acquire():
        return shop.hf.acquire_lock(KEY, wait=3600)

    assert await asyncio.create_task(acquire())
    await shop.take_away()
    assert await asyncio.create_task(acquire()) is False


@pytest.mark.parametrize("way", ["direct", "to_thread"])
async def test_closing_the_client_ends_the_wait_for_a_lost_lock(
    holdfast_cluster, pool, caplog, way
):
    shop = Shop(holdfast_cluster, way, pool)
    assert await asyncio.create_task(shop.call("acquire_lock", KEY))
    await shop.take_away()
    waiting = asyncio.create_task(shop.call("acquire_lock", KEY, wait=None))
    await until(lambda: list_errors(caplog))
    await (shop.hf.aclose() if shop.is_async else asyncio.to_thread(shop.hf.close))
    with pytest.raises(holdfast.ClientClosed):
        await waiting


@pytest.mark.parametrize("by_grant", [False, True])
async def test_further_release_of_the_stale_worker_frees_nothing(shop, start, by_grant):
    """With the grant, another task releases first, as an `on_lost` callback may."""
    stale, successor = start(shop), start(shop)
    assert await stale("acquire_lock")
    grant = await stale("grant_of")
    await shop.take_away()
    assert not await (shop.hf.release_lock(grant) if by_grant else stale("release_lock"))
    assert await successor("acquire_lock")
    assert await stale("grant_of") is None
    assert [await stale("release_lock"), await stale("release_lock", grant)] == [False, False]
    assert shop.is_held


async def test_lock_that_is_lost_while_its_release_begins_blocks_nobody(shop, start):
    assert await shop.hf.acquire_lock(KEY)
    releasing = shop.hf.release_lock(KEY)
    await shop.take_away()
    assert await releasing is False
    assert await start(shop)("acquire_lock")


@noticed_or_not
@pytest.mark.parametrize("is_acquirer", [True, False], ids=["acquirer", "other worker"])
async def test_failed_completion_stands_for_the_release_only_of_the_acquirer(
    shop, start, is_noticed, is_acquirer
):
    """Another worker's `finally: release_lock(key)` would pass the guard, and free the successor's lock."""
    acquire = shop.hf.acquire_lock if is_acquirer else lambda _: start(shop)("acquire_lock")
    assert await acquire(KEY)
    grant = shop.hf.grant_of(KEY)
    await shop.take_away(is_noticed=is_noticed)
    with pytest.raises(holdfast.LockLost):
        await grant.complete("done", retain=60)
    assert await start(shop)("acquire_lock") is is_acquirer
    assert await shop.hf.release_lock(KEY) is False
    assert shop.is_held is is_acquirer


async def test_lost_locks_that_are_never_released_are_bounded_and_keep_no_task(
    shop, monkeypatch, caplog
):
    monkeypatch.setattr(claims, "LOST_CLAIMS_MAX", 3)
    tasks = weakref.WeakSet()
    for number in range(5):
        tasks.add(task := asyncio.create_task(shop.call("acquire_lock", f"k{number}", max_hold=1)))
        assert await task
        await shop.cluster.advance(2 * TTL)
    del task
    gc.collect()
    assert not tasks
    assert caplog.text.count("forgets the oldest") == 1
    granted = [await shop.hf.acquire_lock(f"k{number}") for number in range(5)]
    assert granted == [True, True, False, False, False]


class TestSeveralKeys:
    @pytest.mark.parametrize("name", [KEY, "other", [KEY, "other"], ["other", KEY]])
    async def test_any_key_or_the_list_names_the_call(self, shop, start, name):
        assert await start(shop)("acquire_lock", [KEY, "other"])
        assert await shop.hf.release_lock([KEY, "third"]) is False
        assert await shop.hf.release_lock(name)
        assert shop.cluster.held() == {}

    async def test_refused_caller_with_the_keys_in_another_order_frees_nothing(self, shop, start):
        assert await start(shop)("acquire_lock", [KEY, "other"])
        assert await shop.hf.acquire_lock(["other", KEY]) is False
        assert [await shop.hf.release_lock(key) for key in (KEY, "other")] == [False, False]
        assert shop.is_held

    @noticed_or_not
    async def test_lost_key_blocks_the_whole_call_and_no_other_key(self, shop, start, is_noticed):
        assert await start(shop)("acquire_lock")
        await shop.take_away(is_noticed=is_noticed)
        assert await shop.hf.acquire_lock(["other", KEY]) is False
        assert await shop.hf.acquire_lock("other")
        assert list(shop.cluster.held()) == ["other"]


class TestLockObject:
    @noticed_or_not
    @pytest.mark.parametrize("reentrant", [False, True])
    async def test_exclusive_one_is_refused_until_its_lost_lock_is_released(
        self, shop, is_noticed, reentrant
    ):
        lock = shop.hf.lock(KEY, reentrant=reentrant)

        async def call(method):
            return await method()

        await asyncio.create_task(call(lock.acquire))
        await shop.take_away(is_noticed=is_noticed)
        with pytest.raises(holdfast.NotAcquired, match=r"release\(\) of that lock object"):
            await asyncio.create_task(call(lock.acquire))
        async with shop.hf.lock(KEY):
            with pytest.raises(holdfast.LockLost):
                await asyncio.create_task(call(lock.release))
            assert shop.is_held
        await lock.acquire()

    async def test_open_reentry_keeps_the_object_after_the_outer_release(self, shop):
        lock = shop.hf.lock(KEY, reentrant=True)
        outer, _inner = await lock.acquire(), await lock.acquire()
        assert await shop.hf.release_lock(outer)
        await shop.take_away()
        with pytest.raises(holdfast.NotAcquired):
            await lock.acquire()

    async def test_release_without_an_own_permit_ends_a_lost_one_before_the_oldest(self, shop):
        permits = shop.hf.semaphore(KEY, 3, max_hold=TTL)
        await permits.acquire()
        await shop.cluster.advance(TTL + 1)
        oldest, newest = await permits.acquire(), await permits.acquire()

        async def release():
            await permits.release()

        with pytest.raises(holdfast.LockLost):
            await asyncio.create_task(release())
        await asyncio.create_task(release())
        assert (oldest.remaining(), newest.remaining() > 0) == (0, True)


class TestReentry:
    async def test_grant_ends_only_its_own_use_and_only_once(self, shop, caplog):
        async with shop.hf.lock(KEY) as outer:
            async with shop.hf.lock(KEY, reentrant=True) as inner:
                assert (inner is outer, inner.fence) == (False, outer.fence)
                assert [await shop.hf.release_lock(inner) for _ in range(2)] == [True, False]
            assert (inner.remaining(), outer.remaining() > 0, shop.is_held) == (0, True, True)
        assert not shop.is_held
        assert all(each.levelno < logging.ERROR for each in caplog.records)

    async def test_wrapper_that_keeps_only_its_last_grant_is_told_the_remedy(self, shop, caplog):
        lock = shop.hf.lock(KEY, reentrant=True)
        _, last = await lock.acquire(), await lock.acquire()
        assert [await shop.hf.release_lock(last) for _ in range(2)] == [True, False]
        (error,) = (each.message for each in caplog.records if each.levelno == logging.ERROR)
        assert "keep a stack of them" in error
