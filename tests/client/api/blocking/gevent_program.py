"""Scenarios for the blocking client under gevent, which test_gevent.py runs in a subprocess.

Usage: `gevent_program.py WHEN ADDRESS [SCENARIO...]`.
WHEN is the moment of monkey-patching: `first`, `after-import` or `after-fork`.
"""

# ruff: noqa: E402 - the order of patching and importing is under test
from __future__ import annotations

import sys

from gevent import monkey

WHEN, ADDRESS, *CHOSEN = sys.argv[1:]
if WHEN == "first":
    monkey.patch_all()

import asyncio
import os
import signal
import time
from pathlib import Path
from typing import TYPE_CHECKING, Any
from unittest import mock
from urllib.parse import urlsplit

import gevent
from gevent.event import AsyncResult, Event

import holdfast

if TYPE_CHECKING:
    from collections.abc import Callable

    from holdfast.api.blocking.client import Client

PATIENCE_SECONDS = 30.0
CYCLES = 20
"""Enough calls for a caller to get its direct socket."""


def key(name: str) -> str:
    return f"gevent/{WHEN}/{name}"


def cycle(hf: Client, name: str) -> None:
    for _ in range(CYCLES):
        with hf.lock(key(name), wait=PATIENCE_SECONDS):
            pass


def wait_until(condition: Callable[[], object]) -> None:
    with gevent.Timeout(PATIENCE_SECONDS):
        while not condition():
            gevent.sleep(0.001)


def error_of(call: Callable[[], object]) -> BaseException | None:
    try:
        call()
    except (holdfast.HoldfastError, RuntimeError, OSError, gevent.Timeout) as error:
        return error
    return None


def spawn_waiter(hf: Client, name: str) -> Any:
    """Start a greenlet that waits for a held lock, and return it once it is queued."""
    waiter = gevent.spawn(error_of, lambda: hf.acquire_lock(key(name), wait=PATIENCE_SECONDS))
    wait_until(lambda: hf.read_lock(key(name)).waiters)
    return waiter


def several_clients(hf: Client) -> None:
    with holdfast.connect_sync(ADDRESS.replace("127.0.0.1", "localhost")) as other:
        with hf.lock(key("clients")):
            assert not other.acquire_lock(key("clients"))
            assert isinstance(error_of(asyncio.get_running_loop), RuntimeError)
        cycle(other, "clients")


def greenlets_are_separate_holders(hf: Client) -> None:
    inside: list[int] = []

    def work(number: int) -> None:
        cycle(hf, f"own/{number}")
        with hf.lock(key("shared"), wait=PATIENCE_SECONDS, reentrant=True):
            inside.append(number)
            cycle(hf, f"own/{number}")
            assert inside[-1] == number

    gevent.joinall([gevent.spawn(work, number) for number in range(4)], raise_error=True)
    assert sorted(inside) == [0, 1, 2, 3]


def stale_greenlet_frees_no_live_lock(hf: Client) -> None:
    def acquire() -> bool:
        return gevent.spawn(hf.acquire_lock, key("stale")).get()

    assert acquire()
    hf.force_release(key("stale"), reason="the provider hangs", operator="on call")
    assert not acquire()
    waiter = gevent.spawn(hf.acquire_lock, key("stale"), 60)
    assert not hf.release_lock(key("stale"))
    assert waiter.get()
    assert hf.release_lock(key("stale"))


def interruptions_strand_no_lock(hf: Client) -> None:
    with hf.lock(key("killed")):
        waiter = spawn_waiter(hf, "killed")
        waiter.kill()
    assert isinstance(waiter.value, gevent.GreenletExit)
    cycle(hf, "killed")

    def acquire_briefly(seconds: float) -> None:
        with gevent.Timeout(seconds) as timeout, hf.lock(key("timeout"), wait=PATIENCE_SECONDS):
            timeout.close()

    errors = [error_of(lambda n=n: acquire_briefly(n * 0.0002)) for n in range(CYCLES)]  # type: ignore[misc]  # the default binds n
    assert {type(each) for each in errors} - {type(None)} == {gevent.Timeout}, errors
    assert gevent.spawn(error_of, lambda: cycle(hf, "timeout")).get() is None


def renewals_outlast_a_busy_greenlet(_: Client) -> None:
    with holdfast.connect_sync(ADDRESS, ttl=3.0) as hf, hf.lock(key("busy")) as grant:
        renewed_until = time.monotonic() + grant.remaining() + 0.5
        while time.monotonic() + grant.remaining() < renewed_until:
            assert grant.remaining() > 0.0


def callbacks_run_on_the_main_hub(hf: Client) -> None:
    told = AsyncResult()

    def on_lost(_: object) -> None:
        cycle(hf, "in callback")
        told.set(gevent.get_hub())

    def hold() -> None:
        with hf.lock(key("lost"), on_lost=on_lost):
            hf.force_release(key("lost"), reason="test", operator="test")
            told.get()  # no timeout: only the client keeps the hub from raising LoopExit

    assert isinstance(error_of(hold), holdfast.LockLost)
    assert told.get() is gevent.get_hub()


def signal_handler_in_the_hub(hf: Client) -> None:
    assert hf.acquire_lock(key("signal"))
    grant, released = hf.grant_of(key("signal")), Event()
    assert grant is not None
    signal.signal(signal.SIGALRM, lambda *_: hf.release_lock(grant) and released.set())
    signal.setitimer(signal.ITIMER_REAL, 0.05)
    assert released.wait(PATIENCE_SECONDS)


def fork_with_a_waiting_greenlet(hf: Client) -> None:
    with hf.lock(key("parent")):
        waiter = gevent.spawn(error_of, lambda: wait_and_release(hf, "parent"))
        wait_until(lambda: hf.read_lock(key("parent")).waiters)
        if (child := os.fork()) == 0:
            assert isinstance(waiter.get(), holdfast.ClientClosed)
            assert not hf.acquire_lock(key("parent"))
            cycle(hf, "child")
            hf.close()
            os._exit(0)
        assert os.waitpid(child, 0)[1] == 0
    assert waiter.get() is None


def wait_and_release(hf: Client, name: str) -> None:
    with hf.lock(key(name), wait=PATIENCE_SECONDS):
        pass


def close_ends_calls_and_frees_descriptors(hf: Client) -> None:
    def count_descriptors() -> int:
        return len(list(Path("/dev/fd").iterdir()))

    async def leave_a_connection_open() -> asyncio.BaseTransport:
        """Imitate a TLS shutdown that outlasts the client."""
        node = urlsplit(ADDRESS.partition(",")[0])
        loop = asyncio.get_running_loop()
        return (await loop.create_connection(asyncio.Protocol, "127.0.0.1", node.port or 0))[0]

    with hf.lock(key("close")):
        before = count_descriptors()
        with holdfast.connect_sync(ADDRESS) as other:
            waiter = spawn_waiter(other, "close")
            transport = other._ensure_loop_thread().run_coroutine(leave_a_connection_open())
        assert transport.get_extra_info("socket").fileno() == -1
        assert isinstance(waiter.get(), holdfast.HoldfastError)
        wait_until(lambda: count_descriptors() <= before)


def close_releases_the_lock_of_a_finished_greenlet(hf: Client) -> None:
    never_set = monkey.get_original("_thread", "allocate_lock")()
    never_set.acquire()

    def take(client: Client) -> bool:
        # This stalls the hub after it has woken the joiner, so that the client's thread comes first.
        gevent.getcurrent().rawlink(lambda _: never_set.acquire(timeout=0.3))
        return client.acquire_lock(key("finished"))

    with holdfast.connect_sync(ADDRESS, ttl=60.0) as other:
        assert gevent.spawn(take, other).get()
    assert not hf.is_locked(key("finished"))


def failed_start_raises(_: Client) -> None:
    with holdfast.connect_sync(ADDRESS) as hf:
        with mock.patch(
            "holdfast.api.blocking.loop_thread.AsyncClient", side_effect=OSError("no memory")
        ):
            assert isinstance(error_of(lambda: hf.acquire_lock(key("start"))), OSError)
        cycle(hf, "start")


def exit_releases_locks(_: Client) -> None:
    unclosed.append(holdfast.connect_sync(ADDRESS, ttl=60.0))
    assert unclosed[0].acquire_lock(key("exit"))


unclosed: list[Client] = []
SCENARIOS = [
    several_clients,
    greenlets_are_separate_holders,
    stale_greenlet_frees_no_live_lock,
    interruptions_strand_no_lock,
    renewals_outlast_a_busy_greenlet,
    callbacks_run_on_the_main_hub,
    signal_handler_in_the_hub,
    fork_with_a_waiting_greenlet,
    close_ends_calls_and_frees_descriptors,
    close_releases_the_lock_of_a_finished_greenlet,
    failed_start_raises,
    exit_releases_locks,
]


def main() -> None:
    with holdfast.connect_sync(ADDRESS) as hf:
        if WHEN == "after-fork":  # as gunicorn does with preload_app
            cycle(hf, "preload")
            if child := os.fork():
                sys.exit(os.waitstatus_to_exitcode(os.waitpid(child, 0)[1]))
        if WHEN != "first":
            monkey.patch_all()
        for scenario in SCENARIOS:
            if not CHOSEN or scenario.__name__ in CHOSEN:
                scenario(hf)
    sys.stdout.write("done\n")


if __name__ == "__main__":
    main()
