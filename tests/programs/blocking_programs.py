"""Correct programs that use the blocking client on threads."""

import contextlib
import functools
from concurrent.futures import ThreadPoolExecutor

import holdfast
from kit.waiting import WITHIN_SECONDS

from .catalog import BOTH_KEYS, program
from .shop import CURRENT_GRANT, JOB_KEY, PAID, PAYMENT


def on_new_thread(function, *arguments):
    with ThreadPoolExecutor(1) as thread:
        return thread.submit(function, *arguments).result(WITHIN_SECONDS)


def on_threads(handler, threads):
    return handler if threads == "pool" else functools.partial(on_new_thread, handler)


THREADS = ("pool", "new_threads")


def work_under(shop, lock):
    try:
        with lock:
            return shop.work()
    except holdfast.NotAcquired:
        return False


def work_between(shop, acquire, release):
    """Work between the two calls, and return whether both have succeeded."""
    if not acquire(key := shop.key()):
        return False
    try:
        shop.work()
    finally:
        is_released = release(key)
    return is_released


@program("refused", threads=THREADS)
def with_block(shop, threads):
    return on_threads(lambda: work_under(shop, shop.hf.lock(shop.key())), threads)


@program("wait")
def waiting_with_block(shop):
    return lambda: work_under(shop, shop.hf.lock(shop.key(), wait=shop.wait))


@program("refused", keys=BOTH_KEYS, threads=THREADS)
def acquire_lock(shop, threads):
    hf = shop.hf
    return on_threads(lambda: work_between(shop, hf.acquire_lock, hf.release_lock), threads)


@program("wait", keys=BOTH_KEYS)
def waiting_acquire_lock(shop):
    hf = shop.hf
    return lambda: work_between(shop, lambda key: hf.acquire_lock(key, shop.wait), hf.release_lock)


@program("refused", keys=BOTH_KEYS, threads=THREADS)
def methods_stored_in_async_startup(shop, threads):
    handler = functools.partial(work_between, shop, shop.hf.acquire_lock, shop.hf.release_lock)
    return on_threads(handler, threads)


@program("refused", keys=BOTH_KEYS)
def release_on_another_thread(shop):
    hf = shop.hf
    return lambda: work_between(
        shop, hf.acquire_lock, lambda key: on_new_thread(hf.release_lock, key)
    )


@program("refused", keys=BOTH_KEYS)
def batch_with_a_key_twice(shop):
    def handle():
        taken = [key for key in (shop.key(), shop.key()) if shop.hf.acquire_lock(key)]
        try:
            return any(shop.work() for _ in taken)
        finally:
            assert all(map(shop.hf.release_lock, taken))

    return handle


@program("refused")
def locked_function(shop):
    work = shop.hf.locked("{key}", on_held="skip")(lambda key: shop.work())
    return lambda: bool(work(shop.key()))


@program("wait")
def locked_context_manager(shop):
    @shop.hf.locked("{key}", wait=shop.wait)
    @contextlib.contextmanager
    def editing(key):
        yield

    return lambda: work_under(shop, editing(shop.key()))


@program("refused")
def module_level_lock(shop):
    lock = shop.hf.lock(shop.key())
    return lambda: work_under(shop, lock)


@program("wait")
def waiting_module_level_lock(shop):
    lock = shop.hf.lock(shop.key(), wait=shop.wait)
    return lambda: work_under(shop, lock)


@program("share")
def once(shop):
    work = shop.hf.once("{key}", wait=shop.wait)(lambda key: shop.work())
    return lambda: work(shop.key())


@program("share")
def payment(shop):
    collect = shop.hf.payment("{key}", **PAYMENT)(lambda key: shop.work() and PAID)
    return lambda: collect(shop.key()) == PAID


@program("wait")
def lock_object(shop):
    lock = shop.hf.lock(shop.key(), wait=shop.wait)

    def handle():
        lock.acquire()
        try:
            return shop.work()
        finally:
            lock.release()

    return handle


@program("wait")
def waiting_locked_function(shop):
    @shop.hf.locked("{key}", wait=shop.wait)
    def work(key):
        return shop.work()

    return lambda: work(shop.key())


@program("wait")
def worker_with_on_lost(shop):
    def handle():
        with shop.hf.lock(shop.key(), wait=shop.wait, on_lost=shop.note_loss) as grant:
            CURRENT_GRANT.set(grant)
            return shop.work()

    return handle


@program("share")
def once_with_lock(shop):
    @shop.hf.once(JOB_KEY, lock="{key}", wait=shop.wait)
    def work(key, job):
        return shop.work()

    return lambda: work(shop.key(), shop.job)


@program("share")
def payment_with_lock(shop):
    @shop.hf.payment(JOB_KEY, lock="{key}", wait=shop.wait, **PAYMENT)
    def collect(key, job):
        shop.work()
        return PAID

    return lambda: collect(shop.key(), shop.job) == PAID


def observer(shop):
    """Build a handler that works as soon as nobody leads. It excludes nobody, so it gets no duplicates."""

    def handle():
        with contextlib.closing(shop.hf.election(shop.key()).observe()) as leaders:
            for leader in leaders:
                if leader is None:
                    return shop.work()
                shop.note("follows")
        return False

    return handle
