"""`Mutex`, the adapter with the interface of `threading.Lock`, on every kind of store."""

from __future__ import annotations

import contextlib
import threading
from concurrent.futures import ThreadPoolExecutor

import pytest

import holdfast
from holdfast.contrib import mutex as mutex_module
from holdfast.contrib.mutex import Mutex
from kit.waiting import block_until

from .conftest import PATIENCE_SECONDS

STORES = ("memory", "sqlite", "postgres", "mysql", "redis", "cluster")


@pytest.fixture
def connect(address):
    with contextlib.ExitStack() as stack:
        yield lambda **options: stack.enter_context(holdfast.connect_sync(address, **options))


@pytest.fixture
def pool(connect):
    """Yield threads that end before the clients close."""
    with ThreadPoolExecutor(8) as executor:
        yield executor


def wait_for_waiters(client, key, count=1):
    block_until(lambda: client.read_lock(key).queue_length == count)


def test_acquire_is_false_only_while_somebody_else_has_the_lock(connect, key):
    first, second = Mutex(connect(), key), Mutex(connect(), key)
    assert (first.locked(), first.grant) == (False, None)
    assert first.acquire(False) is True
    fence = first.grant.fence
    for each in (first, second):
        assert each.locked()
        assert each.acquire(False) is False
        assert each.acquire(timeout=0) is False
        assert each.acquire(True, 0.05) is False
    assert second.grant is None
    first.release()
    assert not second.locked()
    with second as grant:
        assert second.grant is grant
        assert grant.fence > fence
    assert not first.locked()


@pytest.mark.parametrize("is_same_object", [True, False])
def test_thread_waits_for_its_own_lock_until_another_thread_releases_it(
    connect, key, pool, is_same_object
):
    hf = connect()
    first = Mutex(hf, key)
    second = first if is_same_object else Mutex(hf, key)
    has_acquired = threading.Event()

    def acquire_twice():
        first.acquire()
        earlier = first.grant.fence
        has_acquired.set()
        return second.acquire(), earlier

    outcome = pool.submit(acquire_twice)
    assert has_acquired.wait(PATIENCE_SECONDS)
    if not is_same_object:
        wait_for_waiters(hf, key)
    first.release()
    is_granted, earlier = outcome.result(PATIENCE_SECONDS)
    assert is_granted is True
    assert second.grant.fence > earlier
    second.release()
    assert not hf.is_locked(key)


def test_wait_without_a_timeout_outlasts_the_longest_request(connect, key, pool, monkeypatch):
    monkeypatch.setattr(mutex_module, "WAIT_SECONDS_MAX", 0.02)
    mutex, requests = Mutex(connect(), key), []
    plain_acquire = mutex._lock.acquire
    monkeypatch.setattr(
        mutex._lock, "acquire", lambda wait: requests.append(wait) or plain_acquire(wait)
    )
    with connect().lock(key):
        outcome = pool.submit(mutex.acquire)
        block_until(lambda: len(requests) > 4 or outcome.done())
        assert not outcome.done()
    assert outcome.result(PATIENCE_SECONDS) is True
    mutex.release()


def test_successor_that_the_store_has_granted_waits_for_the_release_of_the_lost_lock(
    connect, key, pool, caplog
):
    """Both threads pass the empty mutex and queue at the store, which grants the second when the first loses its lock."""
    hf, operator = connect(), connect()
    mutex = Mutex(hf, key)
    with operator.lock(key):
        first = pool.submit(mutex.acquire, timeout=PATIENCE_SECONDS)
        wait_for_waiters(operator, key)
        second = pool.submit(mutex.acquire, timeout=PATIENCE_SECONDS)
        wait_for_waiters(operator, key, 2)
    assert first.result(PATIENCE_SECONDS)
    stale = mutex.grant
    operator.force_release(key, token=stale.token, reason="stuck", operator="ops")

    block_until(lambda: "cannot be acquired here" in caplog.text)
    block_until(lambda: not operator.is_locked(key))
    assert (second.done(), mutex.grant, mutex.acquire(False)) == (False, stale, False)
    with pytest.raises(holdfast.LockLost):
        mutex.release()
    assert second.result(PATIENCE_SECONDS)
    assert [each.token for each in operator.read_lock(key).holders] == [mutex.grant.token]
    mutex.release()


def test_threads_that_wait_for_each_other_get_false_after_their_timeouts(connect, key, pool):
    """A cluster sees a cycle here, but the timeouts end it, as with `threading.Lock`."""
    hf, both = connect(), threading.Barrier(2, timeout=PATIENCE_SECONDS)

    def take_crosswise(own, other):
        with Mutex(hf, f"{key}/{own}"):
            both.wait()
            is_granted = Mutex(hf, f"{key}/{other}").acquire(timeout=0.5)
            both.wait()
            return is_granted

    assert list(pool.map(take_crosswise, "ab", "ba")) == [False, False]


def test_threads_of_two_clients_exclude_each_other(connect, key, pool):
    mutexes, inside, fences = [Mutex(connect(), key) for _ in range(2)], [], []

    def work(number):
        for _ in range(4):
            with mutexes[number % 2] as grant:
                inside.append(number)
                assert mutexes[1 - number % 2].acquire(False) is False
                fences.append(grant.fence)
                assert inside == [number]
                inside.clear()

    list(pool.map(work, range(6)))
    assert len(fences) == 24
    assert fences == sorted(set(fences))
