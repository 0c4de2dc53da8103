"""Tests of `Mutex` that need no particular store: generated programs, mistakes, and forks."""

from __future__ import annotations

import asyncio
import contextlib
import itertools
import math
import subprocess
import sys
import threading
from concurrent.futures import ThreadPoolExecutor
from urllib.parse import urlsplit

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

import holdfast
from holdfast.contrib.mutex import Mutex
from kit.proxy import Proxy
from kit.waiting import block_until, until

KEY = "reports/daily"
NUMBERS = itertools.count()
STEPS = st.lists(
    st.tuples(
        st.sampled_from(["acquire", "acquire", "release", "lose"]),
        st.integers(0, 2),  # the mutex
        st.integers(0, 1),  # the thread
    ),
    max_size=25,
)


@pytest.fixture
def hf(locks):
    with locks.client() as client:
        yield client


@pytest.mark.slow
@settings(max_examples=60, deadline=None)
@given(STEPS)
def test_release_from_any_thread_ends_only_the_acquire_of_its_own_mutex(steps):
    """Mutexes 0 and 1 share a client. In the model, `holder` has the key, and `stale` have lost it without a release."""
    address = f"memory://mutex-{next(NUMBERS)}"
    with contextlib.ExitStack() as stack:
        shared, other = (stack.enter_context(holdfast.connect_sync(address)) for _ in range(2))
        threads = [stack.enter_context(ThreadPoolExecutor(1)) for _ in range(2)]
        mutexes = [Mutex(shared, KEY), Mutex(shared, KEY), Mutex(other, KEY)]
        holder, stale = None, set()
        for action, number, thread in steps:
            mutex, submit = mutexes[number], threads[thread].submit
            if action == "acquire":
                is_free = holder is None and mutex not in stale
                assert submit(mutex.acquire, False).result() is is_free
                holder = mutex if is_free else holder
            elif action == "release":
                error = submit(mutex.release).exception()
                if mutex is holder:
                    assert error is None
                    holder = None
                else:
                    assert type(error) is (holdfast.LockLost if mutex in stale else RuntimeError)
                    stale.discard(mutex)
            elif holder is not None:
                other.force_release(KEY, token=holder.grant.token, reason="stuck", operator="ops")
                stale.add(holder)
                holder = None
            tokens = [each.token for each in other.read_lock(KEY).holders]
            assert tokens == ([] if holder is None else [holder.grant.token])
            assert mutex.locked() is (holder is not None or mutex in stale)


@pytest.mark.parametrize("arguments", [(), (False,), (True, 0.05)])
def test_unreachable_store_raises_and_leaves_the_mutex_free(unreachable, arguments):
    with holdfast.connect_sync(unreachable, timeout=0.1) as client:
        mutex = Mutex(client, KEY)
        with pytest.raises(holdfast.Unreachable):
            mutex.acquire(*arguments)
        assert mutex.grant is None


async def test_wait_that_times_out_while_the_store_is_down_raises(redis_url):
    port = urlsplit(redis_url).port
    async with holdfast.connect(redis_url) as other, Proxy(port) as proxy:

        def wait_through_proxy():
            address = redis_url.replace(f":{port}", f":{proxy.port}")
            with holdfast.connect_sync(address, timeout=0.5) as client:
                return Mutex(client, KEY).acquire(timeout=1.5)

        async def is_awaited():
            return (await other.read_lock(KEY)).queue_length == 1

        async with other.lock(KEY):
            waiting = asyncio.create_task(asyncio.to_thread(wait_through_proxy))
            await until(is_awaited)
            proxy.die()
        with pytest.raises((holdfast.Unreachable, holdfast.UnknownOutcome)):
            await waiting


def test_key_in_doubt_raises_instead_of_returning_false(hf):
    with hf.lock(KEY, on_unclean="refuse", unclean_on_error=True) as grant:
        grant.mark_failed()
    for arguments in [(), (False,), (True, 0.05)]:
        with pytest.raises(holdfast.InDoubt):
            Mutex(hf, KEY).acquire(*arguments)


def test_wait_for_the_callers_own_block_raises_unless_it_has_a_timeout(hf):
    with hf.lock(KEY):
        assert Mutex(hf, KEY).acquire(timeout=60) is False
        with pytest.raises(holdfast.NotAcquired, match="held by the caller itself"):
            Mutex(hf, KEY).acquire()


@pytest.mark.parametrize("timeout", [None, -1, math.inf, threading.TIMEOUT_MAX])
def test_every_spelling_of_an_endless_wait_is_accepted(hf, timeout):
    mutex = Mutex(hf, KEY)
    assert mutex.acquire(timeout=timeout) is True
    mutex.release()


@pytest.mark.parametrize("arguments", [(False, 1), (True, -2), (True, math.nan)])
def test_timeout_that_threading_refuses_is_refused(hf, arguments):
    for lock in (threading.Lock(), Mutex(hf, KEY)):
        with pytest.raises(ValueError, match=r"timeout|NaN"):
            lock.acquire(*arguments)
    assert not hf.is_locked(KEY)


def test_loss_does_not_hide_the_error_of_the_block(hf):
    mutex = Mutex(hf, KEY)

    def lose(error):
        with mutex as grant:
            hf.force_release(KEY, token=grant.token, reason="stuck", operator="ops")
            if error:
                raise error

    with pytest.raises(KeyError):
        lose(KeyError())
    with pytest.raises(holdfast.LockLost):
        lose(None)
    assert not mutex.locked()


def test_grant_that_the_mutex_cannot_use_keeps_the_checkpoint_and_the_unclean_end(hf, locks):
    mutex = Mutex(hf, KEY)

    with locks.client() as rival, ThreadPoolExecutor(2) as pool:
        with rival.lock(KEY):  # so that both threads wait at the store
            first = pool.submit(mutex.acquire, timeout=50)
            block_until(lambda: rival.read_lock(KEY).queue_length == 1)
            second = pool.submit(mutex.acquire, timeout=50)
            block_until(lambda: rival.read_lock(KEY).queue_length == 2)
        assert first.result()
        mutex.grant.checkpoint("row 5000")
        rival.force_release(KEY, reason="stuck", operator="ops")
        block_until(lambda: not rival.is_locked(KEY))
        with pytest.raises(holdfast.LockLost):
            mutex.release()
        assert second.result()

    assert mutex.grant.previous_checkpoint.value == "row 5000"
    assert mutex.grant.previous.ended == "forced"
    mutex.release()


def test_condition_of_the_standard_library_works_on_a_mutex(hf):
    changed, items = threading.Condition(Mutex(hf, KEY)), []

    def produce():
        with changed:
            items.append(1)
            changed.notify()

    with ThreadPoolExecutor(1) as pool, changed:
        produced = pool.submit(produce)
        assert changed.wait_for(lambda: items, 20)
    produced.result()
    assert not hf.is_locked(KEY)


def test_options_reach_the_lock(hf):
    with Mutex(hf, KEY, context="refresh"):
        assert hf.read_lock(KEY).holders[0].context.startswith("refresh")


@pytest.mark.parametrize(
    "option", [{"wait": 5}, {"reentrant": True}, {"transaction": True}, {"mode": "shared"}]
)
def test_option_that_does_not_apply_is_refused(hf, option):
    with pytest.raises(TypeError, match=f"a Mutex has no option '{next(iter(option))}'"):
        Mutex(hf, KEY, **option)


def test_asynchronous_client_and_several_keys_are_refused(hf, locks):
    with pytest.raises(TypeError, match="one key"):
        Mutex(hf, ["a", "b"])
    client = holdfast.connect(locks.address)
    with pytest.raises(TypeError, match="connect_sync"):
        Mutex(client, KEY)
    asyncio.run(client.aclose())


@pytest.mark.parametrize(
    ("call", "error"),
    [
        (lambda hf: hf.lock(KEY, blocking=False), TypeError),
        (lambda hf: hf.lock(KEY).acquire(blocking=False), TypeError),
        (lambda hf: hf.lock(KEY).acquire(timeout=5), TypeError),
        (lambda hf: hf.lock(KEY).acquire(True, 5), TypeError),
        (lambda hf: hf.lock(KEY).acquire(True), ValueError),
        (lambda hf: hf.lock(KEY).acquire(False), ValueError),
    ],
)
def test_plain_lock_names_the_mutex_for_the_arguments_of_threading(hf, call, error):
    with pytest.raises(error, match=r"holdfast\.contrib\.mutex\.Mutex"):
        call(hf)
    assert not hf.is_locked(KEY)


FORKING = """
import os, sys
import holdfast
from holdfast.contrib.mutex import Mutex

with holdfast.connect_sync(sys.argv[1]) as hf:
    mutex = Mutex(hf, "k")
    mutex.acquire()
    reader, writer = os.pipe()
    if (child := os.fork()) == 0:
        print(mutex.grant, mutex.acquire(False), flush=True)
        os.write(writer, b".")
        print(mutex.acquire(timeout=20), flush=True)
        os._exit(0)
    os.close(writer)
    os.read(reader, 1)
    mutex.release()
    os.waitpid(child, 0)
"""


@pytest.mark.slow
def test_forked_child_gets_the_mutex_when_its_parent_releases_it(tmp_path):
    command = [sys.executable, "-c", FORKING, f"sqlite:///{tmp_path}/locks.db"]
    run = subprocess.run(command, capture_output=True, text=True, check=True, timeout=60)  # noqa: S603 - our own interpreter
    assert run.stdout.split() == ["None", "False", "True"]
