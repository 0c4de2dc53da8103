"""Tests that the exception of a signal handler strands no key at the edge of a block, and that nothing else ends a block."""

from __future__ import annotations

import contextlib
import gc
import inspect
import itertools
import sys
import weakref
from functools import partial
from typing import TYPE_CHECKING, Any

import pytest
from sqlalchemy.orm import Session

import holdfast
from holdfast.contrib.mutex import Mutex
from interruption.blocking_sweeps import IGNORE_ABANDONED_OBJECTS
from kit.waiting import block_until

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator
    from types import FrameType

pytestmark = IGNORE_ABANDONED_OBJECTS

ADDRESS = "memory://block-edges"
_numbers = itertools.count()


class TimeLimitError(Exception):
    """What a handler of SIGALRM raises."""


@contextlib.contextmanager
def do_nothing() -> Iterator[None]:
    yield


MANAGERS: dict[str, Callable[[holdfast.Client, str], Any]] = {
    "lock": lambda hf, key: hf.lock(key),
    "shared": lambda hf, key: hf.shared(key),
    "semaphore": lambda hf, key: hf.semaphore(key, 2),
    "transaction": lambda hf, key: hf.lock(key, transaction=Session()),
    "campaign": lambda hf, key: hf.election(key).campaign(),
    "Mutex": Mutex,
    "locked": lambda hf, key: hf.locked(key)(do_nothing)(),
}


@pytest.fixture(scope="module")
def hf() -> Iterator[holdfast.Client]:
    with holdfast.connect_sync(ADDRESS, ttl=600) as client:
        yield client


@pytest.fixture
def key() -> str:
    return f"edges/{next(_numbers)}"


def interrupt(call: Callable[[], object], is_place: Callable[[FrameType], bool]) -> object:
    """Raise at the start of the first function for which `is_place` is true. Return the exception, or None if there is none."""

    def on_event(frame: FrameType, event: str, _: object) -> None:
        is_finalizer = frame.f_code.co_name == "__del__" or "weakref" in frame.f_code.co_filename
        if event == "call" and not is_finalizer and is_place(frame):
            raise TimeLimitError

    gc.disable()  # a finalizer would swallow the exception
    try:
        sys.setprofile(on_event)
        call()
    except TimeLimitError as error:
        return error
    finally:
        sys.setprofile(None)
        gc.enable()
    return None


def run_block(manager: Any, body: Callable[[], object] = tuple) -> None:
    with manager:
        body()


def interrupt_exit(manager: Any, body: Callable[[], object] = tuple) -> object:
    """Run a block, and raise at the first instruction of its exit."""
    has_run = []

    def call() -> None:
        with manager:
            try:
                body()
            finally:
                has_run.append(True)

    error = interrupt(call, lambda _: bool(has_run))
    assert error is not None
    return error


@pytest.mark.parametrize("kind", MANAGERS)
def test_interrupt_at_any_call_of_a_block_frees_the_key(
    hf: holdfast.Client, key: str, kind: str
) -> None:
    """The managers and the tracebacks stay alive, so the garbage collector cannot help."""
    run_block(MANAGERS[kind](hf, key))
    kept = {}
    for step in itertools.count():
        manager, calls = MANAGERS[kind](hf, f"{key}/{step}"), itertools.count()
        error = interrupt(lambda: run_block(manager), lambda _: next(calls) == step)  # noqa: B023 - called at once
        if next(calls) <= step:
            break
        kept[f"{key}/{step}"] = manager, error
    assert len(kept) > 20
    block_until(lambda: not any(map(hf.is_locked, kept)))
    with pytest.raises(LookupError):
        holdfast.current_grant()


@pytest.mark.parametrize("kind", MANAGERS)
def test_interrupted_exit_of_a_failed_body_frees_the_key(
    hf: holdfast.Client, key: str, kind: str
) -> None:
    manager = MANAGERS[kind](hf, key)
    error = interrupt_exit(manager, lambda: 1 / 0)
    block_until(lambda: not hf.is_locked(key))
    assert isinstance(error, TimeLimitError)


def test_interrupted_exit_keeps_the_checkpoint_and_leaves_the_lock_usable(
    hf: holdfast.Client, key: str
) -> None:
    lock = hf.lock(key, wait=50)
    lock.acquire().checkpoint("row 7")
    lock.release(failed=True)
    interrupt_exit(lock)
    with lock as grant:
        assert grant.previous_checkpoint.value == "row 7"


def test_interrupted_mutex_can_be_acquired_again(hf: holdfast.Client, key: str) -> None:
    mutex = Mutex(hf, key)
    interrupt_exit(mutex)
    assert mutex.acquire(timeout=50)
    mutex.release()


def test_interrupted_exit_of_an_inner_block_leaves_the_outer_one_held(
    hf: holdfast.Client, key: str
) -> None:
    lock = hf.lock(key, reentrant=True)
    with lock as grant:
        interrupt_exit(lock)
        assert grant.remaining() > 0.0
    assert not hf.is_locked(key)


def test_interrupted_exit_of_a_client_closes_it(hf: holdfast.Client, key: str) -> None:
    client = holdfast.connect_sync(ADDRESS, ttl=600)
    assert client.acquire_lock(key)
    interrupt_exit(client)
    block_until(lambda: not hf.is_locked(key))
    with pytest.raises(holdfast.ClientClosed):
        client.acquire_lock(key)
    client.close()


def test_exit_that_is_only_inspected_or_dropped_ends_no_block(
    hf: holdfast.Client, key: str
) -> None:
    lock = hf.lock(key)
    early = lock.__exit__
    with contextlib.ExitStack() as stack:
        grant = stack.enter_context(lock)
        stack.pop_all()
    assert early.__call__.__name__ == "__call__"
    assert len(inspect.signature(early).parameters) == 3
    del early
    gc.collect()
    assert grant.remaining() > 0.0
    lock.__exit__(None, None, None)
    assert not hf.is_locked(key)


def test_stored_exit_can_be_called_repeatedly(hf: holdfast.Client, key: str) -> None:
    lock = hf.lock(key)
    leave = lock.__exit__
    for _ in range(3):
        lock.__enter__()
        leave(None, None, None)
        assert not hf.is_locked(key)


@pytest.mark.parametrize("kind", MANAGERS)
def test_exit_that_is_wrapped_in_a_partial_ends_the_block(
    hf: holdfast.Client, key: str, kind: str
) -> None:
    """Starlette's `run_in_threadpool` wraps its function in this way."""
    manager = MANAGERS[kind](hf, key)
    manager.__enter__()
    leave = partial(manager.__exit__, None, None, None)
    assert hf.is_locked(key)
    leave()
    block_until(lambda: not hf.is_locked(key))


def test_block_leaves_no_cycle_that_keeps_its_lock_object(hf: holdfast.Client, key: str) -> None:
    lock = hf.lock(key)
    kept = weakref.ref(lock)
    run_block(lock)
    assert callable(lock.__exit__)
    del lock
    assert kept() is None


@pytest.mark.parametrize(
    "place", ["leave", "find_grant", "find_loss", "unregister", "send_release"]
)
async def test_interrupt_inside_the_entry_or_exit_of_an_async_block_frees_the_key(
    key: str, place: str
) -> None:
    def on_event(frame: FrameType, event: str, _: object) -> None:
        if event == "call" and frame.f_code.co_name == place:
            raise TimeLimitError

    async def run(lock: Any) -> None:
        sys.setprofile(on_event)
        try:
            async with lock:
                pass
        finally:
            sys.setprofile(None)

    async with holdfast.connect(ADDRESS, ttl=600) as client:
        lock = client.lock(key, wait=50)
        async with lock:
            pass
        with pytest.raises(TimeLimitError):
            await run(client.lock(key))
        async with lock as grant:
            assert not grant.is_lost


def test_block_in_a_generator_that_is_collected_in_a_cycle_frees_its_key():
    def hold(hf, cycle):
        with hf.lock("k"):
            yield cycle

    with holdfast.connect_sync("memory://collected-generator") as hf:
        cycle = []
        cycle.append(generator := hold(hf, cycle))
        next(generator)
        del generator, cycle
        gc.collect()
        assert hf.acquire_lock("k", wait=60)
