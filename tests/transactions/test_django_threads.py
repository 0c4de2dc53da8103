"""Tests of plain locks whose Django transactions run in `sync_to_async`, or span several contexts, jobs or clients."""

from __future__ import annotations

import asyncio
import contextvars
import gc
import threading
import weakref
from concurrent.futures import ThreadPoolExecutor
from contextlib import nullcontext

import pytest
from asgiref.sync import async_to_sync, sync_to_async

import holdfast
from holdfast.locks.acquiring import transaction_waits
from holdfast.locks.sessions.hold import ClientHold
from kit.waiting import until

from .test_transactions import CREATE, DjangoDatabase, open_shop, rolled_back

READ = "SELECT * FROM orders"
WRITE = "INSERT INTO orders VALUES ('o')"


class View:
    """A view whose transaction pauses between two statements, on a thread that keeps its connection."""

    def __init__(self, hf, pool):
        self.hf, self._pool = hf, pool
        self.database = DjangoDatabase("sqlite:///:memory:")
        self.is_paused, self.may_resume = threading.Event(), threading.Event()
        self.error = None

    async def in_thread(self, function, *arguments):
        return await sync_to_async(function, thread_sensitive=False, executor=self._pool)(
            *arguments
        )

    def transact(self, first, second):
        try:
            with self.database.begin():
                self.database.execute(first)
                self.is_paused.set()
                assert self.may_resume.wait(50)
                self.database.execute(second)
        except holdfast.LockLost as error:
            self.error = error

    async def in_block(self, *statements):
        async with self.hf.lock("k"):
            await self._await_thread(statements)

    async def by_key(self, *statements):
        assert await self.hf.acquire_lock("k")
        try:
            await self._await_thread(statements)
        finally:
            await self.hf.release_lock("k")

    async def _await_thread(self, statements):
        """Leave at a cancellation without waiting for the thread, as `asyncio.wait_for` and `gather` may."""
        self.work = asyncio.ensure_future(self.in_thread(self.transact, *statements))
        await asyncio.shield(self.work)

    async def start(self, form, *statements):
        request = asyncio.ensure_future(getattr(self, form)(*statements))
        await until(self.is_paused.is_set)
        return request

    async def finish(self):
        """Let the transaction end, and return the number of rows."""
        self.may_resume.set()
        await self.work
        return len(await self.in_thread(self.database.execute, READ))


@pytest.fixture
async def view(locks):
    with ThreadPoolExecutor(1) as pool:
        async with holdfast.connect(locks.address) as hf:
            made = View(hf, pool)
            await made.in_thread(made.database.execute, CREATE)
            yield made
            made.may_resume.set()
            await made.in_thread(made.database.close)


async def cancel(request):
    request.cancel()
    with pytest.raises(asyncio.CancelledError):
        await request


forms = pytest.mark.parametrize("form", ["in_block", "by_key"])


@forms
async def test_transaction_commits_and_the_key_is_free_after_the_block(view, form):
    request = await view.start(form, READ, WRITE)
    assert (await view.finish(), view.error) == (1, None)
    await request
    assert not await view.hf.is_locked("k")


@forms
async def test_transaction_that_has_written_keeps_the_key_of_a_cancelled_block(view, form):
    await cancel(await view.start(form, WRITE, "DELETE FROM orders WHERE 0"))
    assert await view.hf.is_locked("k")
    assert (await view.finish(), view.error) == (1, None)
    assert await view.hf.acquire_lock("k", wait=50)


@forms
@pytest.mark.parametrize("second", [READ, WRITE])
async def test_transaction_that_has_only_read_cannot_write_after_a_cancellation(view, form, second):
    await cancel(await view.start(form, READ, second))
    assert not await view.hf.is_locked("k")
    assert await view.finish() == 0
    assert ("was cancelled" in str(view.error)) == (second == WRITE)


@pytest.mark.parametrize(("form", "first"), [("in_block", READ), ("by_key", WRITE)])
async def test_transaction_does_not_commit_after_a_loss(view, form, first):
    request = await view.start(form, first, WRITE)
    await view.hf.force_release("k", reason="test", operator="test")
    await until(request.done if form == "in_block" else lambda: view.hf.grant_of("k") is None)
    assert await view.finish() == 0
    assert (view.error.code, view.error.is_committed) == (holdfast.LossCode.FORCED, False)
    with pytest.raises(holdfast.LockLost) if form == "in_block" else nullcontext():
        await request


# -- a blocking client, and a transaction with several callers


@pytest.fixture
def shop(locks):
    with open_shop(DjangoDatabase, "sqlite:///:memory:", locks.address) as made:
        yield made


def in_block(shop, key="k", **options):
    with shop.hf.lock(key, **options) as grant:
        shop.book("o")
    return grant.token


def by_key(shop, key="k", **options):
    assert shop.hf.acquire_lock(key, **options)
    token = shop.hf.grant_of(key).token
    shop.book("o")
    assert shop.hf.release_lock(key)
    return token


def in_new_context(function, *arguments, **options):
    return contextvars.Context().run(function, *arguments, **options)


@pytest.mark.parametrize("write", [in_block, by_key])
@pytest.mark.parametrize("wait", [0, None])
def test_transaction_takes_its_key_again_in_each_call_of_sync_to_async(shop, write, wait):
    async def write_twice():
        return await asyncio.gather(*(sync_to_async(write)(shop, wait=wait) for _ in range(2)))

    with shop.database.begin():
        tokens = {*async_to_sync(write_twice)(), write(shop, wait=wait)}
        assert (len(tokens), shop.hf.is_locked("k")) == (1, True)
    assert not shop.hf.is_locked("k")


def test_other_caller_in_the_transaction_cannot_take_a_key_that_is_in_use(shop):
    with shop.database.begin(), shop.hf.lock("k"):
        shop.book("o")
        with pytest.raises(holdfast.NotAcquired):
            in_new_context(in_block, shop)


def test_wait_is_limited_for_every_caller_in_a_transaction_that_keeps_a_key(
    shop, locks, monkeypatch
):
    monkeypatch.setattr(transaction_waits, "KEEPING_WAIT_SECONDS", 0.01)
    with locks.client() as other, other.lock("other"), rolled_back(shop.database.begin()):
        in_new_context(in_block, shop)
        with pytest.raises(holdfast.Deadlock, match="keeps 'k'"):
            in_new_context(in_block, shop, "other", wait=None)
        with pytest.raises(holdfast.Deadlock, match="through another client"):
            other.acquire_lock("k", wait=None)


async def test_later_job_of_a_task_reenters_a_lock_under_which_a_transaction_has_committed(locks):
    database = DjangoDatabase("sqlite:///:memory:")

    def acquire_and_write():
        grant = hf.lock("k", reentrant=True).acquire()
        with database.begin():
            database.execute(CREATE)
        return grant

    def enter_again():
        with hf.lock("k", reentrant=True) as grant:
            return grant.token

    with holdfast.connect_sync(locks.address) as hf, ThreadPoolExecutor(1) as pool:
        run = sync_to_async(lambda job: job(), thread_sensitive=False, executor=pool)
        try:
            assert (await run(acquire_and_write)).token == await run(enter_again)
        finally:
            await run(database.close)


def test_wait_without_limit_does_not_search_the_callers_other_locks(shop, monkeypatch):
    asked, is_only_kept = [], ClientHold.is_only_kept.fget
    with shop.database.begin():
        for number in range(20):
            assert shop.hf.acquire_lock(f"rows/{number}")
        shop.book("o")
        counted = property(lambda hold: asked.append(hold) or is_only_kept(hold))
        monkeypatch.setattr(ClientHold, "is_only_kept", counted)
        assert shop.hf.acquire_lock("k", wait=None)
        assert len(asked) < 5


def test_lost_lock_that_is_never_released_does_not_keep_a_dropped_client_alive(locks):
    hf = holdfast.connect_sync(locks.address)
    grant, dropped = hf.lock("k").acquire(), weakref.ref(hf)
    hf.close()
    del hf
    gc.collect()
    assert (grant.is_lost, dropped()) == (True, None)
