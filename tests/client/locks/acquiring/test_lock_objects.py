"""Tests that a lock object serves many callers, and that `locked` holds its lock during a context manager's block."""

import asyncio
import contextvars
import gc
import weakref
from concurrent.futures import ThreadPoolExecutor
from contextlib import asynccontextmanager, contextmanager
from datetime import timedelta
from functools import partial, wraps

import pytest

import holdfast
from kit.waiting import block_until


@pytest.fixture
def hf(holdfast_cluster):
    return holdfast_cluster.connect_sync()


@pytest.fixture
def client(holdfast_cluster):
    return holdfast_cluster.connect()


def test_threads_that_share_a_lock_object_take_turns(hf, holdfast_cluster):
    lock = hf.lock("k", wait=None)

    def work(_):
        with lock as grant:
            return grant.token if hf.read_lock("k").holders[0].token == grant.token else None

    with ThreadPoolExecutor(4) as pool:
        assert sorted(pool.map(work, range(20))) == list(range(1, 21))
    assert holdfast_cluster.held() == {}


async def test_each_task_that_shares_a_semaphore_object_releases_its_own_permit(client):
    permits, grants, ends = client.semaphore("k", 3), asyncio.Queue(), []

    async def work(end):
        async with permits as grant:
            grants.put_nowait(grant)
            await end.wait()

    for _ in range(3):
        task = asyncio.create_task(work(end := asyncio.Event()))
        ends.append((end, task, await grants.get()))
    for end, task, grant in (ends[1], ends[2], ends[0]):
        assert grant.remaining() > 0
        end.set()
        await task
        assert grant.remaining() == 0


async def test_waiter_that_was_cancelled_in_its_own_task_cannot_release_a_shared_object(client):
    lock = client.lock("k", wait=None)

    async def give_up():
        waiting = asyncio.create_task(lock.acquire())  # as `asyncio.wait_for` does
        await client.is_locked("k")
        waiting.cancel()
        await asyncio.wait([waiting])
        with pytest.raises(RuntimeError, match="nothing to release"):
            await lock.release()
        gave_up.set()
        await asyncio.create_task(lock.acquire())
        await lock.release()

    gave_up = asyncio.Event()
    async with lock as grant, asyncio.timeout(60):
        other = asyncio.create_task(give_up())
        await gave_up.wait()
        assert grant.remaining() > 0
    await other
    assert not await client.is_locked("k")


async def test_acquired_lock_keeps_its_asynchronous_client_until_the_release(request):
    client = holdfast.connect("memory://")
    kept, grant = weakref.ref(client), await client.lock(request.node.name).acquire()
    del client
    gc.collect()
    async with kept() as client:
        assert await client.release_lock(grant)


def test_late_exit_of_a_lost_block_leaves_the_next_users_lock_alone(hf, holdfast_cluster):
    lock, stalled = hf.lock("k", max_hold=30), contextvars.Context()
    stalled.run(lock.__enter__)
    holdfast_cluster.advance_sync(45)
    with lock as grant:
        with pytest.raises(holdfast.LockLost):
            stalled.run(lock.__exit__, None, None, None)
        assert grant.remaining() > 0


def test_reentrant_lock_object_nests_and_is_released_by_its_outermost_block(hf):
    lock = hf.lock("k", reentrant=True)
    with lock:
        with lock:
            pass
        assert hf.is_locked("k")
    assert not hf.is_locked("k")


def test_lock_object_can_be_used_again_after_a_release_through_its_grant(hf):
    lock = hf.lock("k")
    assert hf.release_lock(lock.acquire())
    contextvars.Context().run(lock.acquire)
    lock.release()
    assert not hf.is_locked("k")


def test_locked_context_manager_holds_the_lock_from_its_start_to_its_end(hf):
    seen = []

    @hf.locked("accounts/{account}")
    @hf.locked("audit")
    @contextmanager
    def editing(account):
        try:
            yield holdfast.current_grant().keys
        except ZeroDivisionError:
            seen.append(hf.is_locked(f"accounts/{account}"))

    manager = editing(1)
    assert not hf.is_locked("accounts/1")
    with manager as keys:
        seen += [keys, hf.is_locked("accounts/1")]
        raise ZeroDivisionError
    assert seen == [("audit",), True, True]
    assert not hf.is_locked("accounts/1")
    with pytest.raises(LookupError):
        holdfast.current_grant()


async def test_locked_async_context_manager_holds_the_lock_and_needs_the_async_client(client, hf):
    @asynccontextmanager
    async def editing(account):
        yield account

    locked = client.locked("accounts/{account}", on_held="skip")(editing)
    async with locked(1) as account:
        assert (account, await client.is_locked("accounts/1")) == (1, True)
        with pytest.raises(holdfast.NotAcquired):
            await asyncio.create_task(locked(1).__aenter__())
    assert not await client.is_locked("accounts/1")
    with pytest.raises(TypeError, match="after the lock was released"):
        hf.locked("accounts/{account}")(editing)


def test_locked_generator_behind_a_decorator_is_refused_unless_that_decorator_runs_it(hf):
    def rows():
        yield hf.is_locked("k")

    def decorate(finish):
        return hf.locked("k")(wraps(rows)(lambda: finish(rows())))

    assert decorate(list)() == [True]
    assert list(decorate(lambda result: (each for each in list(result)))()) == [True]
    with pytest.raises(TypeError, match="after the lock was released"):
        decorate(iter)()


async def test_decorator_below_locked_may_enter_the_context_manager_or_pass_it_on(hf, client):
    @contextmanager
    def editing():
        yield hf.is_locked("k")

    def enter():
        with editing() as is_held:
            return is_held

    async def enter_async():
        return enter()

    assert hf.locked("k")(wraps(editing)(enter))() is True
    with hf.locked("k")(wraps(editing)(partial(editing)))() as is_held:
        assert is_held
    assert await client.locked("k")(wraps(asynccontextmanager(enter))(enter_async))() is True
    assert not hf.is_locked("k")


def acquire_and_release(lock):
    lock.acquire()
    lock.release()


def enter_and_leave(lock):
    with lock:
        pass


@pytest.mark.parametrize("succeed", [acquire_and_release, enter_and_leave])
def test_refused_thread_releases_for_another_only_after_its_own_later_acquire(
    hf, holdfast_cluster, succeed
):
    lock = hf.lock("k")
    with ThreadPoolExecutor(1) as starter:
        starter.submit(lock.acquire).result()
        with pytest.raises(holdfast.NotAcquired):
            lock.acquire()
        with pytest.raises(holdfast.NotAcquired):
            enter_and_leave(lock)
        with pytest.raises(RuntimeError, match="nothing to release"):
            lock.release()
        assert list(holdfast_cluster.held()) == ["k"]
        starter.submit(lock.release).result()

        succeed(lock)
        starter.submit(lock.acquire).result()
        lock.release()

    assert holdfast_cluster.held() == {}


async def test_refused_task_releases_for_another_after_its_own_later_block(
    client, holdfast_cluster
):
    lock = client.lock("k")
    await asyncio.create_task(enter_in_own_task(lock))
    with pytest.raises(holdfast.NotAcquired):
        await lock.acquire()
    await asyncio.create_task(leave_in_own_task(lock))

    async with lock:
        pass
    await asyncio.create_task(enter_in_own_task(lock))
    await lock.release()

    assert holdfast_cluster.held() == {}


async def enter_in_own_task(lock):
    await lock.acquire()


async def leave_in_own_task(lock):
    await lock.release()


def test_wait_of_one_acquire_does_not_affect_other_users_of_the_object(hf, holdfast_cluster):
    lock = hf.lock("k")
    with ThreadPoolExecutor(1) as pool:
        with holdfast_cluster.connect_sync().lock("k"):
            patient = pool.submit(lock.acquire, wait=None)
            block_until(lambda: holdfast_cluster.waiting("k"))
            with pytest.raises(holdfast.NotAcquired) as refused:
                lock.acquire()
        assert (refused.value.code, patient.result(50).token) == ("held", 2)
        pool.submit(lock.release).result(50)


@pytest.mark.parametrize(("wait", "code"), [(0, "held"), (timedelta(seconds=2), "wait_timeout")])
async def test_wait_of_an_acquire_overrides_the_option(client, holdfast_cluster, wait, code):
    async with client.semaphore("k", 1):
        call = asyncio.ensure_future(client.semaphore("k", 1, wait=None).acquire(wait=wait))
        await holdfast_cluster.advance(3)
        assert call.exception().code == code


@pytest.mark.parametrize("wait", [-1, True, "5", float("nan")])
async def test_invalid_wait_of_an_acquire_raises_value_error(client, wait):
    with pytest.raises(ValueError, match="wait must be"):
        await client.lock("k").acquire(wait=wait)
    with holdfast.connect_sync("memory://") as hf, pytest.raises(ValueError, match="wait must be"):
        hf.lock("k").acquire(wait=wait)


@pytest.mark.parametrize("reentrant", [False, True])
@pytest.mark.parametrize(
    ("outer", "inner", "advice"),
    [
        ({}, {"keys": ["x", "y"]}, "lacks 'y'"),
        ({}, {"keys": "x", "mode": "shared"}, "exclusive lock cannot be entered as a shared"),
        (
            {"mode": "shared", "limit": 2},
            {"keys": "x"},
            "limit=2 cannot be entered as an exclusive",
        ),
    ],
)
def test_refusal_does_not_advise_reentrant_where_it_cannot_help(
    hf, outer, inner, advice, reentrant
):
    with hf.lock("x", **outer), pytest.raises(holdfast.NotAcquired, match=advice) as refused:
        hf.lock(**inner, reentrant=reentrant).acquire()
    assert "reentrant=True" not in str(refused.value)


def test_refusal_advises_reentrant_to_a_lock_but_not_to_once(hf):
    with hf.lock(["x", "y"]):
        with pytest.raises(holdfast.NotAcquired, match="reentrant=True"):
            hf.lock("x").acquire()
        with pytest.raises(holdfast.NotAcquired, match="call it outside that lock"):
            hf.once("k", lock="x", transaction=False)(lambda: None)()


def test_note_describes_the_thread_where_deadlocks_are_detected(hf):
    with hf.lock("a", context="first"), hf.lock("b", context="second"):
        assert hf.read_lock("b").holders[0].context == "first (thread 1)"
    with hf.lock("b", context="second"):
        assert hf.read_lock("b").holders[0].context == "second (thread 1)"


def test_each_lock_shows_its_own_note_on_sql(tmp_path):
    with (
        holdfast.connect_sync(f"sqlite:///{tmp_path}/locks.db") as hf,
        hf.lock("a", context="first"),
        hf.lock("b", context="second"),
    ):
        notes = [hf.read_lock(key).holders[0].context for key in "ab"]
    assert notes == ["first (thread 1)", "second (thread 1)"]
