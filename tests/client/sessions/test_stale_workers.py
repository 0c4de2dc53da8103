"""Tests of calls by key after a worker has lost its lock, and a successor in the same process has taken the key."""

import asyncio
import contextvars
import logging
import threading
from concurrent.futures import ThreadPoolExecutor

import anyio.to_thread
import pytest
from asgiref.sync import sync_to_async

import holdfast
from holdfast.sessions import lost_locks
from holdfast.sessions.lost_locks import is_worker_running

KEY = "1234collectPayment"
TTL = 10


def new_key():
    return KEY.encode().decode()


def make_events(count):
    return [threading.Event() for _ in range(count)]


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

    def __init__(self, shop, make_key=new_key):
        self._shop, self._make_key = shop, make_key
        self._orders = asyncio.Queue()
        self.task = asyncio.create_task(self._serve(), context=contextvars.Context())

    async def _serve(self):
        while (order := await self._orders.get()) is not None:
            result, name, argument, keywords = order
            result.set_result(await self._shop.call(name, argument or self._make_key(), **keywords))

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


WRAPPED = ["gather", "shield", "to_thread", "executor", "anyio"]
RECOGNIZED = ["direct", "sync_to_async"]


@pytest.mark.parametrize("way", WRAPPED + RECOGNIZED)
@pytest.mark.parametrize("make_key", [lambda: KEY, new_key], ids=["constant", "computed"])
@pytest.mark.parametrize("is_noticed", [True, False], ids=["noticed", "unnoticed"])
@pytest.mark.parametrize("first", ["stale", "successor"])
async def test_stale_worker_neither_frees_the_live_lock_nor_gets_its_fence(
    holdfast_cluster, pool, start, way, make_key, is_noticed, first
):
    shop = Shop(holdfast_cluster, way, pool)
    stale, successor = start(shop, make_key), start(shop, make_key)
    assert await stale("acquire_lock")
    await shop.take_away(is_noticed=is_noticed)
    assert await successor("acquire_lock")
    assert await stale("grant_of") is None
    assert (await successor("grant_of") is not None) == (way in RECOGNIZED)
    if first == "stale":
        assert await stale("release_lock") is False
        assert shop.is_held
        assert await successor("release_lock")
    else:
        await successor("release_lock")
        assert shop.is_held == (way in WRAPPED)
        assert await stale("grant_of") is None
        await stale("release_lock")
    assert not shop.is_held


@pytest.mark.parametrize("way", WRAPPED)
async def test_key_object_of_each_worker_tells_them_apart(holdfast_cluster, pool, start, way):
    shop = Shop(holdfast_cluster, way, pool)
    stale, successor = (start(shop, lambda key=key: key) for key in (new_key(), new_key()))
    assert await stale("acquire_lock")
    await shop.take_away()
    assert await successor("acquire_lock")
    assert await successor("release_lock")
    assert not shop.is_held
    assert await successor("acquire_lock")
    assert await stale("release_lock") is False
    assert shop.is_held


@pytest.mark.parametrize("by_grant", [False, True])
async def test_recognized_stale_worker_completes_the_release_of_an_unrecognized_successor(
    holdfast_cluster, pool, start, by_grant
):
    shop = Shop(holdfast_cluster, "direct", pool)
    stale, successor = start(shop), start(shop)
    assert await stale("acquire_lock")
    grant = await stale("grant_of")
    await shop.take_away()
    shop.way = "gather"
    assert await successor("acquire_lock")
    assert await successor("release_lock", failed=True) is False
    assert shop.is_held
    assert await stale("release_lock", grant if by_grant else None) is False
    async with shop.operator.lock(KEY) as following:
        assert following.previous.failed


async def test_repeated_release_of_a_recognized_stale_worker_frees_nothing(
    holdfast_cluster, pool, start
):
    shop = Shop(holdfast_cluster, "direct", pool)
    stale, successor = start(shop), start(shop)
    assert await stale("acquire_lock")
    await shop.take_away()
    shop.way = "gather"
    assert await successor("acquire_lock")
    assert [await stale("release_lock") for _ in range(3)] == [False] * 3
    assert shop.is_held
    assert await successor("release_lock")


async def test_jobs_that_each_make_all_their_calls_are_told_apart(holdfast_cluster, pool):
    """The careless job releases after a refusal, and the stale one releases twice. Neither counts for the successor."""
    shop, loop = Shop(holdfast_cluster, "executor", pool), asyncio.get_running_loop()
    hf, has_lock, may_end = shop.hf, threading.Event(), threading.Event()

    def work_slowly():
        assert hf.acquire_lock(KEY)
        has_lock.set()
        assert may_end.wait(60)
        return hf.grant_of(KEY), hf.release_lock(KEY), hf.release_lock(KEY)

    def work_carelessly():
        return hf.acquire_lock(KEY), hf.release_lock(KEY)

    with ThreadPoolExecutor(1) as other_pool:
        stale = loop.run_in_executor(other_pool, work_slowly)
        await asyncio.to_thread(has_lock.wait, 60)
        await shop.take_away()
        grant = await loop.run_in_executor(pool, lambda: hf.acquire_lock(KEY) and hf.grant_of(KEY))
        careless = await loop.run_in_executor(pool, work_carelessly)
        may_end.set()
        assert (careless, await stale) == ((False, False), (None, False, False))
    assert shop.is_held
    assert hf.release_lock(grant)


@pytest.mark.parametrize("is_refused", [True, False], ids=["refused", "released"])
async def test_job_whose_call_has_ended_before_the_loss_does_not_count_for_the_successor(
    holdfast_cluster, pool, start, is_refused
):
    shop, has_asked, may_end = Shop(holdfast_cluster, "to_thread", pool), *make_events(2)
    hf, stale, successor = shop.hf, start(shop), start(shop)

    def work_carelessly():
        try:
            if hf.acquire_lock(KEY):
                hf.release_lock(KEY)
            has_asked.set()
            assert may_end.wait(60)
        finally:
            hf.release_lock(KEY)

    if is_refused:
        assert await stale("acquire_lock")
    careless = asyncio.get_running_loop().run_in_executor(pool, work_carelessly)
    await asyncio.to_thread(has_asked.wait, 60)
    assert is_refused or await stale("acquire_lock")
    await shop.take_away()
    assert await successor("acquire_lock")
    may_end.set()
    await careless
    await stale("release_lock")
    assert shop.is_held


async def test_refusal_on_a_pools_only_thread_does_not_strand_the_key(holdfast_cluster, pool):
    shop = Shop(holdfast_cluster, "executor", pool)
    assert [await shop.call("acquire_lock", KEY) for _ in range(2)] == [True, False]
    await shop.take_away()
    await shop.call("release_lock", KEY)
    assert await shop.call("acquire_lock", KEY)
    assert await shop.call("release_lock", KEY)


@pytest.mark.parametrize("by_grant", [False, True])
async def test_lock_that_is_lost_while_its_release_begins_is_not_counted(
    holdfast_cluster, pool, start, by_grant
):
    shop = Shop(holdfast_cluster, "direct", pool)
    assert await shop.hf.acquire_lock(KEY)
    releasing = shop.hf.release_lock(shop.hf.grant_of(KEY) if by_grant else KEY)
    await shop.take_away()
    assert await releasing is False
    shop.way, following = "gather", start(shop)
    assert await following("acquire_lock")
    assert await following("release_lock")


async def test_successor_that_the_stale_worker_has_started_frees_the_key_with_it(
    holdfast_cluster, pool
):
    shop = Shop(holdfast_cluster, "direct", pool)
    assert await shop.call("acquire_lock", KEY)
    await shop.take_away()
    shop.way = "gather"

    async def succeed():
        assert await shop.call("acquire_lock", KEY)
        await shop.call("release_lock", KEY)

    await asyncio.create_task(succeed())
    await shop.call("release_lock", KEY)
    assert not shop.is_held


class TestLostLockThatIsNeverReleased:
    @pytest.fixture
    async def shop(self, holdfast_cluster, pool):
        return Shop(holdfast_cluster, "direct", pool)

    @pytest.fixture
    async def stale(self, shop, start):
        worker = start(shop)
        assert await worker("acquire_lock")
        await shop.take_away()
        return worker

    async def test_recognized_successors_are_served(self, shop, stale, start, caplog):
        caplog.clear()
        for worker in (start(shop), stale, start(shop)):
            assert await worker("acquire_lock")
            assert await worker("grant_of") is not None
            assert await worker("release_lock")
        assert caplog.messages == []

    async def test_it_stops_counting_when_its_task_has_ended(self, shop, stale, start):
        await stale.end()
        shop.way, successor = "gather", start(shop)
        assert await successor("acquire_lock")
        assert await successor("release_lock")

    async def test_end_of_its_task_frees_no_lock(self, shop, stale, start):
        shop.way, successor = "gather", start(shop)
        assert await successor("acquire_lock")
        assert await start(shop)("release_lock") is False  # a helper releases for the stale worker
        await stale.end()
        assert await successor("grant_of") is None
        assert shop.is_held
        assert await successor("release_lock")

    @pytest.mark.usefixtures("stale")
    @pytest.mark.parametrize("last_call", ["release_lock", "grant_of"])
    async def test_key_that_is_left_held_is_logged_with_the_remedy(
        self, shop, start, caplog, last_call
    ):
        shop.way, successor = "gather", start(shop)
        assert await successor("acquire_lock")
        caplog.clear()
        assert not await successor(last_call)
        assert "pass the grant" in caplog.text
        await shop.cluster.advance(TTL)
        (error,) = (each.message for each in caplog.records if each.levelno == logging.ERROR)
        assert f"{KEY!r} is still held" in error

    async def test_it_stops_counting_when_its_thread_has_ended(self, holdfast_cluster, pool):
        shop, has_lock, may_end = (
            Shop(holdfast_cluster, "to_thread", pool),
            *(threading.Event() for _ in range(2)),
        )

        def work():
            shop.hf.acquire_lock(KEY)
            has_lock.set()
            may_end.wait(60)

        thread = threading.Thread(target=work)
        thread.start()
        await asyncio.to_thread(has_lock.wait, 60)
        await shop.take_away()
        may_end.set()
        await asyncio.to_thread(thread.join, 60)
        assert await shop.call("acquire_lock", KEY)
        assert await shop.call("release_lock", KEY)

    @pytest.mark.parametrize("way", ["to_thread", "anyio"])
    async def test_thread_that_a_pool_may_end_is_not_taken_for_the_worker(
        self, holdfast_cluster, way
    ):
        run = asyncio.to_thread if way == "to_thread" else anyio.to_thread.run_sync
        hf = holdfast_cluster.connect_sync()
        grant = await run(lambda: hf.acquire_lock(KEY) and hf.grant_of(KEY))
        assert not is_worker_running(holdfast.grant.hold_of(grant).caller)

    async def test_what_is_kept_for_it_is_bounded(self, holdfast_cluster, pool, monkeypatch):
        monkeypatch.setattr(lost_locks, "LOST_LOCKS_PER_KEY_MAX", 3)
        monkeypatch.setattr(lost_locks, "JOBS_MAX", 2)
        shop = Shop(holdfast_cluster, "executor", pool)
        for _ in range(6):
            assert await shop.call("acquire_lock", KEY)
            await shop.take_away()
        calls = shop.hf._find_hold_registry().lost.list_unreleased(KEY, None)
        assert [each.job is not None for each in calls] == [False, True, True]


@pytest.mark.parametrize("is_noticed", [True, False], ids=["noticed", "unnoticed"])
async def test_stale_job_does_not_release_its_successors_use_of_one_lock_object(
    holdfast_cluster, pool, is_noticed, caplog
):
    shop, loop = Shop(holdfast_cluster, "executor", pool), asyncio.get_running_loop()
    lock = shop.hf.lock(KEY)

    def run(name):
        return loop.run_in_executor(pool, lambda: getattr(lock, name)())  # noqa: PLW0108 - a job without the task

    await run("acquire")
    await shop.take_away(is_noticed=is_noticed)
    await run("acquire")
    with pytest.raises(holdfast.LockLost):
        await run("release")
    await holdfast_cluster.advance(TTL)
    assert shop.is_held
    assert f"{KEY!r} is still held" in caplog.text
    await run("release")
    assert not shop.is_held


@pytest.mark.parametrize("way", ["direct", "to_thread"])
@pytest.mark.parametrize("kind", [list, tuple])
class TestSeveralKeys:
    async def test_release_frees_what_one_call_has_acquired(
        self, holdfast_cluster, pool, way, kind
    ):
        shop = Shop(holdfast_cluster, way, pool)
        assert await shop.call("acquire_lock", kind([KEY, "other"]))
        for wrong in ([KEY, "third"], [], [7]):
            assert await shop.call("release_lock", kind(wrong)) is False
        assert await shop.call("release_lock", kind(["other", KEY]))
        assert holdfast_cluster.held() == {}

    async def test_refused_caller_with_the_keys_in_another_order_frees_nothing(
        self, holdfast_cluster, pool, start, way, kind
    ):
        shop, keys = Shop(holdfast_cluster, way, pool), kind(["other", KEY])
        assert await start(shop)("acquire_lock", kind([KEY, "other"]))

        def work_carelessly():
            return shop.hf.acquire_lock(keys), shop.hf.release_lock(keys)

        if shop.is_async:
            results = await shop.hf.acquire_lock(keys), await shop.hf.release_lock(keys)
        else:
            results = pool.submit(work_carelessly).result(60)
        assert (results, shop.is_held) == ((False, False), True)

    async def test_lost_lock_on_a_further_key_does_not_keep_the_keys_held(
        self, holdfast_cluster, pool, start, way, kind
    ):
        shop = Shop(holdfast_cluster, way, pool)
        assert await start(shop)("acquire_lock")
        await shop.take_away()
        assert await shop.call("acquire_lock", kind(["other", KEY]))
        assert await shop.call("release_lock", kind(["other", KEY]))

    async def test_stale_worker_frees_nothing(self, holdfast_cluster, pool, start, way, kind):
        shop = Shop(holdfast_cluster, way, pool)
        stale, successor = start(shop), start(shop)
        assert await stale("acquire_lock", kind([KEY, "other"]))
        await shop.take_away()
        assert await successor("acquire_lock", kind(["other", KEY]))
        assert await stale("grant_of", kind([KEY, "other"])) is None
        assert await stale("release_lock", kind([KEY, "other"])) is False
        assert shop.is_held
        assert await successor("release_lock", kind(["other", KEY]))
