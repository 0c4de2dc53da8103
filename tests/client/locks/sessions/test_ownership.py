"""Tests of the guard that keeps a caller without a lock from releasing one, with correct and careless programs."""

import asyncio
import contextvars
import logging
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack

import pytest
from asgiref.sync import sync_to_async

import holdfast
from holdfast.locks.sessions import callers, context_holds
from kit.waiting import until

pytestmark = [pytest.mark.slow, pytest.mark.sampled("call")]

KEY = "payments/1"


@pytest.fixture
def hf(holdfast_cluster):
    return holdfast_cluster.connect_sync()


@pytest.fixture(params=["blocking", "async"])
def call(request, holdfast_cluster):
    """Return an async function that calls a method of the async or the blocking client in the current task."""
    is_async = request.param == "async"
    client = holdfast_cluster.connect() if is_async else holdfast_cluster.connect_sync()

    async def run(name, key):
        result = getattr(client, name)(key)
        return await result if is_async else result

    return run


@pytest.fixture
def threads():
    """Yield two functions, each of which runs a job on its own pool thread, in that thread's context."""
    with ThreadPoolExecutor(1) as one, ThreadPoolExecutor(1) as two:
        yield [lambda *job, pool=pool: pool.submit(*job).result(60) for pool in (one, two)]


class TestRepeatedAcquire:
    @pytest.mark.parametrize("by_child", [False, True])
    async def test_batch_with_a_key_twice_releases_it(self, call, by_child, caplog):
        assert [await call("acquire_lock", KEY) for _ in range(2)] == [True, False]
        release = call("release_lock", KEY)
        assert await (asyncio.create_task(release) if by_child else release)
        assert caplog.text == ""

    async def test_notebook_releases_after_a_cell_has_run_twice(self, call, caplog):
        notebook, cells = contextvars.Context(), ["acquire_lock", "acquire_lock", "release_lock"]
        results = [await asyncio.create_task(call(cell, KEY), context=notebook) for cell in cells]
        assert (results, caplog.text) == ([True, False, True], "")

    async def test_refused_child_releases_nothing(self, call):
        async def careless():
            return await call("acquire_lock", KEY), await call("release_lock", KEY)

        assert await call("acquire_lock", KEY)
        assert await asyncio.create_task(careless()) == (False, False)
        assert await call("release_lock", KEY)

    def test_thread_releases_a_large_batch_with_every_key_twice(self, hf, caplog):
        keys = [f"{KEY}/{number // 2}" for number in range(600)]
        assert [hf.acquire_lock(key) for key in keys] == [True, False] * (len(keys) // 2)
        assert all(hf.release_lock(key) for key in keys[1::2])
        assert caplog.text == ""


async def test_caller_whose_acquire_was_cancelled_before_it_began_releases_nothing(
    holdfast_cluster,
):
    client = holdfast_cluster.connect()

    async def careless():
        client.acquire_lock(KEY, wait=5).close()
        return await client.release_lock(KEY)

    assert await client.acquire_lock(KEY)
    assert await asyncio.create_task(careless()) is False


async def test_callers_that_pass_one_key_back_and_forth_release_each_others_locks(hf, threads):
    assert hf.acquire_lock(KEY)
    assert threads[0](lambda: hf.release_lock(KEY) and hf.acquire_lock(KEY))
    assert hf.grant_of(KEY) is not None
    assert hf.release_lock(KEY)


async def test_refused_request_releases_nothing_in_its_next_call_of_sync_to_async(hf):
    """Under ASGI, the two halves of a blocking middleware are such calls. Both requests inherit the context of an earlier one."""
    acquire = sync_to_async(lambda: hf.acquire_lock(KEY))
    release = sync_to_async(lambda: hf.release_lock(KEY))

    async def careless():
        return await acquire(), await release()

    async def request():
        assert await acquire()
        duplicate = await asyncio.create_task(careless(), context=earlier)
        return duplicate, await release()

    assert [await acquire(), await release()] == [True, True]
    earlier = contextvars.copy_context()
    assert await asyncio.create_task(request()) == ((False, False), True)


def test_caller_remembers_a_bounded_number_of_keys():
    caller, count = callers.Caller("a thread"), 2 * callers.FAILURES_MAX
    keys = [f"k{number}" for number in range(count)]
    caller.note_failure(1, keys)
    caller.note_release(1, keys)
    assert [key for key in keys if caller.has_failed(1, key)] == keys[-callers.FAILURES_MAX :]
    assert [key for key in keys if caller.has_released(1, key)] == keys[-callers.RELEASES_MAX :]
    assert not caller.has_failed(2, keys[-1])


async def test_child_of_an_earlier_holder_releases_the_lock_of_another_task(hf):
    async def run(name):
        return getattr(hf, name)(KEY)

    assert await run("acquire_lock")
    assert await run("release_lock")
    assert await asyncio.create_task(run("acquire_lock"))
    assert await asyncio.create_task(run("release_lock"))
    assert not hf.is_locked(KEY)


class TestPoolThreads:
    def test_later_job_releases_on_a_thread_whose_earlier_job_was_refused(
        self, hf, threads, caplog
    ):
        assert [each(hf.acquire_lock, KEY) for each in threads] == [True, False]
        assert threads[1](hf.release_lock, KEY)
        assert caplog.text == ""

    @pytest.mark.parametrize("ending", ["grant", "nothing", "close"])
    def test_ignored_release_keeps_the_lock_and_is_an_error_if_nobody_releases_it(
        self, hf, threads, holdfast_cluster, caplog, ending
    ):
        grant = threads[0](lambda: hf.acquire_lock(KEY) and hf.grant_of(KEY))
        assert threads[1](lambda: (hf.acquire_lock(KEY), hf.release_lock(KEY))) == (False, False)
        assert hf.is_locked(KEY)
        if ending == "grant":
            assert threads[1](hf.release_lock, grant)
        elif ending == "close":
            hf.close()
        holdfast_cluster.advance_sync(40)
        errors = [each.message for each in caplog.records if each.levelno == logging.ERROR]
        assert len(errors) == (ending != "grant")
        assert all(KEY in each and "release_lock(grant)" in each for each in errors)

    @pytest.mark.parametrize("is_stored_late", [False, True])
    async def test_stored_methods_do_not_let_a_refused_thread_release(
        self, hf, threads, is_stored_late
    ):
        acquire, release = hf.acquire_lock, hf.release_lock
        assert threads[0](acquire, KEY)
        if is_stored_late:
            acquire, release = hf.acquire_lock, hf.release_lock
        assert threads[1](lambda: (acquire(KEY), release(KEY))) == (False, False)
        assert threads[0](release, KEY)

    async def test_task_releases_on_the_thread_that_refused_its_own_duplicate(self, hf, threads):
        assert [each(hf.acquire_lock, KEY) for each in threads] == [True, False]
        assert threads[1](hf.release_lock, KEY)


@pytest.mark.parametrize("has_context", [True, False], ids=["as FastAPI", "as run_in_executor"])
class TestWaitingOnAReusedThread:
    @pytest.fixture
    def start(self, has_context):
        """Yield a function that submits a job to a single pool thread, in a new context if `has_context` is true."""
        with ThreadPoolExecutor(1) as pool:
            yield lambda job: pool.submit(*([contextvars.Context().run] * has_context), job)

    async def test_next_job_waits_for_the_lock_of_an_earlier_one(self, hf, start, caplog):
        first, second = hf.lock(KEY), hf.lock(KEY, wait=60)
        start(first.__enter__).result(60)
        waiting = start(second.__enter__)
        await until(lambda: waiting.done() or hf.read_lock(KEY).waiters)
        first.__exit__(None, None, None)
        assert waiting.result(60).token > 1
        second.__exit__(None, None, None)
        assert caplog.text == ""

    def test_nested_block_of_one_job_is_refused_at_once_or_entered_again(self, hf, start):
        def nest():
            with hf.lock(KEY, wait=60) as outer, hf.lock(KEY, reentrant=True) as inner:
                with pytest.raises(holdfast.NotAcquired, match="caller itself"):
                    hf.lock(KEY, wait=None).acquire()
                return inner.token == outer.token

        start(hf.lock("of an earlier job").acquire).result(60)
        assert start(nest).result(60)


def test_context_lists_a_bounded_number_of_ended_acquires_and_every_held_lock(hf):
    def count_records():
        count, record = 0, context_holds.newest_record.get()
        while record is not None:
            count, record = count + 1, record.previous
        return count

    def work():
        with ExitStack() as stack:
            oldest = stack.enter_context(hf.lock(KEY))
            for number in range(500):
                assert hf.acquire_lock(f"k{number}")
                assert hf.release_lock(f"k{number}")
                assert count_records() < 4 * context_holds.ENDED_RECORDS_MAX
            return stack.enter_context(hf.lock(KEY, reentrant=True)).token == oldest.token

    assert contextvars.Context().run(work)
