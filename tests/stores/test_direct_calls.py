"""Tests that a blocking client's fast path on Redis and in memory matches the general path and survives faults."""

from __future__ import annotations

import asyncio
import gc
import hashlib
import json
import os
import select
import socket
import threading
import traceback
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from functools import partial

import pytest
import redis

import holdfast
from holdfast.api.blocking import driver
from holdfast.api.blocking.loop_thread import LoopThread
from holdfast.runtime import threads
from holdfast.stores import direct_calls
from holdfast.stores.base import StoreAcquireRequest
from holdfast.stores.memory import store as memory_store
from holdfast.stores.redis import direct_connections
from holdfast_jepsen.servers.redis import RedisServer
from interruption.driver_steps import at_every_step
from interruption.forking_handlers import fork_during_acquire
from kit.waiting import block_until

# An interrupt may come after a coroutine was created and before it was handed over.
pytestmark = pytest.mark.filterwarnings("ignore:coroutine .* was never awaited:RuntimeWarning")

PATIENCE_SECONDS = 60.0
REDIS = pytest.param("redis", marks=pytest.mark.needs("redis_server"))
on_redis = pytest.mark.parametrize("url", [REDIS], indirect=True)


@pytest.fixture(params=["memory", REDIS])
def url(request):
    if request.param == "redis":
        return request.getfixturevalue("redis_url")
    return f"memory://{os.urandom(8).hex()}"


@pytest.fixture
def loop_calls(monkeypatch):
    """Record the names of the coroutines that callers submit to the event loop, with the fast path's timeout relaxed."""
    names, run = [], LoopThread.run_coroutine

    def record(thread, work, **options):
        names.append(work.__name__)
        return run(thread, work, **options)

    monkeypatch.setattr(LoopThread, "run_coroutine", record)
    monkeypatch.setattr(driver, "HEDGE_DELAY_SECONDS", PATIENCE_SECONDS)
    monkeypatch.setattr(threads, "has_greenlets", lambda: False)  # other tests import gevent
    monkeypatch.setattr(memory_store._table_thread.get(), "_has_greenlets", False)
    return names


@pytest.fixture
def warm(loop_calls):
    """Return a function that locks and unlocks until a client uses the fast path instead of its event loop."""

    def warm(client):
        def is_direct():
            loop_calls.clear()
            cycle(client, "warm")
            return not loop_calls

        block_until(lambda: any(is_direct() for _ in range(5)))

    return warm


@pytest.fixture
def hf(url, warm):
    with holdfast.connect_sync(url, ttl=3600.0, timeout=PATIENCE_SECONDS) as client:
        warm(client)
        yield client


@pytest.fixture
def admin(url):
    with redis.Redis.from_url(url, decode_responses=True) as client:
        yield client


def cycle(hf, key):
    with hf.lock(key, wait=PATIENCE_SECONDS):
        pass


def connections_of(hf):
    return hf._thread.client._transport._store._direct


def play(hf, prefix):
    """Make calls that cover every kind of outcome, and return their results."""

    def hold(keys, work=lambda _: None, **options):
        with hf.lock(keys, **options) as grant:
            before = grant.previous and (grant.previous.ended, grant.previous.failed)
            return before, len(grant.fences), grant.mode, grant.remaining() > 0, work(grant)

    def in_other_thread(**options):
        with ThreadPoolExecutor(1) as other:
            return type(other.submit(hold, prefix, **options).exception())

    def collect():
        @hf.payment(prefix + "/paid", find=lambda: None, book=lambda _: None, resend_for=3600)
        def pay() -> holdfast.Outcome:
            return holdfast.Paid("ch_1")

        return pay()

    results = []
    for step in (
        lambda: hold(prefix, lambda _: in_other_thread(wait=0)),
        lambda: hold(prefix, lambda _: in_other_thread(wait=0.01)),
        lambda: hold(prefix, lambda _: 1 / 0),
        lambda: hold([prefix, prefix + "/é"]),
        lambda: hold(prefix, mode="shared"),
        lambda: hold(" " + prefix),
        lambda: hold(prefix, lambda grant: grant.complete("x" * 5000, retain=60)),
        lambda: hold(prefix, lambda grant: grant.complete("done", retain=60)),
        lambda: hold(prefix),
        collect,
        collect,
    ):
        try:
            results.append(step())
        except (holdfast.HoldfastError, ZeroDivisionError, ValueError) as error:
            results.append((type(error), getattr(error, "code", None)))
    return results


def test_fast_path_gives_the_results_of_the_general_path(hf, loop_calls, monkeypatch):
    fast, fast_loop_calls = play(hf, "fast"), len(loop_calls)
    loop_calls.clear()
    monkeypatch.setattr(direct_calls.DirectCalls, "exchange", lambda *_: None)
    assert play(hf, "slow") == fast
    assert fast_loop_calls < len(loop_calls)


def test_acquire_that_must_wait_keeps_its_place_and_is_granted_on_the_event_loop(hf):
    with ThreadPoolExecutor(1) as other:
        with hf.lock("k"):
            second = other.submit(cycle, hf, "k")
            block_until(lambda: len(hf.read_lock("k").waiters) == 1)
        second.result()
    assert hf.list_locks().locks == ()


@pytest.mark.sampled("url", "error")
@pytest.mark.slow
@pytest.mark.parametrize("error", [KeyboardInterrupt, TimeoutError])
def test_exception_of_a_signal_handler_at_any_step_reaches_the_caller_and_strands_no_lock(
    hf, warm, error, monkeypatch
):
    monkeypatch.setattr(direct_connections, "MISSES_BEFORE_OPENING", 2)
    caught, may_be_lost = [], set()

    def interrupt(step):
        # The manual names this exception: redis-py ignores every OSError at the end of its poll of a socket.
        innermost = [each.name for each in traceback.extract_stack()[-5:-2]]
        if issubclass(error, OSError) and innermost == [
            "can_read",
            "can_read",
            "_read_from_socket",
        ]:
            may_be_lost.add(step)
        raise error(step)

    def call(step):
        try:
            cycle(hf, f"k{step}")
        except error as raised:
            caught.append(raised.args[0])

    for step in at_every_step(call, interrupt):
        assert caught[-1:] == [step] or step in may_be_lost
        block_until(lambda: not hf.list_locks().locks)
        warm(hf)


@pytest.mark.slow
def test_signal_handler_can_lock_at_any_step(hf):
    for _ in at_every_step(lambda step: cycle(hf, f"k{step}"), lambda _: cycle(hf, "handler")):
        assert not hf.list_locks().locks


@on_redis  # on memory://, the child would be refused
@pytest.mark.filterwarnings("ignore:.*fork.*:DeprecationWarning")
def test_forked_child_has_its_own_fast_path_and_leaves_that_of_its_parent_intact(
    hf, warm, loop_calls
):
    with hf.lock("parent") as grant:
        child = os.fork()
        if child == 0:
            status = 1
            try:
                warm(hf)
                hf.close()
                gc.collect()
                status = int(not grant.is_lost)
            finally:
                os._exit(status)
        assert os.waitpid(child, 0)[1] == 0
    assert loop_calls == []


@on_redis
@pytest.mark.filterwarnings("ignore:.*fork.*:DeprecationWarning")
@pytest.mark.parametrize(
    "step", ["check_call", "can_read", "sendall", "read_response", "_take_delivery"]
)
def test_child_that_a_handler_forks_gets_neither_the_lock_nor_the_response(hf, loop_calls, step):
    fork_during_acquire(hf, "k", step)
    assert loop_calls == []


@on_redis
@pytest.mark.filterwarnings("ignore:.*fork.*:DeprecationWarning")
def test_child_is_refused_although_redis_py_polls_the_socket_that_it_has_dropped(hf, monkeypatch):
    parent = os.getpid()

    # This is what the parser for hiredis does. An error from a function of this module would count as the signal handler's.
    poll_dropped_socket = partial(select.poll().register, None)

    def choose_can_read(connection):
        return (lambda: False) if os.getpid() == parent else poll_dropped_socket

    monkeypatch.setattr(redis.Connection, "can_read", property(choose_can_read))
    fork_during_acquire(hf, "k", "choose_can_read")


@pytest.mark.parametrize("url", ["memory"], indirect=True)
@pytest.mark.parametrize("error", [None, GeneratorExit])
def test_finalizer_that_interrupts_work_on_the_table_releases_in_the_background(hf, url, error):
    def hold():
        with hf.lock("k"), suppress(error or ()):
            yield

    def finalize(_):
        generator.close()
        with pytest.raises(RuntimeError, match="can only release"):
            hf.acquire_lock("other")

    generator = hold()
    next(generator)
    memory_store.get_memory_node(url).query_table(finalize)
    block_until(lambda: not hf.list_locks().locks)


@on_redis
@pytest.mark.parametrize("lost", [1, 2], ids=["acquire", "release"])
def test_request_whose_response_is_lost_is_repeated_without_a_second_effect(
    hf, monkeypatch, loop_calls, lost
):
    read, responses = redis.Connection.read_response, []

    def lose_one(connection, *arguments, **options):
        if threading.current_thread() is not threading.main_thread():  # a handshake
            return read(connection, *arguments, **options)
        responses.append(read(connection, *arguments, **options))
        if len(responses) == lost:
            raise redis.TimeoutError from None
        return responses[-1]

    monkeypatch.setattr(direct_connections, "is_from_signal_handler", lambda _: False)
    monkeypatch.setattr(redis.Connection, "read_response", lose_one)
    with hf.lock("k") as grant:
        assert (grant.previous, str(grant.token) in responses[0]) == (None, True)
    assert loop_calls
    assert not hf.list_locks().locks


@on_redis
@pytest.mark.parametrize(
    "command",
    [("CLIENT", "KILL", "TYPE", "normal"), ("SCRIPT", "FLUSH")],
    ids=["closed", "no script"],
)
def test_fast_path_resumes_silently_after_the_server_drops_its_state(
    hf, admin, warm, monkeypatch, caplog, command
):
    monkeypatch.setattr(direct_calls, "PAUSE_SECONDS", 3600.0)
    block_until(connections_of(hf).opening.done)
    admin.execute_command(*command)
    warm(hf)
    assert not [each for each in caplog.records if each.levelname == "WARNING"]


@on_redis
def test_connections_are_limited_and_end_with_the_client(hf, admin, monkeypatch):
    monkeypatch.setattr(direct_connections, "CONNECTIONS_MAX", 2)
    connections, counts = connections_of(hf), set()

    def work(number):
        for _ in range(30):
            cycle(hf, f"k{number}")
            counts.add(len(connections._open))

    with ThreadPoolExecutor(6) as pool:
        list(pool.map(work, range(6)))
    assert max(counts) <= 2
    hf.close()
    block_until(lambda: len(admin.client_list()) == 1)


@on_redis
def test_connection_is_not_reused_after_a_long_idle_time_or_a_reconnect_of_the_event_loop(
    hf, admin, warm, monkeypatch
):
    connections, own = connections_of(hf), [str(admin.client_id())]
    block_until(connections.opening.done)
    for connection, _ in connections._idle:
        connection.send_command("CLIENT", "ID")
        own.append(str(connection.read_response()))
    for each in admin.client_list():
        if each["id"] not in own:
            admin.client_kill_filter(_id=each["id"])
    hf.read_lock("k")
    assert not connections._idle
    warm(hf)
    block_until(connections.opening.done)
    connection, _ = connections._idle[-1]
    monkeypatch.setattr(direct_connections, "IDLE_SECONDS_MAX", -1.0)
    cycle(hf, "k")
    assert connection not in connections._open


@on_redis
def test_caller_does_not_wait_for_a_connection_that_is_being_opened(url, loop_calls, monkeypatch):
    is_resolving, may_resolve, resolve = threading.Event(), threading.Event(), socket.getaddrinfo

    def hang(*arguments):
        is_resolving.set()
        assert may_resolve.wait(PATIENCE_SECONDS)
        return resolve(*arguments)

    with holdfast.connect_sync(url) as hf, redis.Redis.from_url(url) as admin:
        admin.ping()
        hf.read_lock("k")
        monkeypatch.setattr(socket, "getaddrinfo", hang)
        monkeypatch.setattr(direct_connections, "MISSES_BEFORE_OPENING", 1)
        cycle(hf, "k")
        assert is_resolving.wait(PATIENCE_SECONDS)
        cycle(hf, "k")
        threading.Thread(target=may_resolve.set).start()
        hf.close()
        block_until(lambda: len(admin.client_list()) == 1)


@pytest.mark.slow
@pytest.mark.needs("redis_server")
@pytest.mark.usefixtures("redis_server")
def test_demoted_and_stopped_servers_give_definite_errors(warm):
    with RedisServer() as server, holdfast.connect_sync(server.url, ttl=3600.0, timeout=2.0) as hf:
        with server.client() as admin:
            warm(hf)
            admin.replicaof("127.0.0.1", str(server.port))
            with pytest.raises(holdfast.Unreachable, match="read-only replica"):
                hf.acquire_lock("k")
            admin.replicaof("NO", "ONE")
        warm(hf)
        server.kill()
        for _ in range(2):  # the event loop sees the end of its own connection
            hf._thread.run_coroutine(asyncio.sleep(0))
        with pytest.raises(holdfast.Unreachable):
            hf.acquire_lock("k")


def test_fingerprint_equals_that_of_earlier_releases():
    text = "".join(map(chr, (*range(300), 0x2028, 0x1F600)))
    request = StoreAcquireRequest("s", 1, ("a", text), 0, 0, None, text)
    stored = json.dumps([request.keys, None, text], ensure_ascii=False).encode()
    assert request.fingerprint == hashlib.blake2b(stored, digest_size=16).hexdigest()
