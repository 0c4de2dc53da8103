"""Tests that common mistakes with `acquire_lock` and `release_lock` never let two workers hold a lock, on any store."""

import asyncio
import gc
import os
import socket
import weakref
from datetime import timedelta

import pytest

import holdfast
from holdfast.stores.capabilities import Fairness
from kit.waiting import until

pytestmark = pytest.mark.slow


@pytest.fixture
def connect_sync(address, store):
    return lambda **settings: holdfast.connect_sync(address, stream=store != "plain", **settings)


@pytest.fixture
def hf(connect_sync):
    with connect_sync() as client:
        yield client


async def on_the_loop(method, *arguments):
    return method(*arguments)


def in_the_executor(method, *arguments):
    return asyncio.get_running_loop().run_in_executor(None, method, *arguments)


ROUTES = (on_the_loop, asyncio.to_thread, in_the_executor)


async def test_lock_of_acquire_lock_keeps_its_client_until_the_release(
    connect_sync, address, hf, key, caplog
):
    blocking, asynchronous = connect_sync(), holdfast.connect(address)
    assert blocking.acquire_lock(key)
    assert await asynchronous.acquire_lock(f"{key}/async")
    kept = [weakref.ref(blocking), weakref.ref(asynchronous)]
    del blocking, asynchronous
    gc.collect()

    assert hf.release_lock(key) is False
    assert "another client of this process does" in caplog.text
    assert hf.acquire_lock(key) is False
    async with kept[1]() as asynchronous:
        assert await asynchronous.release_lock(f"{key}/async")
    assert kept[0]().release_lock(key)
    await until(lambda: kept[0]() is None)


async def test_grant_of_a_dropped_lock_object_keeps_its_client_alive(connect_sync, hf, key):
    client = connect_sync()
    grant, kept = client.lock(key).acquire(), weakref.ref(client)
    del client
    gc.collect()

    assert hf.acquire_lock(key) is False
    assert kept().release_lock(grant)
    await until(lambda: kept() is None)


async def test_finally_of_a_refused_task_does_not_release_the_winners_lock(hf, key):
    async def careless(acquire, release):
        try:
            return await acquire(hf.acquire_lock, key)
        finally:
            assert await release(hf.release_lock, key) is False

    for winner in ROUTES:
        assert await winner(hf.acquire_lock, key)
        for acquire in ROUTES:
            for release in ROUTES:
                assert await asyncio.create_task(careless(acquire, release)) is False
        assert hf.is_locked(key)
        assert await winner(hf.release_lock, key)


async def test_task_can_hand_its_release_to_another_task_or_thread(hf, key):
    async def acquire():
        return hf.acquire_lock(key)

    async def release(route):
        return await route(hf.release_lock, key)

    assert hf.acquire_lock(key)  # the tasks inherit this context
    assert hf.release_lock(key)
    for route in ROUTES:
        assert await asyncio.create_task(acquire())
        assert hf.release_lock(key) is False
        assert await asyncio.create_task(release(route))
        assert not hf.is_locked(key)


async def test_only_a_child_task_of_the_holder_can_reenter(hf, key):
    async def enter():
        with hf.lock(key, reentrant=True) as grant:
            return grant

    sibling = asyncio.create_task(enter())  # it first runs inside the block
    with hf.lock(key) as outer:
        inner = await asyncio.create_task(enter())
        assert (inner.token, inner.remaining()) == (outer.token, 0.0)
        assert outer.remaining() > 0.0
        with pytest.raises(holdfast.NotAcquired, match="held by another caller") as refused:
            await sibling
    assert "reentrant" not in str(refused.value)


async def test_task_waits_on_a_thread_for_the_lock_of_another_task(hf, key, queue_is, promised):
    async def wait_and_release():
        return await asyncio.to_thread(hf.acquire_lock, key, 20) and hf.release_lock(key)

    assert await asyncio.to_thread(hf.acquire_lock, key)
    waiting = asyncio.create_task(wait_and_release())
    if promised.fairness is Fairness.QUEUE:
        await queue_is(key, 1)
    assert hf.release_lock(key)
    assert await waiting


async def test_truth_of_an_unawaited_call_or_of_a_lock_raises(clients, hf, key):
    client = clients()
    for call in (client.acquire_lock, client.release_lock, client.is_locked, client.read_lock):
        with pytest.raises(TypeError, match=rf"{call.__name__}\(\) was not awaited"):
            bool(call(key))
    for make in (hf.lock, client.lock, hf.locked, client.locked, hf.read_lock):
        with pytest.raises(TypeError, match=r"not a condition.*(acquire_lock|is_locked)"):
            bool(make(key))
    with pytest.raises(TypeError, match=r"not a condition.*is_locked"):
        bool(await client.read_lock(key))


@pytest.mark.parametrize("options", [{}, {"mode": "shared", "limit": 1}], ids=["lock", "permit"])
async def test_call_excludes_an_equal_argument_and_its_printed_key(clients, hf, key, options):
    rival = clients()

    @clients().locked(key + "/{number}", **options)
    async def work(number):
        for text in ("1", "1.0"):
            with pytest.raises(holdfast.NotAcquired):
                await rival.lock(f"{key}/{text}", **options).acquire()

    await work(1.0)
    held = hf.locked(key + "/{number}", **options)(lambda number: holdfast.current_grant().keys)
    assert held(2.0) == (f"{key}/2.0", f"{key}/2")


async def test_lone_surrogate_in_a_key_is_a_bad_request_also_for_reads(hf, key):
    for call in (hf.acquire_lock, hf.is_locked, hf.list_locks):
        with pytest.raises(holdfast.BadRequest, match="lone surrogate"):
            call(f"{key}/name\udce9")


async def test_is_locked_tells_whether_anybody_holds_the_key(clients, hf, key):
    client = clients()
    assert (hf.is_locked(key), await client.is_locked(key)) == (False, False)
    with hf.lock(key):
        assert (hf.is_locked(key), await client.is_locked(key)) == (True, True)


async def test_timedelta_sets_the_lease_and_the_owner_defaults_to_the_process(clients, key):
    client = clients(ttl=timedelta(minutes=1), timeout=timedelta(seconds=20))
    assert await client.acquire_lock(key, timedelta(seconds=1), max_hold=timedelta(hours=1))
    (holder,) = (await client.read_lock(key)).holders
    assert 30 < holder.remaining <= 61
    assert holder.owner == f"{socket.gethostname()}:{os.getpid()}"
