"""Tests that one caller's lock, context and cleanup never affect another caller."""

import asyncio
import contextlib
import contextvars
import logging
import sys
import threading
from types import SimpleNamespace
from unittest import mock

import pytest

import holdfast
from holdfast.api.blocking.loop_thread import CrossThreadCall
from holdfast.locks import lock as lock_module
from holdfast.locks.sessions.request_ids import RequestIdAllocator
from holdfast.runtime.threads import CALLBACK_EXECUTOR
from holdfast.testing import Cluster
from kit.waiting import block_until

tenant = contextvars.ContextVar("tenant", default=None)


@pytest.fixture
async def virtual():
    async with Cluster() as cluster:
        yield cluster


@pytest.mark.parametrize("noticed_by", ["renewal", "alice"])
async def test_lost_lock_is_neither_logged_nor_reported_under_another_request(virtual, noticed_by):
    seen = []
    hf = virtual.connect(on_lost=lambda _: seen.append(tenant.get()))

    async def serve(name, key):
        tenant.set(name)
        return await hf.lock(key).acquire()

    await hf.release_lock(await virtual.run(serve("alice", "a")))
    virtual.expire(await virtual.run(serve("bob", "b")))
    with mock.patch.object(
        logging.getLogger("holdfast"),
        "error",
        side_effect=lambda *_, **__: seen.append(tenant.get()),
    ):
        await virtual.run(serve("alice", "a") if noticed_by == "alice" else virtual.sleep(10))
    assert seen == [None, "bob"]


async def test_background_tasks_start_under_a_task_factory_that_takes_no_context(virtual):
    loop = asyncio.get_running_loop()
    loop.set_task_factory(lambda loop, work, name=None: asyncio.Task(work, loop=loop, name=name))
    try:
        assert await virtual.connect().acquire_lock("k")
    finally:
        loop.set_task_factory(None)


@pytest.mark.parametrize("lost_count", [1, 300])
async def test_late_release_after_many_other_calls_leaves_the_lock_of_any_successor(
    virtual, lost_count
):
    hf = virtual.connect()

    async def take_over():
        assert await hf.acquire_lock("job/0")
        assert await hf.release_lock("job/0")
        assert await hf.acquire_lock("job/0")

    assert all([await hf.acquire_lock(f"job/{number}") for number in range(lost_count)])
    virtual.expire(hf.grant_of("job/0"))
    await virtual.advance(10)
    for number in range(600):
        assert await hf.acquire_lock(f"item/{number}")
        assert await hf.release_lock(f"item/{number}")
    assert not await hf.release_lock("job/0")
    await asyncio.create_task(take_over(), context=contextvars.Context())
    assert not await hf.release_lock("job/0")
    assert "job/0" in virtual.held()

    async def release_handed_over():
        return await hf.release_lock("job/0")

    assert await asyncio.create_task(release_handed_over(), context=contextvars.Context())


@pytest.mark.parametrize("way", ["shield", "wait_for", "exit stack"])
async def test_release_in_another_task_ends_the_callers_own_permit(virtual, way):
    semaphore, stack = virtual.connect().semaphore("provider", 3), contextlib.AsyncExitStack()

    async def take():
        return await semaphore.acquire()

    older = await asyncio.create_task(take())
    if way == "exit stack":
        own = await stack.enter_async_context(semaphore)
    else:
        own = await asyncio.wait_for(semaphore.acquire(), 60)
    newer = await asyncio.create_task(take())
    await {
        "shield": lambda: asyncio.shield(semaphore.release()),
        "wait_for": lambda: asyncio.wait_for(semaphore.release(), 60),
        "exit stack": lambda: asyncio.shield(stack.aclose()),
    }[way]()
    assert [each.remaining() > 0 for each in (older, own, newer)] == [True, False, True]


async def test_shielded_release_after_a_refusal_raises_and_ends_no_permit(virtual):
    semaphore = virtual.connect().semaphore("provider", 1)

    async def take():
        return await semaphore.acquire()

    other = await asyncio.create_task(take())
    with pytest.raises(holdfast.NotAcquired):
        await semaphore.acquire()
    with pytest.raises(RuntimeError, match="nothing to release"):
        await asyncio.shield(semaphore.release())
    assert other.remaining() > 0


@pytest.mark.parametrize("is_block", [True, False])
async def test_leaving_a_shared_lock_object_does_not_visit_its_other_holders(virtual, is_block):
    readers = 200
    prices, together = virtual.connect().shared("prices"), asyncio.Barrier(readers)

    async def read():
        grant = await (prices.__aenter__() if is_block else prices.acquire())
        await together.wait()
        assert grant.remaining() > 0
        await (prices.__aexit__(None, None, None) if is_block else prices.release())
        assert grant.remaining() == 0

    with mock.patch.object(lock_module, "is_in_context", return_value=True) as visit:
        await asyncio.gather(*(read() for _ in range(readers)))
    assert visit.call_count < 2 * readers


async def test_result_of_an_interrupted_call_is_undone_even_if_it_ignores_its_cancellation():
    started, undone = asyncio.Event(), asyncio.get_running_loop().create_future()

    async def acquire():
        started.set()
        with contextlib.suppress(asyncio.CancelledError):
            await asyncio.Event().wait()
        return "grant"

    call = CrossThreadCall(acquire(), undone.set_result, set())
    call.start()
    await started.wait()
    call.cancel_or_undo()
    assert await asyncio.wait_for(undone, 10) == "grant"


@pytest.mark.parametrize("thread", ["_work", "_renewals", "loop", "callbacks"])
def test_generator_that_is_closed_on_a_thread_that_serves_calls_releases_without_waiting(
    tmp_path, thread
):
    with holdfast.connect_sync(f"sqlite:///{tmp_path}/locks.db") as hf:

        def read_rows():
            with hf.lock("export"):
                yield

        rows, closed, host = read_rows(), threading.Event(), hf._ensure_loop_thread()
        next(rows)

        def close(*_):
            rows.close()
            closed.set()

        with (
            mock.patch.object(host, "run_coroutine", wraps=host.run_coroutine) as wait,
            mock.patch.object(host.driver, "_store_calls", None),
        ):
            if thread == "loop":
                host.call_soon(close, None)
            elif thread == "callbacks":  # the application's own code runs there
                CALLBACK_EXECUTOR.submit(close)
            else:
                host.call_soon(getattr(host.core.requester.transport._store, thread).submit, close)
            assert closed.wait(30)
        assert wait.called == (thread == "callbacks")
        block_until(lambda: not hf.is_locked("export"))


def test_request_id_is_not_settled_wherever_another_thread_interrupts_its_allocation():
    """Without the GIL, another thread can run between any two lines."""
    ids, own, settled = RequestIdAllocator(), SimpleNamespace(), []

    def run_other_request(*_):
        ids.allocate_for(other := SimpleNamespace())
        settled.append(ids.finished_before(other.request_id))
        ids.mark_finished(other.request_id)
        return run_other_request

    outer = sys.gettrace()
    sys.settrace(run_other_request)
    ids.allocate_for(own)
    sys.settrace(outer)
    assert list(ids.unfinished) == [own.request_id]
    assert max(settled) == own.request_id - 1


async def test_job_that_awaits_an_acquire_of_its_parent_releases_that_permit(virtual):
    semaphore = virtual.connect().semaphore("provider", 3)

    async def job(acquiring, seconds):
        grant = await acquiring
        await virtual.sleep(seconds)
        was_held = grant.remaining() > 0
        await semaphore.release()
        return was_held, grant.remaining()

    jobs = asyncio.gather(*[job(semaphore.acquire(), seconds) for seconds in (2, 1, 3)])
    assert await virtual.run(jobs) == [(True, 0)] * 3


async def test_block_whose_grant_was_released_early_ends_no_other_permit_at_its_exit(virtual):
    hf = virtual.connect()
    semaphore = hf.semaphore("provider", 2)
    other = await asyncio.create_task(semaphore.__aenter__())
    async with semaphore as grant:
        assert await hf.release_lock(grant)
    assert other.remaining() > 0
