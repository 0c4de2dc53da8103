"""Tests that ended locks leave memory at once, also if the program keeps its grant in a context variable."""

import asyncio
import contextlib
import contextvars
import gc
import secrets

import pytest

import holdfast
from kit.waiting import block_until

JOBS = 50
current = contextvars.ContextVar("grant")


@pytest.fixture
def count_new_grants():
    """Turn the garbage collector off, and return a function that counts the grants that were made since."""

    def count():
        return sum(issubclass(type(each), holdfast.Grant) for each in gc.get_objects())

    gc.collect()
    gc.disable()
    before = count()
    yield lambda: count() - before
    gc.enable()


@pytest.fixture
def options():
    return {"endpoints": f"memory://{secrets.token_hex(4)}", "ttl": 300, "on_lost": lambda _: None}


def test_blocking_worker_keeps_only_its_last_grant(options, count_new_grants):
    with holdfast.connect_sync(**options) as hf:
        for _ in range(JOBS):
            with hf.lock("k") as grant:
                current.set(grant)

        assert count_new_grants() == 1


async def use_block(hf, _):
    async with hf.lock("k") as grant:
        current.set(grant)


async def use_acquire_lock(hf, _):
    assert await hf.acquire_lock("k")
    current.set(hf.grant_of("k"))
    assert await hf.release_lock("k")


async def complete_in_block(hf, number):
    async with hf.lock(f"k/{number}") as grant:
        current.set(grant)
        await grant.complete("done", retain=60)


async def lose_lock(hf, _):
    with contextlib.suppress(holdfast.LockLost):
        async with hf.lock("k") as grant:
            current.set(grant)
            await hf.force_release("k", reason="seems hung", operator="on-call")


@pytest.mark.parametrize("job", [use_block, use_acquire_lock, complete_in_block, lose_lock])
@pytest.mark.parametrize("has_own_task", [False, True])
async def test_asynchronous_worker_keeps_only_its_last_grants(
    options, count_new_grants, job, has_own_task
):
    async with holdfast.connect(**options) as hf:
        for number in range(JOBS):
            await (asyncio.create_task(job(hf, number)) if has_own_task else job(hf, number))

        assert count_new_grants() <= 2


def test_once_calls_that_lose_their_locks_leave_no_grants(options, count_new_grants):
    with holdfast.connect_sync(**options) as hf:

        @hf.once("jobs/{job}", lock="k")
        def work(job: int) -> None:
            hf.force_release("k", reason="seems hung", operator="on-call")

        for job in range(JOBS):
            with contextlib.suppress(holdfast.LockLost):
                work(job)

        block_until(lambda: count_new_grants() <= 2)  # callbacks may still be running


@pytest.mark.parametrize("kind", ["once", "payment"])
def test_calls_whose_body_raises_leave_no_grants(options, count_new_grants, kind):
    def work(job: int):
        raise ConnectionError(job)

    with holdfast.connect_sync(**options) as hf:
        if kind == "once":
            call = hf.once("jobs/{job}")(work)
        else:
            call = hf.payment(
                "jobs/{job}", find=None, book=lambda job, outcome: None, resend_for=0
            )(work)

        for job in range(JOBS):
            with contextlib.suppress(ConnectionError):
                call(job)

        assert count_new_grants() <= 2
