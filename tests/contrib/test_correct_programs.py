"""Tests that correct programs get mutual exclusion, leave no key held, and cause no warning or log record.

Each program builds a handler, which returns whether its work is done. Every program gets the same traffic, twice:

    time 0  the first call gets the key, and pauses in its work
    time 1  duplicates arrive one by one, and are refused or wait
    time 2  the work resumes, and all calls end
"""

import asyncio
import contextlib
import functools
import gc
import inspect
import itertools
import logging
import secrets
import types
from concurrent.futures import Future, ThreadPoolExecutor

import django.test
import fastapi
import flask
import httpx2
import pytest
from django.http import JsonResponse
from django.urls import path

import holdfast
from holdfast.stores.address import capabilities_of
from holdfast.stores.capabilities import Fairness
from kit.waiting import WITHIN_SECONDS, until

WAIT = 120
"""Seconds for leases, requests and waits, which no load on the machine exceeds."""

PROGRAMS = []


def program(duplicates, *, keys=("f-string",), **variants):
    """Register a test program for each kind of key and each combination of the `variants`.

    `duplicates` says what happens to duplicate calls: they are "refused", they "wait" and then work, or they "share" the
    first call's result.
    """

    def register(build):
        for kind, *values in itertools.product(keys, *variants.values()):
            bound = functools.partial(build, **dict(zip(variants, values, strict=True)))
            name = "-".join((build.__name__, *values, kind))
            PROGRAMS.append(pytest.param(bound, duplicates, kind, id=name))
        return build

    return register


BOTH_KEYS = ("literal", "f-string")


class Shop:
    """The clients, the lock key and the simulated work that one test program uses."""

    def __init__(self, address, key_kind, stack):
        self.hf = stack.enter_context(holdfast.connect_sync(address, ttl=WAIT, timeout=WAIT))
        self.client = holdfast.connect(address, ttl=WAIT, timeout=WAIT)
        stack.push_async_callback(self.client.aclose)
        self.stack = stack
        self.pool = stack.enter_context(ThreadPoolExecutor(4))
        self._order, self._key_kind = secrets.token_hex(6), key_kind
        self._literal = f"orders/{self._order}"
        self.may_end = Future()
        self.arrivals, self.steps = [], []

    def key(self):
        """Return the key: always one object, like a literal, or a new one for each call, like an f-string."""
        self.arrivals.append(None)
        return self._literal if self._key_kind == "literal" else f"orders/{self._order}"

    def work(self):
        self.steps.append("begin")
        self.may_end.result(WITHIN_SECONDS)
        self.steps.append("end")
        return True

    async def work_async(self):
        self.steps.append("begin")
        await asyncio.wrap_future(self.may_end)
        self.steps.append("end")
        return True

    def start(self, handler):
        """Run an `async def` as a task, and any other function on the pool."""
        if inspect.iscoroutinefunction(handler):
            return asyncio.create_task(handler())
        return asyncio.wrap_future(self.pool.submit(handler))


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


async def work_under_async(shop, lock):
    try:
        async with lock:
            return await shop.work_async()
    except holdfast.NotAcquired:
        return False


def work_between(shop, acquire, release):
    if not acquire(key := shop.key()):
        return False
    try:
        return shop.work()
    finally:
        assert release(key)


async def work_between_async(shop, acquire, release):
    if not await acquire(key := shop.key()):
        return False
    try:
        return await shop.work_async()
    finally:
        assert await release(key)


# -- threads


@program("refused", threads=THREADS)
def with_block(shop, threads):
    return on_threads(lambda: work_under(shop, shop.hf.lock(shop.key())), threads)


@program("wait")
def waiting_with_block(shop):
    return lambda: work_under(shop, shop.hf.lock(shop.key(), wait=WAIT))


@program("refused", keys=BOTH_KEYS, threads=THREADS)
def acquire_lock(shop, threads):
    hf = shop.hf
    return on_threads(lambda: work_between(shop, hf.acquire_lock, hf.release_lock), threads)


@program("wait", keys=BOTH_KEYS)
def waiting_acquire_lock(shop):
    hf = shop.hf
    return lambda: work_between(shop, lambda key: hf.acquire_lock(key, WAIT), hf.release_lock)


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
    @shop.hf.locked("{key}", wait=WAIT)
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
    lock = shop.hf.lock(shop.key(), wait=WAIT)
    return lambda: shop.key() and work_under(shop, lock)


@program("share")
def once(shop):
    work = shop.hf.once("{key}", wait=WAIT)(lambda key: shop.work())
    return lambda: work(shop.key())


PAYMENT = {"find": lambda key: None, "book": lambda key, outcome: None, "resend_for": 3600}
PAID = holdfast.Paid("ch_1")


@program("share")
def payment(shop):
    collect = shop.hf.payment("{key}", **PAYMENT)(lambda key: shop.work() and PAID)
    return lambda: collect(shop.key()) == PAID


# -- tasks


@program("refused")
def async_with_block(shop):
    async def handle():
        return await work_under_async(shop, shop.client.lock(shop.key()))

    return handle


@program("wait")
def async_waiting_with_block(shop):
    async def handle():
        return await work_under_async(shop, shop.client.lock(shop.key(), wait=WAIT))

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
    @shop.client.locked("{key}", wait=WAIT)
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
    lock = shop.client.lock(shop.key(), wait=WAIT)

    async def handle():
        return shop.key() and await work_under_async(shop, lock)

    return handle


@program("share", decorator=("once", "payment"))
def async_handler(shop, decorator):
    async def work(key) -> holdfast.Paid:
        return await shop.work_async() and PAID

    options = PAYMENT if decorator == "payment" else {"wait": WAIT}
    collect = getattr(shop.client, decorator)("{key}", **options)(work)

    async def handle():
        return await collect(shop.key()) == PAID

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


# -- web frameworks


def post_to(app):
    async def handle():
        async with httpx2.AsyncClient(transport=httpx2.ASGITransport(app)) as web:
            return (await web.post("http://shop/")).json()

    return handle


@program("refused", keys=BOTH_KEYS)
def fastapi_async_background_release(shop):
    app = fastapi.FastAPI()

    @app.post("/")
    async def export(tasks: fastapi.BackgroundTasks):
        if is_acquired := await shop.client.acquire_lock(key := shop.key()):
            tasks.add_task(shop.work_async)
            tasks.add_task(shop.client.release_lock, key)
        return is_acquired

    return post_to(app)


@program("refused", keys=BOTH_KEYS)
def fastapi_blocking_background_release(shop):
    app = fastapi.FastAPI()

    @app.post("/")
    def export(tasks: fastapi.BackgroundTasks):
        if is_acquired := shop.hf.acquire_lock(key := shop.key()):
            tasks.add_task(shop.work_async)
            tasks.add_task(shop.hf.release_lock, key)
        return is_acquired

    return post_to(app)


@program("wait", dependency=("blocking", "async"))
def fastapi_dependency(shop, dependency):
    def lock_order():
        with shop.hf.lock(shop.key(), wait=WAIT):
            yield

    async def lock_order_async():
        async with shop.client.lock(shop.key(), wait=WAIT):
            yield

    app = fastapi.FastAPI()
    locking = fastapi.Depends(lock_order if dependency == "blocking" else lock_order_async)
    app.post("/", dependencies=[locking])(shop.work_async)
    return post_to(app)


def get_from_django(shop, view):
    """Return a function that requests `view` as threaded WSGI does, with a new event loop for each async request."""
    urls = types.ModuleType("urls")
    urls.urlpatterns = [path("", view)]
    shop.stack.enter_context(
        django.test.override_settings(ROOT_URLCONF=urls, ALLOWED_HOSTS=["testserver"])
    )
    return lambda: django.test.Client().get("/").json()


@program("wait", style=["waiting_with_block"])
@program("refused", style=["with_block", "acquire_lock"])
def django_async_view(shop, style):
    client = shop.client

    async def view(request):
        if style == "acquire_lock":
            work = work_between_async(shop, client.acquire_lock, client.release_lock)
        else:
            work = work_under_async(
                shop, client.lock(shop.key(), wait=0 if style == "with_block" else WAIT)
            )
        return JsonResponse(await work, safe=False)

    return get_from_django(shop, view)


@program("refused", keys=BOTH_KEYS)
def django_view(shop):
    def view(request):
        return JsonResponse(
            work_between(shop, shop.hf.acquire_lock, shop.hf.release_lock), safe=False
        )

    return get_from_django(shop, view)


@program("refused", keys=BOTH_KEYS)
def flask_request_hooks(shop):
    app = flask.Flask(__name__)
    app.add_url_rule("/", "update", lambda: flask.jsonify(shop.work()))

    @app.before_request
    def acquire():
        if not shop.hf.acquire_lock(key := shop.key()):
            return flask.jsonify(False)
        flask.g.key = key
        return None

    @app.teardown_request
    def release(_error):
        if "key" in flask.g:
            assert shop.hf.release_lock(flask.g.pop("key"))

    return lambda: app.test_client().get("/").json


# -- the test


@pytest.fixture(
    params=[
        "memory",
        "sqlite",
        pytest.param("cluster_endpoints", marks=pytest.mark.needs("node_processes")),
    ]
)
def address(request, tmp_path):
    local = {"memory": f"memory://{tmp_path.name}", "sqlite": f"sqlite:///{tmp_path}/locks.db"}
    return local.get(request.param) or request.getfixturevalue(request.param)


async def send_traffic(shop, handler, duplicates, count, has_queue):
    """Call `handler`, and `count` more times while the first call works. Return the results."""
    key = shop.key()
    shop.may_end, shop.steps = Future(), []
    calls = [shop.start(handler)]

    def has_arrived():
        if duplicates == "refused" or calls[-1].done():
            return calls[-1].done()
        if has_queue:
            return shop.hf.read_lock(key).queue_length == len(calls) - 1
        return bool(shop.arrivals)

    try:
        await until(lambda: shop.steps or calls[0].done())
        for _ in range(count):
            shop.arrivals.clear()
            calls.append(shop.start(handler))
            await until(lambda: len(shop.steps) > 1 or has_arrived())
    finally:
        shop.may_end.set_result(None)
        results = await asyncio.wait_for(asyncio.gather(*calls), WITHIN_SECONDS)
    assert not shop.hf.is_locked(key)
    return results


@pytest.mark.slow
@pytest.mark.parametrize(("build", "duplicates", "key_kind"), PROGRAMS)
async def test_correct_program_excludes_duplicates_and_hears_nothing(
    address, build, duplicates, key_kind, caplog, recwarn
):
    gc.collect()  # the garbage of earlier tests
    caplog.clear()
    recwarn.clear()
    has_queue = capabilities_of(address).fairness is Fairness.QUEUE
    async with contextlib.AsyncExitStack() as stack:
        shop = Shop(address, key_kind, stack)
        handler = build(shop)
        for is_first, count in ((True, 2), (False, 3)):
            results = await send_traffic(shop, handler, duplicates, count, has_queue)
            runs = {"refused": 1, "wait": 1 + count, "share": is_first}[duplicates]
            assert results == [True] + [duplicates != "refused"] * count
            assert shop.steps == ["begin", "end"] * runs
    del shop, handler
    gc.collect()
    assert [each.getMessage() for each in caplog.records if each.levelno >= logging.WARNING] == []
    assert [str(each.message) for each in recwarn] == []
