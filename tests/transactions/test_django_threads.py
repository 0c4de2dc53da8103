"""Tests of an asynchronous lock whose block runs a Django transaction in a thread, on a connection that is older than the lock."""

from __future__ import annotations

import asyncio
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import nullcontext

import pytest
from asgiref.sync import sync_to_async

import holdfast
from kit.waiting import until

from .test_transactions import CREATE, DjangoDatabase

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


@forms
@pytest.mark.parametrize("first", [READ, WRITE])
async def test_transaction_does_not_commit_after_a_loss(view, form, first):
    request = await view.start(form, first, WRITE)
    await view.hf.force_release("k", reason="test", operator="test")
    await until(request.done if form == "in_block" else lambda: view.hf.grant_of("k") is None)
    assert await view.finish() == 0
    assert (view.error.code, view.error.is_committed) == (holdfast.LossCode.FORCED, False)
    with pytest.raises(holdfast.LockLost) if form == "in_block" else nullcontext():
        await request
