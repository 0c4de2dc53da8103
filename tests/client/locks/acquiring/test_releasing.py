"""Tests of releasing a lock from another thread or task.

Such a release must work, must never free another caller's lock, and must log the reason when it returns False.
"""

from __future__ import annotations

import asyncio
import contextvars
from concurrent.futures import ThreadPoolExecutor
from typing import TYPE_CHECKING, Any

import pytest

import holdfast

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator

    from holdfast.testing import Cluster


@pytest.fixture
def hf(holdfast_cluster: Cluster) -> holdfast.Client:
    return holdfast_cluster.connect_sync()


@pytest.fixture
def elsewhere() -> Iterator[Callable[..., Any]]:
    """Yield a function that runs a call on a second thread, always the same one, and returns the result."""
    with ThreadPoolExecutor(1, "elsewhere") as pool:
        yield lambda work, *arguments: pool.submit(work, *arguments).result(10)


class TestThreads:
    """Tests of releases across threads with the blocking client."""

    def test_another_thread_can_release_by_key_or_grant(
        self, hf: holdfast.Client, elsewhere: Any, holdfast_cluster: Cluster
    ) -> None:
        assert elsewhere(hf.acquire_lock, "k")
        assert hf.release_lock("k")
        assert elsewhere(hf.acquire_lock, "k")
        assert hf.release_lock(elsewhere(hf.grant_of, "k"))
        assert holdfast_cluster.held() == {}

    def test_release_follows_request_context_across_pool_threads(
        self, hf: holdfast.Client, elsewhere: Any
    ) -> None:
        """A web request that acquired a lock on one thread must be able to release it on another thread.

        FastAPI runs each part of a request on an arbitrary pool thread, with a copy of the request's context variables. The
        release must work even on a thread that has just failed to acquire the same key for a different request.
        """
        first, second = contextvars.copy_context(), contextvars.copy_context()
        assert first.copy().run(hf.acquire_lock, "k")
        assert elsewhere(second.copy().run, hf.acquire_lock, "k") is False
        assert elsewhere(first.copy().run, hf.release_lock, "k") is True

    @pytest.mark.parametrize("by_grant", [False, True])
    def test_refused_thread_cannot_release_holders_lock(
        self, hf: holdfast.Client, elsewhere: Any, caplog: pytest.LogCaptureFixture, by_grant: bool
    ) -> None:
        """A `finally: release_lock(key)` after a refused acquire must not free the lock while its real holder is working."""
        assert hf.acquire_lock("k")
        grant = hf.grant_of("k")
        assert grant is not None

        def careless():
            refusal = hf.acquire_lock("k"), hf.grant_of("k")
            return refusal, hf.release_lock(grant if by_grant else "k")

        assert elsewhere(careless) == ((False, None), by_grant)
        assert ("'k'" in caplog.text) is not by_grant
        assert (f"thread 'MainThread' at {__file__}:" in caplog.text) is not by_grant
        assert ("call release_lock with its grant" in caplog.text) is not by_grant

    def test_double_release_does_not_release_next_holders_lock(
        self, hf: holdfast.Client, elsewhere: Any
    ) -> None:
        assert hf.acquire_lock("k")
        assert hf.release_lock("k")
        assert elsewhere(hf.acquire_lock, "k")
        assert hf.release_lock("k") is False
        assert elsewhere(hf.release_lock, "k")

    def test_release_lock_does_not_release_lock_of_with_block(
        self, hf: holdfast.Client, elsewhere: Any, caplog: pytest.LogCaptureFixture
    ) -> None:
        with hf.lock("k") as grant:
            assert elsewhere(hf.release_lock, "k") is False
            assert "a block of thread 'MainThread' holds the lock" in caplog.text
            assert not grant.is_lost
            assert elsewhere(hf.release_lock, grant)
        assert elsewhere(hf.acquire_lock, "k")


class TestToldWhy:
    """Tests that `release_lock` logs the reason when it returns False."""

    def test_release_of_unheld_lock_returns_false_with_reason(
        self, hf: holdfast.Client, caplog: pytest.LogCaptureFixture, holdfast_cluster: Cluster
    ) -> None:
        assert hf.release_lock("k") is False
        assert hf.acquire_lock("k")
        grant = hf.grant_of("k")
        assert grant is not None
        assert holdfast_cluster.connect_sync().release_lock(grant) is False
        assert hf.release_lock("k")
        assert hf.release_lock("k") is False
        assert hf.release_lock(grant) is False
        hf.close()
        assert hf.release_lock("k") is False
        assert caplog.text.count("this client does not hold it") == 5

    async def test_release_of_lost_lock_does_not_log_the_loss_again(
        self, holdfast_cluster: Cluster, caplog: pytest.LogCaptureFixture
    ) -> None:
        client = holdfast_cluster.connect()
        assert await client.acquire_lock("k", max_hold=5.0)
        grant = client.grant_of("k")
        assert grant is not None
        await holdfast_cluster.advance(6.0)
        assert await client.release_lock(grant) is False
        assert ["the hold exceeded max_hold of 5 s" in each for each in caplog.messages] == [True]
        assert await client.release_lock("k") is False
        assert "this client does not hold it" in caplog.text


class TestTasks:
    """Tests of releases across tasks with the asynchronous client."""

    async def test_another_task_can_release_lock(self, holdfast_cluster: Cluster) -> None:
        """A lock that one asyncio task has acquired must be releasable from another task.

        An async REPL runs each line in a new task, and only some REPLs keep context variables from line to line.
        """
        client = holdfast_cluster.connect()
        mine, fresh = contextvars.copy_context(), contextvars.Context()
        create = asyncio.get_running_loop().create_task
        for context in (mine, fresh):

            async def get() -> bool:
                return await client.acquire_lock("k")

            async def give() -> bool:
                return await client.release_lock("k")

            assert await create(get(), context=context)
            assert await create(give(), context=context)
            assert await create(get(), context=context)
            assert await create(give(), context=contextvars.Context())

    async def test_refused_task_cannot_release_holders_lock(
        self, holdfast_cluster: Cluster
    ) -> None:
        client = holdfast_cluster.connect()
        assert await client.acquire_lock("k")

        async def careless() -> bool:
            try:
                return await asyncio.wait_for(client.acquire_lock("k"), 60)
            finally:
                assert await client.release_lock("k") is False

        create = asyncio.get_running_loop().create_task
        assert await create(careless(), context=contextvars.Context()) is False
        assert await client.release_lock("k")
