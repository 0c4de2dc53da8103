"""Tests that misuses of the API which would fail silently raise or warn, and that the correct forms do not."""

import asyncio
import contextvars
import inspect
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from datetime import timedelta
from functools import partial
from unittest.mock import AsyncMock, create_autospec, patch

import pytest

import holdfast
from holdfast.api.blocking.lock import BlockingLock
from holdfast.contrib.leading import Leadership
from holdfast.locks.sessions import context_holds
from holdfast.runtime.mistakes import LockDecorator
from holdfast_ledger import AsyncLedger

SECOND = timedelta(seconds=1)


@pytest.fixture
def hf(holdfast_cluster):
    return holdfast_cluster.connect_sync()


@pytest.fixture
async def client(holdfast_cluster):
    async with holdfast_cluster.connect() as connected:
        yield connected


@pytest.fixture
def pool():
    """Yield a function that runs each call as a web framework does: on one pool thread, in a new context."""
    with ThreadPoolExecutor(1) as threads:
        yield lambda *call: threads.submit(contextvars.Context().run, *call).result(10)


class TestUnawaitedCalls:
    async def test_every_coroutine_of_the_client_a_lock_and_a_grant_refuses_a_truth_test(
        self, client
    ):
        async with client.election("leader").campaign() as leadership:
            methods = [
                method
                for each in (client, client.lock("k"), leadership, leadership.grant)
                for name in dir(type(each))
                if name[0] != "_" and inspect.iscoroutinefunction(getattr(type(each), name))
                for method in [getattr(each, name)]
            ]
        assert len(methods) > 20
        for method in methods:
            assert inspect.iscoroutinefunction(method)
            required = {
                name: None
                for name, each in inspect.signature(method).parameters.items()
                if each.default is each.empty and each.kind is each.KEYWORD_ONLY
            }
            count = method.__code__.co_argcount - 1 - len(method.__defaults__ or ())
            with pytest.raises(TypeError, match=r"write `await`.*connect_sync"):
                bool(method(*["k"] * count, **required))

    async def test_unawaited_lookup_in_the_ledger_does_not_count_as_a_payment(self):
        async with AsyncLedger(":memory:", lock_wait_ms=SECOND) as ledger:
            with pytest.raises(TypeError, match="was not awaited"):
                bool(ledger.payment("p-1"))
            assert not await ledger.payment("p-1")

    async def test_comparison_of_an_unawaited_call_with_false_raises(self, client):
        with pytest.raises(TypeError, match="was not awaited"):
            _ = client.acquire_lock("k") == False  # noqa: E712 - the mistake

    async def test_checked_call_works_wherever_a_coroutine_does(self, client):
        call = client.acquire_lock("a")
        assert inspect.iscoroutine(call)
        task = asyncio.create_task(call)
        assert "acquire" in repr(task)
        assert await asyncio.gather(task, client.acquire_lock("b")) == [True, True]
        assert call
        waiting = asyncio.create_task(client.is_locked("a"))
        waiting.cancel()
        with pytest.raises(asyncio.CancelledError):
            await waiting

    async def test_clients_can_be_mocked_with_autospec(self):
        blocking = create_autospec(holdfast.Client, instance=True)
        blocking.acquire_lock("k")
        blocking.acquire_lock.assert_called_once_with("k")
        asynchronous = create_autospec(holdfast.AsyncClient, instance=True)
        await asynchronous.read_lock("k")
        asynchronous.read_lock.assert_awaited_once_with("k")
        for mock in (asynchronous, AsyncMock(spec=holdfast.AsyncClient)):
            for method in (mock.acquire_lock, mock.release_lock):
                await method("k")
                method.assert_awaited_once_with("k")

    async def test_callbacks_of_a_payment_can_be_async_mocks(self, client):
        find, book = AsyncMock(return_value=None), AsyncMock()

        @client.payment("payments/{order}", find=find, book=book, resend_for=0)
        async def collect(order):
            return holdfast.Paid("charge")

        assert await collect(1) == holdfast.Paid("charge")
        assert (find.await_count, book.await_count) == (1, 1)

    async def test_acquire_lock_and_release_lock_pass_for_coroutine_functions(self, client):
        for method in (client.acquire_lock, client.release_lock):
            assert inspect.iscoroutinefunction(method)
            assert inspect.iscoroutinefunction(partial(method, "k"))
            assert next(iter(inspect.signature(method).parameters)) == "key"
            with patch.object(client, method.__name__) as mock:
                assert isinstance(mock, AsyncMock)

    async def test_plain_with_on_an_asynchronous_object_names_connect_sync(self, client):
        for each in (client, client.lock("k"), client.election("k").campaign(), client.watch()):
            with pytest.raises(TypeError, match=r"`async with`.*connect_sync"), each:
                pytest.fail("entered")

    def test_blocking_locked_function_that_returns_a_coroutine_raises(self, hf):
        async def charge():
            pytest.fail("ran without the lock")

        with pytest.raises(TypeError, match="returned a coroutine"):
            hf.locked("k")(lambda: charge())()  # noqa: PLW0108 - it hides the `async def`


class TestObjectsThatAreNotConditions:
    def test_truth_of_an_election_or_a_leadership_is_refused(self, hf):
        election = hf.election("leader")
        with election.campaign() as leadership:
            assert leadership.is_leader
            for each in (election, election.campaign(), leadership, Leadership()):
                with pytest.raises(TypeError, match="not a condition"):
                    bool(each)

    def test_optional_page_can_be_tested_silently(self, hf, recwarn):
        assert all(
            (
                hf.list_locks(),
                hf.closures(),
                hf.history_page("k"),
                hf.read_records(),
                hf.explain("k"),
            )
        )
        assert not recwarn.list

    def test_truth_of_a_lock_or_a_decorator_is_refused_with_the_remedies(self, hf):
        for make in (hf.lock, hf.shared, lambda key: hf.semaphore(key, 2), hf.locked, hf.once):
            with pytest.raises(TypeError, match=r"acquire_lock.*is not None"):
                bool(make("k"))

    @pytest.mark.parametrize(("call", "kind"), [("lock", BlockingLock), ("locked", LockDecorator)])
    def test_statement_that_drops_a_lock_is_logged_once(self, hf, call, kind, caplog, monkeypatch):
        monkeypatch.setattr(kind, "_has_logged", False)
        with hf.lock("k"):
            hf.locked("k")(lambda: None)
        assert caplog.text == ""
        for _ in range(2):
            getattr(hf, call)("k")
        assert caplog.text.count("created and never used") == 1

    def test_optional_lock_and_lock_on_a_path_not_taken_are_silent(self, hf, caplog, monkeypatch):
        def work(lock, decorator):
            spare = hf.lock("spare"), hf.locked("spare")
            if lock is not None:
                with lock:
                    return decorator(lambda: 1)() if decorator is not None else spare
            return None

        for kind in (BlockingLock, LockDecorator):
            monkeypatch.setattr(kind, "_has_logged", False)
        assert work(hf.lock("k"), hf.locked("other")) == 1
        locks = {}
        for _ in range(2):
            locks.setdefault("k", hf.lock("k"))
        locks.clear()
        assert caplog.text == ""


class TestNumberOfHolders:
    @pytest.mark.parametrize("connected", ["hf", "client"])
    def test_call_that_would_admit_more_holders_than_it_says_is_refused(
        self, hf, client, connected
    ):
        either = {"hf": hf, "client": client}[connected]
        for mistake in (
            lambda: either.semaphore("k", None),
            lambda: either.semaphore("k", 2, mode="exclusive"),
            lambda: either.shared("k", limit=2),
            lambda: either.shared("k", mode="exclusive"),
            lambda: either.election("k").campaign(mode="shared"),
        ):
            with pytest.raises(TypeError, match=r"shared\(key\) for any number"):
                mistake()

    def test_readers_may_state_that_they_have_no_limit(self, hf):
        with hf.lock("k", mode="shared", limit=None), hf.shared("k", mode="shared", limit=None):
            assert len(hf.read_lock("k").holders) == 2


class TestCallers:
    def test_release_after_the_acquiring_client_was_closed_names_that_cause(
        self, hf, holdfast_cluster, caplog
    ):
        with holdfast_cluster.connect_sync() as for_one_call:
            assert for_one_call.acquire_lock("closed early")
        assert caplog.text == ""
        assert hf.release_lock("closed early") is False
        assert "a client that did was closed" in caplog.text

    async def test_close_leaves_the_lock_of_another_running_task_to_expire(
        self, hf, holdfast_cluster
    ):
        inside, end = asyncio.Event(), asyncio.Event()

        async def work():
            with suppress(holdfast.LockLost), hf.lock("other"):
                inside.set()
                await end.wait()

        working = asyncio.create_task(work())
        await inside.wait()
        assert await asyncio.to_thread(hf.acquire_lock, "own")
        hf.close()
        assert list(holdfast_cluster.held()) == ["other"]
        end.set()
        await working

    async def test_blocking_wait_for_a_task_of_the_same_loop_ends_at_once_and_is_logged(
        self, hf, caplog
    ):
        async def wait():
            return hf.acquire_lock("k", wait=None)

        sibling = asyncio.create_task(wait())
        with hf.lock("k"):
            assert await sibling is False
        assert "the wait was skipped" in caplog.text

    def test_tasks_inside_a_threads_block_can_reenter_after_many_other_locks(self, hf):
        async def enter():
            with hf.lock("k", reentrant=True) as grant:
                return grant

        with hf.lock("k") as outer:
            for _ in range(context_holds.ENDED_RECORDS_MAX * 3):
                with hf.lock("other"):
                    pass
            assert asyncio.run(enter()).token == outer.token

    def test_next_request_on_the_same_pool_thread_neither_reenters_nor_releases(self, hf, pool):
        def careless():
            return hf.acquire_lock("k"), hf.grant_of("k"), hf.release_lock("k")

        assert pool(hf.acquire_lock, "k")
        with pytest.raises(holdfast.NotAcquired):
            pool(hf.lock("k", reentrant=True).acquire)
        assert pool(careless) == (False, None, False)
        assert hf.is_locked("k")

    def test_holder_whose_lock_a_refused_caller_has_released_is_told_so(self, hf, pool, caplog):
        """Two callers on one thread try to acquire the same key, and the one that failed calls `release_lock` by mistake.

        The client cannot tell that from a release by the real holder, so it frees the lock. When the real holder releases
        too, the client must warn that two workers may have run at once.
        """
        assert [pool(hf.acquire_lock, "k") for _ in range(2)] == [True, False]
        assert pool(hf.release_lock, "k")
        assert caplog.text == ""
        assert pool(hf.release_lock, "k") is False
        assert "two workers may have run at once" in caplog.text

    def test_holder_that_releases_twice_is_not_told_of_two_workers(self, hf, pool, caplog):
        assert hf.acquire_lock("k")
        assert pool(hf.acquire_lock, "k") is False
        assert [hf.release_lock("k") for _ in range(2)] == [True, False]
        assert "has released nothing" in caplog.text
        assert "two workers" not in caplog.text

    def test_release_after_an_ignored_refusal_says_that_the_work_was_unprotected(
        self, hf, holdfast_cluster, caplog
    ):
        with holdfast_cluster.connect_sync().lock("k"):
            assert (hf.acquire_lock("k"), hf.release_lock("k")) == (False, False)
        assert "has run without the lock" in caplog.text

    def test_key_from_none_is_logged_once(self, hf, caplog):
        value = None
        correct = ("customers/Nonesuch", "tokens/x7None", "firmware at 0x8000")
        for key in (*correct, f"payments/{value}", f"order_{value}"):
            with hf.lock(key):
                pass
        assert [f"'payments/{value}' seems" in each for each in caplog.messages] == [True]

    def test_refusal_at_the_start_of_a_large_batch_is_remembered(self, hf, pool):
        assert pool(hf.acquire_lock, "0")
        assert sum(hf.acquire_lock(str(number)) for number in range(200)) == 199
        assert sum(hf.release_lock(f"{number:d}") for number in range(200)) == 199
        assert hf.is_locked("0")

    async def test_failed_acquire_of_a_shared_lock_object_cannot_release_it(self, hf, client):
        async def call(method):
            return await result if inspect.isawaitable(result := method()) else result

        async def careless(lock):
            with pytest.raises(holdfast.NotAcquired):
                await call(lock.acquire)
            with pytest.raises(RuntimeError, match="nothing to release"):
                await call(lock.release)

        for lock in (hf.lock("k"), client.lock("k")):
            await call(lock.acquire)
            await asyncio.create_task(careless(lock))
            assert hf.is_locked("k")
            await asyncio.create_task(call(lock.release))
            assert not hf.is_locked("k")

    def test_in_doubt_names_its_remedies(self, hf):
        work = hf.once("k")(lambda: 1 / 0)
        with pytest.raises(ZeroDivisionError):
            work()
        with pytest.raises(holdfast.InDoubt, match=r"`holdfast resolve`.*recover="):
            work()


DURATIONS = {
    "client ttl": lambda hf, value: holdfast.connect("memory://", ttl=value),
    "client timeout": lambda hf, value: holdfast.connect_sync("memory://", timeout=value),
    "wait": lambda hf, value: hf.lock("k", wait=value).acquire(),
    "ttl": lambda hf, value: hf.lock("k", ttl=value).acquire(),
    "max_hold": lambda hf, value: hf.acquire_lock("k", max_hold=value),
    "acquire_lock": lambda hf, value: hf.acquire_lock("k", value),
    "progress_within": lambda hf, value: hf.locked("k", progress_within=value)(lambda: 1)(),
    "delay": lambda hf, value: hf.lock("k", on_unclean="delay", delay=value).acquire(),
    "once": lambda hf, value: hf.once("k", wait=value)(lambda: 1)(),
    "retain": lambda hf, value: hf.once("k", retain=value)(lambda: 1)(),
    "older_than": lambda hf, value: hf.reconcile(recoverable(hf), older_than=value),
    "reopen_after": lambda hf, value: hf.reconcile(recoverable(hf), reopen_after=value),
    "safe_for": lambda hf, value: hf.lock("k").acquire().safe_for(value),
    "guard": lambda hf, value: hf.lock("k", ttl=7200).acquire().guard(value),
    "watch": lambda hf, value: hf.watch(timeout=value),
    "observe": lambda hf, value: hf.election("k").observe(timeout=value),
    "start": lambda hf, value: hf.start_verification(reason="r", operator="o", duration=value),
    "end": lambda hf, value: hf.end_verification(reason="r", operator="o", after=value),
}


def recoverable(hf):
    return hf.once("k", recover=lambda: 1, verify=False)(lambda: 1)


class TestDurations:
    @pytest.mark.parametrize("call", DURATIONS.values(), ids=DURATIONS)
    @pytest.mark.parametrize("value", [3000, 3000 * SECOND], ids=["number", "timedelta"])
    def test_long_duration_is_accepted_silently(self, hf, call, value, recwarn, caplog):
        _kept = call(hf, value)
        assert (recwarn.list, caplog.messages) == ([], [])

    def test_timedelta_counts_as_its_seconds(self, hf, holdfast_cluster):
        hf.lock("done").acquire().complete("result", retain=timedelta(minutes=2))
        assert hf.read_lock("done").closed.remaining == pytest.approx(120, abs=1)
        grant = hf.lock("k", max_hold=timedelta(milliseconds=2500)).acquire()
        assert (grant.safe_for(2 * SECOND), grant.safe_for(3 * SECOND)) == (True, False)
        holdfast_cluster.advance_sync(3 * SECOND)
        assert grant.lost_code is holdfast.LossCode.MAX_HOLD

    def test_negative_timedelta_is_refused(self, hf):
        with pytest.raises(ValueError, match="wait must be"):
            hf.lock("k", wait=-SECOND)
