"""Tests of one asynchronous client on several event loops at once, and of unpickled clients, on every store."""

from __future__ import annotations

import asyncio
import contextvars
import dataclasses
import gc
import logging
import os
import pickle
import subprocess
import sys
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, contextmanager
from typing import TYPE_CHECKING, Any

import pytest

import holdfast
from holdfast.locks.sessions import session
from holdfast_jepsen.threads.event_loops import check_event_loops
from kit.waiting import block_until, until

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator

STORES = ("memory", "sqlite", "postgres", "redis", "cluster", "plain")
PATIENCE = 60.0

pytestmark = [pytest.mark.slow, pytest.mark.sampled("store")]


@pytest.fixture
def settings(store: str) -> dict[str, Any]:
    return {"stream": store != "plain", "timeout": PATIENCE, "ttl": 120.0}


@pytest.fixture
def hf(address: str, settings: dict[str, Any], caplog: Any) -> Iterator[holdfast.AsyncClient]:
    client = holdfast.connect(address, **settings)
    yield client
    asyncio.run(client.aclose())
    assert [each.message for each in caplog.get_records("call") if each.name == "asyncio"] == []


@pytest.fixture
def observer(address: str, settings: dict[str, Any]) -> Iterator[holdfast.Client]:
    with holdfast.connect_sync(address, **settings) as client:
        yield client


@contextmanager
def running_loop() -> Iterator[Callable[[Any], Any]]:
    """Yield a function that runs a coroutine on another thread's event loop, whose debug mode detects cross-thread calls."""
    with asyncio.Runner(debug=True, loop_factory=asyncio.new_event_loop) as runner:
        loop = runner.get_loop()
        loop.slow_callback_duration = PATIENCE
        thread = threading.Thread(target=loop.run_forever)
        thread.start()
        try:
            yield lambda work: asyncio.run_coroutine_threadsafe(work, loop).result(PATIENCE)
        finally:
            loop.call_soon_threadsafe(loop.stop)
            thread.join()


async def hold_briefly(client: holdfast.AsyncClient, key: str) -> None:
    async with client.lock(key, wait=PATIENCE):
        pass


async def take(client: holdfast.AsyncClient, key: str) -> Any:
    assert await client.acquire_lock(key)
    return client.grant_of(key)


def count_resources(*, is_collected: bool = True) -> int:
    if is_collected:
        gc.collect()
    return threading.active_count() + len(os.listdir("/dev/fd"))  # noqa: PTH208 - only counted


def test_overlapping_loops_exclude_each_other_and_reuse_their_sessions(hf, key, caplog):
    together, inside, tokens = threading.Barrier(4), [], []

    @hf.locked(key, wait=PATIENCE)
    async def work() -> None:
        inside.append(None)
        assert await hf.is_locked(key)
        assert len(inside) == 1
        tokens.append(holdfast.current_grant().token)
        inside.pop()

    async def request(_: int) -> None:
        await hf.status()
        await asyncio.to_thread(together.wait, PATIENCE)
        await work()

    with ThreadPoolExecutor(4) as pool:
        list(pool.map(lambda number: asyncio.run(request(number)), range(16)))
    assert tokens == sorted(set(tokens))
    assert len(tokens) == 16
    assert "sessions=4 held=0" in repr(hf)
    assert [each.message for each in caplog.records if each.levelname != "INFO"] == []


@pytest.mark.filterwarnings("ignore::ResourceWarning")  # of the loops that it closes by hand
def test_locks_that_pass_between_short_loops_stay_exclusive_and_are_released(address, store):
    assert check_event_loops(address, STORES.index(store), 300 if store == "memory" else 10) == []
    gc.collect()


def test_once_runs_once_for_two_loops(hf, key, store):
    if store == "redis":
        with pytest.raises(holdfast.Unsuitable):
            hf.once(key + "/{order}")
        return
    runs = []

    @hf.once(key + "/{order}")
    async def ship(order: int) -> int:
        runs.append(order)
        return len(runs)

    with running_loop() as first, running_loop() as second, ThreadPoolExecutor(2) as pool:
        assert list(pool.map(lambda run: run(ship(7)), (first, second))) == [1, 1]


@pytest.mark.parametrize("first_loop", ["running", "stopped", "closed"])
@pytest.mark.parametrize("by", ["key", "grant"])
def test_lock_is_released_from_another_loop(hf, key, observer, first_loop, by):
    with running_loop() as first, running_loop() as second, asyncio.Runner() as runner:
        second(hf.status())
        run = {"running": first, "stopped": runner.run, "closed": asyncio.run}[first_loop]
        grant, kept = run(take(hf, key)), run(take(hf, key + "/kept"))
        assert second(hf.release_lock(key if by == "key" else grant)) is True
        assert not observer.is_locked(key)
        assert not kept.is_lost
        assert second(hf.release_lock(kept)) is True


def test_renewal_does_not_miss_a_lock_that_another_loop_released(address, settings, key):
    renewals: list[float] = []
    hf = holdfast.connect(address, **settings, on_renewed=renewals.append)

    async def renew() -> None:
        hf._current_core().sessions._shared._keeper.renew_now()
        await until(lambda: renewals or kept.is_lost)

    with running_loop() as first, running_loop() as second:
        grant, kept = first(take(hf, key)), first(take(hf, key + "/kept"))
        assert second(hf.release_lock(grant))
        first(renew())
        assert not kept.is_lost
        second(hf.aclose())


def test_close_from_one_loop_releases_the_locks_of_all(hf, key, observer):
    with running_loop() as first, running_loop() as second, asyncio.Runner() as runner:
        second(hf.status())
        runs = (first, runner.run, asyncio.run)
        grants = [run(take(hf, f"{key}/{number}")) for number, run in enumerate(runs)]
        asyncio.run(hf.aclose())
        assert [each.lost_code for each in grants] == [holdfast.LossCode.CLOSED] * 3
        assert not observer.list_locks(key).locks
        for run in (second, asyncio.run):
            with pytest.raises(holdfast.ClientClosed):
                run(hold_briefly(hf, key))


@pytest.mark.parametrize(
    "ending",
    [
        "run",
        pytest.param("close", marks=pytest.mark.filterwarnings("ignore::ResourceWarning")),
        "abandon",
    ],
)
def test_short_loops_do_not_accumulate_resources(hf, key, ending):
    abandoned = []

    def serve(requests: int) -> None:
        for _ in range(requests):
            if ending == "run":
                asyncio.run(hold_briefly(hf, key))
                continue
            loop = asyncio.new_event_loop()
            loop.run_until_complete(hold_briefly(hf, key))
            loop.close() if ending == "close" else abandoned.append(loop)

    serve(7)
    before = count_resources()
    serve(20)
    # The test keeps each abandoned loop, which has three files. Six of them also keep a core, whose connections vary in number.
    block_until(lambda: count_resources() <= before + (60 + 30 if abandoned else 12))
    assert len(hf._cores.all) <= (6 if abandoned else 1)
    for loop in abandoned:
        block_until(lambda loop=loop: not loop.is_running())
        loop.run_until_complete(loop.shutdown_asyncgens())
        loop.close()
    asyncio.run(hf.status())  # discards the last closed loop
    gc.collect()


@pytest.fixture
def _filter_that_needs_the_context(caplog):
    """Make asyncio's debug line about a new loop raise in every context but that of the test."""
    request_id, logger = contextvars.ContextVar("request_id"), logging.getLogger("asyncio")
    request_id.set("startup")

    def read_request_id(record):
        if record.levelno > logging.DEBUG:
            return True
        request_id.get()
        return False

    caplog.set_level(logging.DEBUG, "asyncio")
    logger.addFilter(read_request_id)
    yield
    logger.removeFilter(read_request_id)


@pytest.mark.usefixtures("_filter_that_needs_the_context")
@pytest.mark.filterwarnings("ignore::ResourceWarning")  # of the loops that it closes by hand
@pytest.mark.parametrize("has_own_client", [False, True], ids=["one client", "a client each"])
def test_loops_closed_by_hand_leave_no_descriptors_or_threads_to_the_collector(
    hf, address, settings, key, has_own_client
):
    async def contend() -> None:
        client = holdfast.connect(address, **settings) if has_own_client else hf
        await asyncio.gather(hold_briefly(client, key), hold_briefly(client, key))

    def serve(requests: int) -> None:
        for _ in range(requests):
            with closing(asyncio.new_event_loop()) as loop:
                loop.run_until_complete(contend())

    serve(3)
    before = count_resources()
    gc.disable()
    try:
        serve(20)
        block_until(lambda: count_resources(is_collected=False) <= before + 12)
    finally:
        gc.enable()
        asyncio.run(hf.status())  # discards the last closed loop
        gc.collect()


UNCLOSED_PROGRAM = """
import asyncio, logging, sys, holdfast, uvloop
# On a busy machine, debug mode reports slow callbacks, also on the client's private loop.
logging.getLogger("asyncio").addFilter(lambda record: not record.getMessage().startswith("Executing "))
address, stream = sys.argv[1], sys.argv[2] != "plain"
connect = lambda: holdfast.connect(address, stream=stream, timeout=60, ttl=120)
shared = connect()

async def main(hf=None):
    hf = hf or connect()
    async def work():
        async with hf.lock(sys.argv[3], wait=60):
            await hf.is_locked(sys.argv[3])
    await asyncio.gather(work(), work())

for factory in (asyncio.new_event_loop, uvloop.new_event_loop):
    for client in (None, shared):
        for ending in sys.argv[4:]:
            loop = factory()
            if ending == "runner":
                with asyncio.Runner(loop_factory=lambda: loop) as runner:
                    runner.run(main(client))
                continue
            loop.run_until_complete(main(client))
            assert "close" not in getattr(loop, "__dict__", ())
            if "stop" in ending:
                loop.stop()
            if "close" in ending:
                # In debug mode, aiohttp also logs its ResourceWarning for a stream that was just moving to the leader.
                loop.set_debug(False)
                loop.close()
"""


@pytest.mark.parametrize(
    "endings",
    [("runner", "none", "stop"), ("close", "runner", "stop and close")],
    ids=["open", "closed"],
)
def test_program_that_never_closes_its_client_exits_silently(address, store, key, endings):
    # The loops that the program leaves open are its own business.
    options = ["-X", "dev", "-W", "ignore:unclosed event loop", "-W", "ignore::DeprecationWarning"]
    if "close" in endings:  # only the garbage collector can close the sockets of a closed loop
        options += ["-W", "ignore::ResourceWarning"]
    command = [sys.executable, *options, "-c", UNCLOSED_PROGRAM, address, store, key, *endings]
    ended = subprocess.run(command, capture_output=True, text=True, timeout=240, check=False)  # noqa: S603 - our own script
    assert (ended.returncode, ended.stderr) == (0, "")


def test_program_that_never_closes_its_blocking_client_exits_silently(address, key):
    program = f"import holdfast\nhf = holdfast.connect_sync({address!r})\nfor _ in range(20):\n    with hf.lock({key!r}): pass"
    command = [sys.executable, "-X", "dev", "-c", program]
    ended = subprocess.run(command, capture_output=True, text=True, timeout=240, check=False)  # noqa: S603 - our own script
    assert (ended.returncode, ended.stderr) == (0, "")


def test_closing_a_loop_does_not_continue_the_tasks_of_the_application(hf, key):
    steps = []

    async def count() -> None:
        while True:
            steps.append(None)
            await asyncio.sleep(0)

    with asyncio.Runner() as runner:
        runner.run(hold_briefly(hf, key))
        runner.get_loop().create_task(count())
        hf._core.loop.clean_up_stopped_loop(is_last_chance=False)
        assert steps == []


@pytest.fixture
def copy_of(store: str) -> Callable[[Any], Any]:
    """Return a function that copies a client by pickling. A `memory://` client cannot be pickled, so that is simulated."""

    def copy(client: Any) -> Any:
        if store == "memory":
            return type(client)(dataclasses.replace(client._settings, is_copy=True))
        return pickle.loads(pickle.dumps(client))  # noqa: S301 - our own bytes

    return copy


def test_blocking_copies_share_threads_and_connections(observer, copy_of, key):
    def run_task(number: int) -> holdfast.Client:
        client = copy_of(observer)
        for _ in range(6):  # enough calls for a direct stream
            with client.lock(f"{key}/{number % 2}", wait=PATIENCE):
                pass
        return client

    with ThreadPoolExecutor(4) as pool:
        copies = list(pool.map(run_task, range(8)))
        before = count_resources()
        copies += pool.map(run_task, range(60))
        assert count_resources() < before + 30
    thread = copies[0]._thread._thread
    for each in copies:
        each.close()
    assert not thread.is_alive()


def test_holds_and_close_stay_with_each_blocking_copy(observer, copy_of, key):
    first, second, third = (copy_of(observer) for _ in range(3))
    assert first.acquire_lock(key)
    assert second.acquire_lock(key + "/2")
    assert not second.release_lock(key)
    with ThreadPoolExecutor(1) as pool:
        waiting = pool.submit(second.acquire_lock, key, None)
        block_until(lambda: observer.read_lock(key).queue_length == 1)
        second.close()
        assert isinstance(waiting.exception(PATIENCE), holdfast.ClientClosed)
    assert not third.is_locked(key + "/2")
    assert not third.acquire_lock(key)
    assert first.release_lock(key)
    first.close()
    third.close()
    with copy_of(observer) as later, later.lock(key):
        assert observer.is_locked(key)


def test_only_idle_copies_give_up_their_sessions(observer, copy_of, key, monkeypatch):
    monkeypatch.setattr(session, "IDLE_CHECK_SECONDS", 0.5)
    with copy_of(observer) as busy, copy_of(observer) as idle, busy.lock(key) as grant:
        for _ in range(2):
            with idle.lock(key + "/idle"):
                pass
            block_until(lambda: "sessions=0" in repr(idle))
        assert "sessions=1" in repr(busy)
        assert not grant.is_lost


def test_asynchronous_copies_share_connections_but_not_holds(hf, copy_of, key):
    copies = [copy_of(hf) for _ in range(50)]

    async def run_tasks() -> None:
        grant = await take(copies[0], key)
        before = count_resources()
        for each in copies[1:]:
            await hold_briefly(each, key + "/other")
        assert count_resources() < before + 30
        assert not await copies[1].release_lock(key)
        await copies.pop().aclose()
        assert await copies[1].is_locked(key)
        assert await copies[0].release_lock(grant)

    async def close_all() -> None:
        for each in copies:
            await each.aclose()

    for work in (run_tasks, run_tasks, close_all):
        asyncio.run(work())
