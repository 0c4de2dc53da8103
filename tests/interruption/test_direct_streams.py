"""Tests of blocking calls on a thread's own stream, disturbed at every step by a signal or by the event loop."""

from __future__ import annotations

import itertools
import os
import signal
import socket
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress

import pytest

import holdfast
from holdfast.api.blocking import direct_stream, thread_streams
from holdfast.api.blocking.direct_stream import DirectStream
from holdfast.api.blocking.loop_thread import LoopThread
from holdfast.locks.acquiring.acquire_loop import AcquireLoop
from holdfast.locks.options import DEFAULTS
from holdfast.locks.settings import Ports, Settings
from holdfast.table.operations import CloseSession
from interruption.blocking_sweeps import nodes_on_a_thread
from interruption.driver_steps import at_every_step
from interruption.forking_handlers import fork_during_acquire
from interruption.local_nodes import LEADER, TTL_SECONDS

# An interrupt may come after a coroutine was created and before it was handed over.
pytestmark = [
    pytest.mark.slow,
    pytest.mark.filterwarnings("ignore:coroutine .* was never awaited:RuntimeWarning"),
]

PATIENCE_SECONDS = 20.0


@pytest.fixture
def cluster(monkeypatch):
    """Yield local nodes, with blocking clients patched to open a stream at a thread's first call and never to hedge."""
    monkeypatch.setattr(thread_streams, "CALLS_BEFORE_OPENING", 0)
    monkeypatch.setattr(thread_streams, "HEDGE_DELAY_SECONDS", PATIENCE_SECONDS)
    monkeypatch.setattr("holdfast.stores.connection.hedger.Hedger.try_hedge", lambda *_: False)
    with nodes_on_a_thread() as (nodes, run):
        nodes.run = run
        yield nodes


def connect(cluster):
    settings = Settings(tuple(cluster.urls), ttl=TTL_SECONDS)
    return holdfast.Client(settings, lambda: Ports(draw=lambda: 0.0))


@pytest.fixture
def hf(cluster):
    with connect(cluster) as client:
        cycle(client, "warm")
        yield client


@pytest.fixture
def other(cluster):
    with holdfast.connect_sync(cluster.urls, ttl=TTL_SECONDS, stream=False) as client:
        yield client


@pytest.fixture
def loop_calls(monkeypatch):
    """Record the names of the coroutines that blocking callers submit to the event loop."""
    names, run = [], LoopThread.run_coroutine

    def record(thread, work, **options):
        names.append(work.__name__)
        return run(thread, work, **options)

    monkeypatch.setattr(LoopThread, "run_coroutine", record)
    return names


def cycle(hf, key):
    with hf.lock(key):
        pass


def manual_cycle(hf, key):
    assert hf.acquire_lock(key)
    try:
        assert hf.release_lock(key)
    finally:
        hf.release_lock(key)


def completing_cycle(hf, key):
    with hf.lock([key, key + "/too"], wait=5) as grant:
        grant.complete("done", retain=60, key=[key, key + "/too"])


def assert_is_free_or_done(other, key):
    with suppress(holdfast.AlreadyDone), other.lock(key, wait=PATIENCE_SECONDS):
        pass


def on_loop(hf, function):
    """Run a function on the client's event loop, and wait until it has run."""
    done = threading.Event()
    hf._thread.call_soon(lambda _: (function(), done.set()), None)
    assert done.wait(PATIENCE_SECONDS)


def test_uncontended_acquire_and_release_bypass_the_event_loop(hf, loop_calls):
    @hf.once("once/{number}", lock="customer")
    def pay(number: int) -> int:
        return number

    cycle(hf, "a")
    manual_cycle(hf, "b")
    completing_cycle(hf, "c")
    assert pay(7) == 7
    assert pay(7) == 7  # a duplicate
    assert loop_calls == []


@pytest.mark.parametrize(
    ("lost_exchange", "on_event_loop"),
    [(None, []), (1, [AcquireLoop.run.__name__]), (2, ["mark"]), (3, ["complete"])],
)
@pytest.mark.parametrize("has_arrived", [True, False])
def test_payment_is_recorded_before_it_is_booked_and_uses_the_event_loop_only_for_a_retry(
    cluster, hf, loop_calls, monkeypatch, lost_exchange, on_event_loop, has_arrived
):
    exchange, numbers, sent, booked = DirectStream.exchange, itertools.count(1), [], []

    def lose_one(stream, entry):
        is_lost = next(numbers) == lost_exchange
        response = exchange(stream, entry) if has_arrived or not is_lost else None
        return None if is_lost else response

    def book(outcome):
        holds = cluster.nodes[LEADER].machine.state.holds.values()
        booked.append((outcome, ["ch_1" in each.note for each in holds]))

    @hf.payment("k", find=lambda: None, book=book, resend_for=3600)
    def collect() -> holdfast.Outcome:
        sent.append("k")
        return holdfast.Paid("ch_1")

    monkeypatch.setattr(DirectStream, "exchange", lose_one)
    assert collect() == holdfast.Paid("ch_1")
    assert loop_calls == on_event_loop
    assert collect() == holdfast.Paid("ch_1")
    assert (sent, booked) == (["k"], [(holdfast.Paid("ch_1"), [True])])


def test_fast_call_on_a_direct_stream_ends_a_row_of_slow_responses(hf, monkeypatch, loop_calls):
    monkeypatch.setattr("holdfast.stores.connection.hedger.HEDGE_DELAY_SECONDS", PATIENCE_SECONDS)
    cycle(hf, "opens the stream")
    loop_calls.clear()
    policy = hf._ensure_loop_thread().core.requester.hedger.policy
    policy.slow_responses = 1
    cycle(hf, "k")
    assert (loop_calls, policy.slow_responses) == ([], 0)


def test_calls_give_the_same_results_on_a_per_thread_connection_and_via_the_event_loop(
    cluster, hf, other
):
    def run(client, key):
        seen = []
        with suppress(ZeroDivisionError), client.lock(key, context="note") as grant:
            grant.checkpoint("half")
            with pytest.raises(holdfast.NotAcquired, match="caller itself"):
                cycle(client, key)
            with ThreadPoolExecutor(1) as pool:
                seen.append(pool.submit(client.acquire_lock, key).result())
            raise ZeroDivisionError
        with client.lock([key, key + "2"], wait=1) as grant:
            seen += [grant.previous.failed, grant.previous_checkpoint.value, grant.mode]
            seen += [grant.fences == dict.fromkeys(grant.keys, grant.token), grant.remaining() > 0]
            grant.complete("paid", retain=60, key=key)
        with pytest.raises(holdfast.AlreadyDone) as done:
            cycle(client, key)
        with client.lock(key + "2", mode="shared") as shared:
            seen += [done.value.result, type(shared), grant.remaining(), grant.is_lost]
        with pytest.raises(holdfast.BadRequest):
            cycle(client, " padded")
        return seen

    assert run(hf, "direct") == run(other, "plain")


@pytest.mark.parametrize("call", [cycle, manual_cycle, completing_cycle])
def test_keyboard_interrupt_at_any_step_leaks_no_lock_or_client_state(hf, other, call):
    def interrupt(_):
        raise KeyboardInterrupt

    for step in at_every_step(lambda step: call(hf, f"k{step}"), interrupt):
        assert_is_free_or_done(other, f"k{step}")
        cycle(hf, "warm")
    on_loop(hf, lambda: None)
    holds = hf._thread.core.holds
    assert (holds._holds, holds._first_blocks, holds._by_holder) == ({}, {}, {})
    assert hf._thread.core.sessions._shared._holds == {}


def test_thread_can_reacquire_before_interrupted_acquire_is_undone(hf, loop_calls, monkeypatch):
    held_back, thread = [], hf._thread
    call_soon = thread.call_soon

    def submit_after_undo(what, value):
        held_back.append((what, value))
        while loop_calls and held_back:
            call_soon(*held_back.pop(0))

    hold = thread.driver.acquire(("k",), DEFAULTS, hf._thread_holder(), "block")
    monkeypatch.setattr(thread, "call_soon", submit_after_undo)
    thread.driver.give_back(hold, "block")
    assert hf.acquire_lock("k", wait=PATIENCE_SECONDS)


@pytest.mark.parametrize("error", [TimeoutError, ValueError, ConnectionError])
def test_signal_handler_exception_is_not_mistaken_for_socket_error(cluster, hf, other, error):
    def give_up(*_):
        raise error("from the handler")

    def signal_once_queued():
        if "k" in cluster.nodes[LEADER].machine.state.queues and not sent:
            sent.append(signal.pthread_kill(threading.main_thread().ident, signal.SIGUSR1))

    sent = []
    cluster.run(cluster.occupy("k", yields=False))
    cluster.nodes[LEADER].on_applied(signal_once_queued)
    before = signal.signal(signal.SIGUSR1, give_up)
    try:
        with pytest.raises(error, match="from the handler"):
            hf.acquire_lock("k", wait=5)
    finally:
        signal.signal(signal.SIGUSR1, before)
    cluster.run(cluster.vacate())
    assert_is_free_or_done(other, "k")


def test_a_signal_handler_can_lock_at_any_step(cluster, hf):
    for _ in at_every_step(lambda step: cycle(hf, f"k{step}"), lambda _: cycle(hf, "handler")):
        assert cluster.keys_in_use() == set()
    assert not hf._thread.core.sessions._shared.ids.unfinished


@pytest.mark.parametrize("change", ["end", "retire"])
def test_session_ending_at_any_step_never_leaves_a_valid_grant_without_its_lock(
    cluster, hf, change
):
    sessions = hf._thread.core.sessions

    def disturb(_):
        session = sessions._shared
        if change == "retire":
            on_loop(hf, session.stop_accepting_acquires)
        else:
            cluster.run(cluster.nodes[LEADER].submit(CloseSession(session.id)))
            on_loop(hf, lambda: session.end("the test ended it"))

    def call(step):
        with suppress(holdfast.LockLost), hf.lock(f"k{step}") as grant:
            assert grant.is_lost or f"k{step}" in cluster.keys_in_use()
            assert not grant.is_lost or change == "end"

    for _ in at_every_step(call, disturb):
        cycle(hf, "warm")
        cycle(hf, "warm")
        assert cluster.keys_in_use() == set()
    on_loop(hf, lambda: None)
    assert len(sessions) == 1


def test_run_once_function_never_runs_twice_if_the_session_ends_at_any_step(hf, other):
    bodies = []

    def charging(client):
        @client.once("{key}", wait=0)
        def charge(key: str) -> None:
            bodies.append(key)

        return charge

    def end_session(_):
        session = hf._thread.core.sessions._shared
        on_loop(hf, session.expire_locally)
        cycle(other, "round trip")

    def call(step):
        with suppress(holdfast.LockLost, holdfast.NotAcquired):
            charge(f"k{step}")

    charge, redeliver = charging(hf), charging(other)
    for step in at_every_step(call, end_session):
        with suppress(holdfast.NotAcquired):
            redeliver(f"k{step}")
        assert bodies.count(f"k{step}") <= 1
        cycle(hf, "warm")
        cycle(hf, "warm")


def test_a_grant_that_arrives_while_the_client_closes_is_not_delivered(cluster, other):
    def close_and_grant(*arguments):
        core.sessions.is_closed = True
        create(*arguments)

    with holdfast.connect_sync(cluster.urls, ttl=TTL_SECONDS, stream=False) as client:
        core = client._ensure_loop_thread().core
        steps = core.acquirer.steps
        create, steps.create_grant = steps.create_grant, close_and_grant
        with pytest.raises(holdfast.ClientClosed):
            cycle(client, "k")
    assert_is_free_or_done(other, "k")


@pytest.mark.parametrize("call", [cycle, completing_cycle])
@pytest.mark.parametrize("lost_exchange", [1, 2])
def test_lost_response_is_retried_without_duplicate_grant(
    hf, other, monkeypatch, call, lost_exchange
):
    exchange, numbers = DirectStream.exchange, itertools.count(1)

    def lose_one(stream, entry):
        response = exchange(stream, entry)
        return None if next(numbers) == lost_exchange else response

    monkeypatch.setattr(DirectStream, "exchange", lose_one)
    call(hf, "k")
    assert_is_free_or_done(other, "k")
    assert [each.kind for each in other.history("k")].count("granted") == 1 + (call is cycle)


def test_waiter_falls_back_to_event_loop_and_gets_lock_when_its_own_connection_is_silent(
    cluster, monkeypatch, loop_calls
):
    monkeypatch.setattr(thread_streams, "HEDGE_DELAY_SECONDS", 0.05)
    with connect(cluster) as hf, ThreadPoolExecutor(1) as pool:
        cycle(hf, "warm")
        cluster.run(cluster.occupy("k", yields=False))
        loop_calls.clear()
        waiting = pool.submit(hf.acquire_lock, "k", PATIENCE_SECONDS)
        while not loop_calls and not waiting.done():
            cycle(hf, "warm")
        cluster.run(cluster.vacate())
        assert waiting.result()


def test_a_stream_that_cannot_be_opened_is_tried_again_with_backoff(hf, monkeypatch):
    streams, tried = hf._thread.driver._streams, []

    def refuse(*_):
        tried.append(now)
        return socket.create_connection(closed.getsockname())

    closed = socket.socket()
    closed.bind(("127.0.0.1", 0))
    monkeypatch.setattr(direct_stream, "_connect", refuse)
    for now in range(10**9, 10**9 + 100):
        assert streams.borrow(now) is None
    closed.close()
    assert [later - at for at, later in itertools.pairwise(tried)] == [1, 1, 1, 2, 4, 8, 16, 30, 30]
    cycle(hf, "k")


def test_thread_shares_the_loops_stream_while_another_thread_opens_its_own(hf, monkeypatch):
    has_begun, may_go_on, connect = threading.Event(), threading.Event(), direct_stream._connect
    handshakes = []

    def connect_slowly(*arguments):
        handshakes.append(threading.current_thread())
        has_begun.set()
        assert may_go_on.wait(PATIENCE_SECONDS)
        return connect(*arguments)

    monkeypatch.setattr(direct_stream, "_connect", connect_slowly)
    monkeypatch.setattr(thread_streams, "TURN_WAIT_FRACTION", 0.0)
    with ThreadPoolExecutor(2) as pool:
        first = pool.submit(cycle, hf, "first")
        assert has_begun.wait(PATIENCE_SECONDS)
        pool.submit(cycle, hf, "second").result(PATIENCE_SECONDS)
        assert len(handshakes) == 1
        may_go_on.set()
        first.result(PATIENCE_SECONDS)


def test_per_thread_connections_are_limited_in_number_and_close_when_threads_exit(hf, monkeypatch):
    monkeypatch.setattr(thread_streams, "STREAMS_MAX", 3)
    closers, together, exchange = {}, threading.Barrier(6), DirectStream.exchange

    def record(stream, entry):
        closers[threading.current_thread().name] = stream.close
        return exchange(stream, entry)

    def work(number):
        cycle(hf, f"k{number}")
        together.wait(PATIENCE_SECONDS)

    monkeypatch.setattr(DirectStream, "exchange", record)
    cycle(hf, "main")
    with ThreadPoolExecutor(6) as pool:
        list(pool.map(work, range(6)))
    assert [each.alive for each in closers.values()] == [True, False, False]
    hf.close()
    assert not any(each.alive for each in closers.values())


@pytest.mark.filterwarnings("ignore:.*fork.*:DeprecationWarning")
def test_a_forked_child_never_uses_the_stream_of_its_parent(hf, loop_calls):
    with hf.lock("parent") as grant:
        child = os.fork()
        if child == 0:
            status = 1
            try:
                for _ in range(3):
                    cycle(hf, "child")
                status = int(hf.acquire_lock("parent") or not grant.is_lost)
            finally:
                os._exit(status)
        assert os.waitpid(child, 0)[1] == 0
    cycle(hf, "child")
    assert loop_calls == []


@pytest.mark.filterwarnings("ignore:.*fork.*:DeprecationWarning")
@pytest.mark.parametrize("step", ["check_call", "encode_frame", "recv", "_take_delivery"])
def test_child_that_a_handler_forks_gets_neither_the_lock_nor_the_response(hf, loop_calls, step):
    fork_during_acquire(hf, "k", step)
    assert loop_calls == []


@pytest.mark.filterwarnings("ignore:.*fork.*:DeprecationWarning")
def test_child_that_a_handler_forks_sends_nothing_on_a_new_stream(hf, monkeypatch):
    parent = os.getpid()
    exchange = DirectStream.exchange

    def exchange_in_parent(stream, entry):
        assert os.getpid() == parent
        return exchange(stream, entry)

    monkeypatch.setattr(DirectStream, "exchange", exchange_in_parent)
    monkeypatch.setattr(thread_streams, "IDLE_SECONDS_MAX", -1.0)
    fork_during_acquire(hf, "k", "_open_stream")
