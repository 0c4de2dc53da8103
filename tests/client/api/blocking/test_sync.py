"""Tests of the blocking client, including its use from several threads, from signal handlers and after a fork."""

from __future__ import annotations

import gc
import json
import os
import signal
import subprocess
import sys
import threading
import weakref
from concurrent.futures import ThreadPoolExecutor
from typing import TYPE_CHECKING, Any

import pytest

import holdfast
from holdfast.api import blocking
from holdfast.api.blocking import driver, loop_thread
from holdfast.locks.acquiring.acquire_loop import Takeover
from holdfast.locks.options import DEFAULTS
from holdfast.locks.settings import Ports
from kit.waiting import block_until

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator


@pytest.fixture
def hf(threaded_cluster: Any) -> Iterator[holdfast.Client]:
    with holdfast.connect_sync(threaded_cluster.urls, timeout=50.0) as client:
        yield client


def test_acquire_lock_and_release_lock_return_success_as_bool(
    hf: Any, threaded_cluster: Any
) -> None:
    assert hf.acquire_lock("k") is True
    assert hf.grant_of("k").fence == 1
    assert hf.acquire_lock("k") is False
    assert hf.release_lock("k") is True
    assert hf.release_lock("k") is False
    assert hf.grant_of("k") is None


def test_with_block_holds_lock_and_releases_on_exit(hf: Any, threaded_cluster: Any) -> None:
    lock = hf.lock("k")
    with lock as grant:
        assert grant.safe_for(5.0)
        with pytest.raises(holdfast.NotAcquired), hf.lock("k", wait=60):
            pytest.fail("entered twice")
        with pytest.raises(holdfast.NotAcquired), lock:
            pytest.fail("entered twice")
    assert threaded_cluster.holds == {}
    with lock as grant:
        assert grant.token == 2


def test_blocking_client_reads_status_and_locks(hf: Any) -> None:
    assert hf.status().leader == "n1"
    assert len(hf.statuses()) == 3
    assert hf.read_lock("k").holders == ()
    assert hf.list_locks().locks == ()


def test_a_key_has_one_holder_among_many_threads(hf: Any) -> None:
    together = threading.Barrier(8)

    def compete() -> bool:
        together.wait()
        return bool(hf.acquire_lock("contended"))

    with ThreadPoolExecutor(8) as pool:
        got = [each.result() for each in [pool.submit(compete) for _ in range(8)]]
    assert got.count(True) == 1


def test_lock_loss_calls_on_lost_and_raises_on_exit(threaded_cluster: Any) -> None:
    """If a thread loses its lock inside a `with` block, the client must call `on_lost` and raise when the block ends.

    A thread, unlike an async task, cannot be cancelled. The `on_lost` callback must be able to call the client itself
    without a deadlock.
    """
    told = threading.Event()

    def on_lost(grant: holdfast.Grant) -> None:
        assert client.release_lock("k") is False
        told.set()

    client = holdfast.connect_sync(threaded_cluster.urls, on_lost=on_lost)
    with client as hf:
        core: Any = hf._ensure_loop_thread()
        with pytest.raises(holdfast.LockLost), hf.lock("k") as grant:  # noqa: PT012
            core._loop.call_soon_threadsafe(
                lambda: core.client._core.sessions._shared.end("for a test")
            )
            assert told.wait(50)
            assert grant.remaining() == 0.0
            assert grant.lost_reason == "for a test"
        assert not hf.acquire_lock("k"), "a lost lock is left to expire"
        assert hf.acquire_lock("another")


class Interrupted(BaseException):
    """The exception that the tests' signal handlers raise, like KeyboardInterrupt."""


@pytest.fixture
def on_signal() -> Iterator[Callable[[Callable[[], object]], None]]:
    """Yield a function that installs a callback as the SIGUSR1 handler, and restore the old handler afterwards."""
    before = signal.getsignal(signal.SIGUSR1)
    yield lambda act: signal.signal(signal.SIGUSR1, lambda *_: act()) and None
    signal.signal(signal.SIGUSR1, before)


def interrupt() -> None:
    raise Interrupted


def test_interrupted_wait_withdraws_waiter(hf: Any, threaded_cluster: Any, on_signal: Any) -> None:
    threaded_cluster.take("k")
    hf._ensure_loop_thread()
    on_signal(interrupt)
    knock = threading.Thread(
        target=lambda: (
            block_until(lambda: threaded_cluster.waiters),
            os.kill(os.getpid(), signal.SIGUSR1),
        )
    )
    knock.start()
    with pytest.raises(Interrupted):
        hf.acquire_lock("k", wait=20)
    knock.join()
    block_until(lambda: not threaded_cluster.waiters)
    assert hf.acquire_lock("k") is False


def test_interrupt_just_after_grant_releases_lock(hf: Any, threaded_cluster: Any) -> None:
    """If Ctrl-C interrupts a blocking acquire just after the lock was granted, the client must release the lock.

    The client's background thread has the grant by then, but the caller never receives it and so cannot release it.
    """
    core = hf._ensure_loop_thread()
    work = core.core.acquirer.acquire(
        ("k",), DEFAULTS, hf._thread_holder(), object(), takeover=Takeover(0.0)
    )
    call = loop_thread.CrossThreadCall(work, driver._undo_acquire, set())
    core._loop.call_soon_threadsafe(call.start)
    assert call.done.get(timeout=50)[0].state == "granted"
    core._loop.call_soon_threadsafe(call.cancel_or_undo)
    block_until(lambda: not threaded_cluster.holds)


def test_a_signal_handler_may_use_the_client(
    hf: Any, threaded_cluster: Any, on_signal: Any
) -> None:
    """A signal handler must be able to release a lock even if it has interrupted a call to the same client.

    The test raises the signal just as the main thread hands its call to the client's background thread.
    """
    core = hf._ensure_loop_thread()
    tell = core._loop.call_soon_threadsafe
    given_back: list[bool] = []

    def call_soon_threadsafe(*arguments: Any) -> Any:
        if threading.current_thread() is threading.main_thread() and len(given_back) < 2:
            number = len(given_back)
            on_signal(lambda: given_back.append(hf.release_lock(f"k{number}")))
            core._loop.call_soon_threadsafe = tell
            signal.raise_signal(signal.SIGUSR1)
            core._loop.call_soon_threadsafe = call_soon_threadsafe
        return tell(*arguments)

    assert hf.acquire_lock("k0")
    assert hf.acquire_lock("k1")
    core._loop.call_soon_threadsafe = call_soon_threadsafe
    for _ in range(2):
        with hf.lock("k"):
            pass
    core._loop.call_soon_threadsafe = tell
    assert given_back == [True, True]
    assert threaded_cluster.holds == {}


def test_a_signal_handler_may_be_the_first_to_use_the_client(
    threaded_cluster: Any, on_signal: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A signal handler must be able to acquire a lock while the main thread is still starting the same client.

    The handler and the main thread must end up sharing one background thread, so that `close` releases the locks of both.
    """
    hf = holdfast.connect_sync(threaded_cluster.urls)
    got: list[bool] = []
    asked: list[None] = []
    on_signal(lambda: got.append(hf.acquire_lock("theirs")))

    def ports() -> Ports:
        asked.append(None)
        if len(asked) == 1:
            signal.raise_signal(signal.SIGUSR1)
        return Ports()

    hf._ports = ports
    assert hf.acquire_lock("mine")
    assert got == [True]
    assert set(threaded_cluster.holds) == {"mine", "theirs"}
    hf.close()
    assert threaded_cluster.holds == {}


def test_close_releases_locks_stops_thread_and_wakes_waiters(threaded_cluster: Any) -> None:
    hf = holdfast.connect_sync(threaded_cluster.urls)
    assert hf.acquire_lock("mine")
    threaded_cluster.take("k")
    thread = hf._ensure_loop_thread()._thread
    with ThreadPoolExecutor(1) as pool:
        waiting = pool.submit(hf.acquire_lock, "k", 60)
        block_until(lambda: threaded_cluster.waiters)
        hf.close()
        with pytest.raises(holdfast.ClientClosed):
            waiting.result(50)
    assert not thread.is_alive()
    assert list(threaded_cluster.holds) == ["k"]
    with pytest.raises(holdfast.ClientClosed):
        hf.acquire_lock("mine")
    assert hf.release_lock("mine") is False
    hf.close()


def test_running_thread_keeps_its_locks_when_client_is_closed(
    threaded_cluster: Any, caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Closing a client, for example after Ctrl-C, must not release the locks of other threads that are still working.

    Another worker could otherwise start on a payment that one of those threads is still processing.
    """
    # What Python 3.11 says of a thread after Ctrl-C has ended the wait for it (bpo-45274).
    monkeypatch.setattr(threading.Thread, "is_alive", lambda _: False)
    hf = holdfast.connect_sync(threaded_cluster.urls)
    threaded_cluster.take("taken")
    is_working, go_on = threading.Event(), threading.Event()

    def collect() -> None:
        assert hf.acquire_lock("plain")
        with hf.lock("payment"):
            is_working.set()
            go_on.wait(50)

    with ThreadPoolExecutor(2) as pool:
        working = pool.submit(collect)
        assert is_working.wait(50)
        waiting = pool.submit(hf.acquire_lock, "taken", 60)
        block_until(lambda: threaded_cluster.waiters)
        assert hf.acquire_lock("of the thread that closes")
        hf.close()
        left = set(threaded_cluster.holds), list(threaded_cluster.waiters)
        go_on.set()
        with pytest.raises(holdfast.LockLost, match="'payment' was lost") as lost:
            working.result(50)
        with pytest.raises(holdfast.ClientClosed):
            waiting.result(50)
    assert left == ({"taken", "payment", "plain"}, [])
    assert lost.value.code is holdfast.LossCode.CLOSED
    assert "still runs and holds 'plain'" in caplog.text


def test_dropped_client_lives_until_its_lock_is_lost_and_still_reports_the_loss() -> None:
    is_reported = threading.Event()
    hf = holdfast.connect_sync("memory://dropped-client", ttl=1)
    grant = hf.lock("k", on_lost=lambda _: is_reported.set()).acquire()
    thread, kept = hf._ensure_loop_thread()._thread, weakref.ref(hf)
    del hf
    gc.collect()
    assert kept() is not None

    with holdfast.connect_sync("memory://dropped-client") as operator:
        operator.force_release("k", reason="a test", operator="tests")
        assert is_reported.wait(50)
    thread.join(50)
    assert grant.is_lost
    assert not thread.is_alive()


def test_call_from_clients_own_event_loop_raises_instead_of_deadlocking(hf: Any) -> None:
    core = hf._ensure_loop_thread()
    outcome: list[BaseException] = []
    done = threading.Event()

    def misuse() -> None:
        try:
            hf.status()
        except RuntimeError as error:
            outcome.append(error)
        done.set()

    core._loop.call_soon_threadsafe(misuse)
    assert done.wait(50)
    assert "own event loop" in str(outcome[0])


def test_clock_and_randomness_factory_is_called_on_first_use(threaded_cluster: Any) -> None:
    made: list[Ports] = []

    def ports() -> Ports:
        made.append(Ports())
        return made[-1]

    settings = holdfast.connect_sync(threaded_cluster.urls)._settings
    with blocking.Client(settings, ports) as hf:
        assert made == []
        assert hf.acquire_lock("k")
        assert len(made) == 1


FORKING = """
import json, os, sys
import holdfast

def child(hf, grant):
    told = {"remaining": grant.remaining(), "reason": grant.lost_reason,
            "released": hf.release_lock("plain"), "grant_of": hf.grant_of("plain") is None,
            "held_by_parent": hf.acquire_lock("k"), "own": hf.acquire_lock("of-the-child")}
    told["own_release"] = hf.release_lock("of-the-child")
    return told

with holdfast.connect_sync(sys.argv[1].split(",")) as hf:
    assert hf.acquire_lock("plain")
    read, write = os.pipe()
    with hf.lock("k") as grant:
        pid = os.fork()
        if pid == 0:
            try:
                told = child(hf, grant)
                hf.close()
            except BaseException as error:
                told = {"error": repr(error)}
            os.write(write, json.dumps(told).encode())
            os._exit(0)
        os.close(write)
        told = json.loads(os.read(read, 65536))
        os.waitpid(pid, 0)
        told["parent_remaining"] = grant.remaining()
    told["parent_release"] = hf.release_lock("plain")
    print(json.dumps(told))
"""


@pytest.mark.slow
def test_a_forked_child_gets_a_fresh_client(threaded_cluster: Any) -> None:
    urls = ",".join(threaded_cluster.urls)
    run = subprocess.run(  # noqa: S603 - our own script
        [sys.executable, "-W", "ignore::DeprecationWarning", "-c", FORKING, urls],
        capture_output=True,
        text=True,
        timeout=50,
        check=False,
    )
    assert run.returncode == 0, run.stderr
    told = json.loads(run.stdout)
    assert told.pop("parent_remaining") > 5
    assert "forked" in told.pop("reason")
    assert told == {
        "remaining": 0.0,
        "released": False,
        "grant_of": True,
        "held_by_parent": False,
        "own": True,
        "own_release": True,
        "parent_release": True,
    }
    assert len(threaded_cluster.calls("sessions")) == 2
    assert len(threaded_cluster.calls("sessions/close")) == 2
    assert "'plain'" in run.stderr
    assert "a forked child has none of its parent's locks" in run.stderr


LEAVING = """
import sys, holdfast
hf = holdfast.connect_sync(sys.argv[1])
assert hf.acquire_lock("k")
"""


@pytest.mark.slow
def test_process_exit_without_close_releases_locks(threaded_cluster: Any) -> None:
    run = subprocess.run(  # noqa: S603 - our own script
        [sys.executable, "-c", LEAVING, threaded_cluster.urls[0]],
        capture_output=True,
        text=True,
        timeout=50,
        check=False,
    )
    assert (run.returncode, run.stderr) == (0, "")
    assert threaded_cluster.holds == {}


def test_call_submitted_after_loop_end_raises_client_closed(threaded_cluster: Any) -> None:
    hf = holdfast.connect_sync(threaded_cluster.urls)
    core = hf._ensure_loop_thread()
    hf.close()
    core.is_stopped = False  # as a thread saw it a moment before
    with pytest.raises(holdfast.ClientClosed):
        core.run_coroutine(core.client.status())
    core.is_stopped = True

    async def nothing() -> None: ...

    call = loop_thread.CrossThreadCall(nothing(), lambda _: None, set())
    call.fail_as_closed()
    assert isinstance(call.done.get_nowait()[1], holdfast.ClientClosed)
