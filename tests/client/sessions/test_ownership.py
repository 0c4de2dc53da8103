"""Tests of the rules for which caller owns a lock, each with a correct program and a similar faulty one."""

import asyncio
import contextvars
import logging
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack

import pytest

import holdfast
from holdfast.sessions import evidence
from kit.waiting import until

pytestmark = [pytest.mark.slow, pytest.mark.sampled("call")]

KEY = "payments/1"


def new_key():
    return KEY.encode().decode()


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


@pytest.mark.parametrize("make_key", [lambda: KEY, new_key], ids=["constant", "computed"])
class TestRepeatedAcquire:
    @pytest.mark.parametrize("by_child", [False, True])
    async def test_batch_with_a_key_twice_releases_it(self, call, make_key, by_child, caplog):
        keys = [make_key(), make_key()]
        assert [await call("acquire_lock", key) for key in keys] == [True, False]
        release = call("release_lock", keys[1])
        assert await (asyncio.create_task(release) if by_child else release)
        assert caplog.text == ""

    async def test_notebook_releases_after_a_cell_has_run_twice(self, call, make_key, caplog):
        notebook, key = contextvars.Context(), make_key()
        cells = [("acquire_lock", make_key()), ("acquire_lock", key), ("release_lock", key)]
        results = [await asyncio.create_task(call(*cell), context=notebook) for cell in cells]
        assert (results, caplog.text) == ([True, False, True], "")

    @pytest.mark.parametrize("has_holder_ended", [False, True])
    async def test_refused_child_releases_nothing_and_neither_does_its_child(
        self, call, make_key, has_holder_ended
    ):
        async def careless():
            key = make_key()
            assert await call("acquire_lock", key) is False
            by_grandchild = await asyncio.create_task(call("release_lock", key))
            return by_grandchild, await call("release_lock", key)

        async def holder():
            assert await call("acquire_lock", make_key())
            child = asyncio.create_task(careless())
            if not has_holder_ended:
                await child
            return child

        assert await (await asyncio.create_task(holder())) == (False, False)

    def test_thread_releases_a_large_batch_with_every_key_twice(self, hf, make_key, caplog):
        keys = [f"{make_key()}/{number // 2}" for number in range(6 * evidence.RECENT_CALLS_MAX)]
        assert [hf.acquire_lock(key) for key in keys] == [True, False] * (len(keys) // 2)
        assert all(hf.release_lock(key) for key in keys[1::2])
        assert caplog.text == ""


@pytest.mark.parametrize("is_gathered", [False, True])
async def test_child_tasks_release_what_a_large_batch_was_granted_and_nothing_else(
    holdfast_cluster, is_gathered
):
    client, numbers = holdfast_cluster.connect(), range(3 * evidence.RECENT_CALLS_MAX)

    async def run_batch():
        keys = [f"payments/{number}" for number in (*numbers, *numbers)]
        calls = map(client.acquire_lock, keys)
        got = await asyncio.gather(*calls) if is_gathered else [await each for each in calls]
        return sum(got), keys[len(numbers) :]

    async def release(key):
        return await client.release_lock(key)

    async def run_careless_batch():
        count, _ = await run_batch()
        return count, sum(await asyncio.gather(*(release(f"payments/{each}") for each in numbers)))

    count, repeated = await run_batch()
    assert await asyncio.create_task(run_careless_batch()) == (0, 0)
    assert count == sum(await asyncio.gather(*map(release, repeated))) == len(numbers)


async def test_child_of_an_earlier_holder_releases_the_lock_of_another_task(hf):
    async def run(name):
        return getattr(hf, name)(KEY)

    assert await run("acquire_lock")
    assert await run("release_lock")
    assert await asyncio.create_task(run("acquire_lock"))
    assert await asyncio.create_task(run("release_lock"))
    assert not hf.is_locked(KEY)


class TestPoolThreads:
    def test_refused_key_object_releases_nothing_on_a_thread_that_never_asked(self, hf, threads):
        granted, refused = new_key(), new_key()
        assert hf.acquire_lock(granted)
        assert threads[0](hf.acquire_lock, refused) is False
        assert threads[1](hf.release_lock, refused) is False
        assert hf.is_locked(KEY)
        assert threads[1](hf.release_lock, granted)

    def test_granted_key_object_releases_on_a_thread_that_was_refused(self, hf, threads, caplog):
        granted, refused = new_key(), new_key()
        assert threads[0](hf.acquire_lock, granted)
        assert threads[1](hf.acquire_lock, refused) is False
        assert threads[1](hf.release_lock, granted)
        assert caplog.text == ""

    @pytest.mark.parametrize("ending", ["grant", "nothing", "close"])
    def test_untraceable_release_keeps_the_lock_and_is_an_error_if_nobody_releases_it(
        self, hf, threads, holdfast_cluster, caplog, ending
    ):
        grant = threads[0](lambda: hf.acquire_lock(KEY) and hf.grant_of(KEY))
        assert threads[1](hf.acquire_lock, KEY) is False
        assert threads[1](hf.release_lock, KEY) is False
        assert hf.is_locked(KEY)
        if ending == "grant":
            assert threads[1](hf.release_lock, grant)
        elif ending == "close":
            hf.close()
        holdfast_cluster.advance_sync(40)
        errors = [each.message for each in caplog.records if each.levelno == logging.ERROR]
        assert len(errors) == (ending != "grant")
        assert all(KEY in each and "release_lock(grant)" in each for each in errors)

    def test_request_with_a_long_history_releases_on_a_thread_that_refused_another(
        self, hf, threads
    ):
        request = contextvars.Context()
        for number in range(2 * evidence.RECENT_CALLS_MAX):
            assert request.run(hf.acquire_lock, f"earlier/{number}")
        assert request.copy().run(hf.acquire_lock, KEY)
        assert threads[0](contextvars.Context().run, hf.acquire_lock, KEY) is False
        assert threads[0](request.copy().run, hf.release_lock, KEY)

    def test_thread_remembers_a_refusal_that_its_context_has_dropped(
        self, hf, threads, monkeypatch
    ):
        monkeypatch.setattr(evidence, "REFUSALS_MAX", 10)
        assert [hf.acquire_lock(KEY), hf.acquire_lock("other")] == [True, True]
        keys = [KEY, *["other"] * 3 * evidence.RECENT_CALLS_MAX]
        assert not any(threads[0](hf.acquire_lock, key) for key in keys)
        assert threads[0](hf.release_lock, KEY) is False

    def test_constant_key_is_released_by_a_thread_that_never_asked(self, hf, threads, caplog):
        assert [each(hf.acquire_lock, KEY) for each in threads] == [True, False]
        assert contextvars.Context().run(hf.release_lock, KEY)
        assert caplog.text == ""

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
                return inner is outer

        start(hf.lock("of an earlier job").acquire).result(60)
        assert start(nest).result(60)


def test_context_lists_a_bounded_number_of_ended_acquires_and_every_held_lock(hf):
    def count_records():
        count, record = 0, evidence.newest_record.get()
        while record is not None:
            count, record = count + 1, record.previous
        return count

    def work():
        with ExitStack() as stack:
            oldest = stack.enter_context(hf.lock(KEY))
            for number in range(500):
                assert hf.acquire_lock(f"k{number}")
                assert hf.release_lock(f"k{number}")
                assert count_records() < 4 * evidence.RECENT_CALLS_MAX
            return stack.enter_context(hf.lock(KEY, reentrant=True)) is oldest

    assert contextvars.Context().run(work)
