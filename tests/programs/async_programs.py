"""Correct programs that run as tasks, with the asynchronous client or with the blocking client on other threads."""

import asyncio
import contextlib
import functools
import itertools
from concurrent.futures import ThreadPoolExecutor

import holdfast

from .catalog import BOTH_KEYS, program
from .shop import CURRENT_GRANT, JOB_KEY, PAID, PAYMENT


async def work_under_async(shop, lock):
    try:
        async with lock:
            return await shop.work_async()
    except holdfast.NotAcquired:
        return False


async def work_between_async(shop, acquire, release):
    """Work between the two calls, and return whether both have succeeded."""
    if not await acquire(key := shop.key()):
        return False
    try:
        await shop.work_async()
    finally:
        is_released = await release(key)
    return is_released


@program("refused")
def async_with_block(shop):
    async def handle():
        return await work_under_async(shop, shop.client.lock(shop.key()))

    return handle


@program("wait")
def async_waiting_with_block(shop):
    async def handle():
        return await work_under_async(shop, shop.client.lock(shop.key(), wait=shop.wait))

    return handle


@program("refused", keys=BOTH_KEYS, child=("neither", "acquire", "release", "both"))
def async_acquire_lock(shop, child):
    """Build a handler on the async client; `child` names the calls that run in a separate task, as under `wait_for`."""

    def route(method, name):
        return (lambda key: asyncio.create_task(method(key))) if child in (name, "both") else method

    acquire, release = shop.client.acquire_lock, shop.client.release_lock
    return functools.partial(
        work_between_async, shop, route(acquire, "acquire"), route(release, "release")
    )


@program("refused", keys=BOTH_KEYS, order=("in_turn", "gathered"))
def async_batch_with_a_key_twice(shop, order):
    async def call_all(method, keys):
        if order == "gathered":
            return await asyncio.gather(*map(method, keys))
        return [await method(key) for key in keys]

    async def handle():
        keys = [shop.key(), shop.key()]
        taken = list(itertools.compress(keys, await call_all(shop.client.acquire_lock, keys)))
        try:
            return any([await shop.work_async() for _ in taken])
        finally:
            assert all(await call_all(shop.client.release_lock, taken))

    return handle


@program("refused")
def async_locked_function(shop):
    @shop.client.locked("{key}", on_held="skip")
    async def work(key):
        return await shop.work_async()

    async def handle():
        return bool(await work(shop.key()))

    return handle


@program("wait")
def async_locked_context_manager(shop):
    @shop.client.locked("{key}", wait=shop.wait)
    @contextlib.asynccontextmanager
    async def editing(key):
        yield

    async def handle():
        return await work_under_async(shop, editing(shop.key()))

    return handle


@program("refused")
def async_module_level_lock(shop):
    return functools.partial(work_under_async, shop, shop.client.lock(shop.key()))


@program("wait")
def async_waiting_module_level_lock(shop):
    lock = shop.client.lock(shop.key(), wait=shop.wait)

    async def handle():
        return await work_under_async(shop, lock)

    return handle


@program("share", decorator=("once", "payment"))
def async_handler(shop, decorator):
    async def work(key) -> holdfast.Paid:
        return await shop.work_async() and PAID

    options = PAYMENT if decorator == "payment" else {"wait": shop.wait}
    collect = getattr(shop.client, decorator)("{key}", **options)(work)

    async def handle():
        return await collect(shop.key()) == PAID

    return handle


@program("wait")
def async_waiting_acquire_lock(shop):
    acquire = functools.partial(shop.client.acquire_lock, wait=shop.wait)
    return functools.partial(work_between_async, shop, acquire, shop.client.release_lock)


@program("wait")
def async_lock_object(shop):
    lock = shop.client.lock(shop.key(), wait=shop.wait)

    async def handle():
        await lock.acquire()
        try:
            return await shop.work_async()
        finally:
            await lock.release()

    return handle


@program("wait")
def async_waiting_locked_function(shop):
    @shop.client.locked("{key}", wait=shop.wait)
    async def work(key):
        return await shop.work_async()

    async def handle():
        return await work(shop.key())

    return handle


@program("wait")
def async_worker_with_on_lost(shop):
    async def handle():
        async with shop.client.lock(shop.key(), wait=shop.wait, on_lost=shop.note_loss) as grant:
            CURRENT_GRANT.set(grant)
            return await shop.work_async()

    return handle


@program("share")
def async_once_with_lock(shop):
    @shop.client.once(JOB_KEY, lock="{key}", wait=shop.wait)
    async def work(key, job):
        return await shop.work_async()

    async def handle():
        return await work(shop.key(), shop.job)

    return handle


@program("share")
def async_payment_with_lock(shop):
    @shop.client.payment(JOB_KEY, lock="{key}", wait=shop.wait, **PAYMENT)
    async def collect(key, job):
        await shop.work_async()
        return PAID

    async def handle():
        return await collect(shop.key(), shop.job) == PAID

    return handle


def async_observer(shop):
    """Build a handler that works as soon as nobody leads. It excludes nobody, so it gets no duplicates."""

    async def handle():
        async with contextlib.aclosing(shop.client.election(shop.key()).observe()) as leaders:
            async for leader in leaders:
                if leader is None:
                    return await shop.work_async()
                shop.note("follows")
        return False

    return handle


# -- the blocking client under asyncio

CALL_FORMS = {
    "method": lambda hf, name, key: (getattr(hf, name), key),
    "partial": lambda hf, name, key: (functools.partial(getattr(hf, name), key),),
    "lambda": lambda hf, name, key: (lambda: getattr(hf, name)(key),),
}


ROUTES = ("to_thread", "run_in_executor")


def choose_route(shop, route):
    """Return a function that awaits a blocking call, through `to_thread` or on two alternating executor threads."""
    if route == "to_thread":
        return asyncio.to_thread
    executors = itertools.cycle([shop.stack.enter_context(ThreadPoolExecutor(1)) for _ in range(2)])
    return lambda *call: asyncio.get_running_loop().run_in_executor(next(executors), *call)


@program("refused", route=ROUTES, form=["lambda"])
@program("refused", keys=BOTH_KEYS, route=ROUTES, form=["method", "partial"])
def blocking_calls(shop, route, form):
    run = choose_route(shop, route)

    def call(name, key):
        return run(*CALL_FORMS[form](shop.hf, name, key))

    calls = (functools.partial(call, name) for name in ("acquire_lock", "release_lock"))
    return functools.partial(work_between_async, shop, *calls)


@program("refused", keys=["literal"], route=ROUTES)
def lambdas_with_a_grant(shop, route):
    """Build a handler that acquires and releases in separate lambdas, passing the grant from one to the other.

    If all callers share one key object, only the grant can link a release to its acquire.
    """
    hf, run = shop.hf, choose_route(shop, route)

    async def handle():
        key = shop.key()
        if not (grant := await run(lambda: hf.acquire_lock(key) and hf.grant_of(key))):
            return False
        try:
            return await shop.work_async()
        finally:
            assert await run(lambda: hf.release_lock(grant))

    return handle
