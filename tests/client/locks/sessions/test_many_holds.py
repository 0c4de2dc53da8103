"""The cost of an acquire does not grow with the number of locks that its caller holds.

The tests count the lines of Python that the calling thread executes, so the machine's load has no effect.
"""

from __future__ import annotations

import contextlib
import sys
from typing import TYPE_CHECKING, Any

import pytest

import holdfast

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator

MANY = 400
WARM_UP = 290
"""The calls after which the bounded lists of a context are full."""
SHARED_LOCKS: dict[str, Callable[..., Any]] = {
    "permit": lambda hf, **options: hf.semaphore("k", 1000, **options),
    "reader": lambda hf, **options: hf.shared("k", **options),
}


@contextlib.contextmanager
def count_lines(counts: list[int]) -> Iterator[None]:
    def trace(frame: object, event: str, argument: object) -> Any:
        counts[-1] += event == "line"
        return trace

    counts.append(0)
    earlier = sys.gettrace()
    sys.settrace(trace)
    try:
        yield
    finally:
        sys.settrace(earlier)


def assert_constant(counts: list[int]) -> None:
    """Compare the cheapest of some calls, because a single one may include a renewal or a garbage collection."""
    assert min(counts[-10:]) < min(counts[WARM_UP : WARM_UP + 10]) + 50


@pytest.mark.parametrize("is_block", [False, True])
@pytest.mark.parametrize("kind", SHARED_LOCKS)
async def test_shared_lock_costs_a_task_the_same_however_many_it_has(
    kind: str, is_block: bool
) -> None:
    counts: list[int] = []
    async with holdfast.connect("memory://many-holds") as hf, contextlib.AsyncExitStack() as stack:
        for _ in range(MANY):
            lock = SHARED_LOCKS[kind](hf, wait=5)
            with count_lines(counts):
                await (stack.enter_async_context(lock) if is_block else lock.acquire())
            if not is_block:
                stack.push_async_callback(lock.release)
    assert_constant(counts)


@pytest.mark.parametrize("kind", SHARED_LOCKS)
def test_shared_lock_costs_a_thread_the_same_however_many_it_has(kind: str) -> None:
    counts: list[int] = []
    with holdfast.connect_sync("memory://many-holds") as hf, contextlib.ExitStack() as stack:
        for _ in range(MANY):
            lock = SHARED_LOCKS[kind](hf, wait=5)
            with count_lines(counts):
                lock.acquire()
            stack.callback(lock.release)
    assert_constant(counts)


def test_acquire_costs_the_same_after_the_caller_has_waited_for_its_own_lock() -> None:
    counts: list[int] = []
    with holdfast.connect_sync("memory://many-holds") as hf, contextlib.ExitStack() as stack:
        (first := hf.lock("twice")).acquire()
        stack.callback(first.release)
        with pytest.raises(holdfast.NotAcquired):
            hf.lock("twice").acquire(wait=0.01)
        for number in range(MANY):
            lock = hf.lock(f"jobs/{number}")
            with count_lines(counts):
                lock.acquire()
            stack.callback(lock.release)
    assert_constant(counts)


@pytest.mark.parametrize("kind", SHARED_LOCKS)
def test_writer_is_refused_under_its_own_nested_shared_lock(kind: str) -> None:
    with (
        holdfast.connect_sync("memory://many-holds") as hf,
        hf.lock("outer"),
        SHARED_LOCKS[kind](hf),
        pytest.raises(holdfast.NotAcquired, match="held by the caller itself"),
    ):
        hf.lock("k", wait=None).acquire()


async def test_released_shared_locks_leave_nothing_in_the_indexes() -> None:
    async with holdfast.connect("memory://many-holds") as hf:
        reader = hf.shared(["a", "b"], reentrant=True)
        async with hf.semaphore("k", 2), hf.semaphore("k", 2), reader:
            await reader.acquire()
            await reader.release()
        holds = hf._current_core().holds
        assert (holds._shared, holds._shared_acquires, holds._by_holder) == ({}, {}, {})
