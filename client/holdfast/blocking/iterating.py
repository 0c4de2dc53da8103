"""Blocking iteration over the asynchronous iterators of the client."""

from __future__ import annotations

from collections.abc import AsyncGenerator
from typing import TYPE_CHECKING, TypeVar

from holdfast.runtime import forks
from holdfast.runtime.durations import Duration, to_seconds

if TYPE_CHECKING:
    from collections.abc import AsyncIterator, Iterator

    from holdfast.blocking.loop_thread import LoopThread

T = TypeVar("T")


class EndOfIteration:
    """The sentinel for the end of an iteration. None cannot serve, because election observers yield it."""


async def next_with_timeout(
    thread: LoopThread, items: AsyncIterator[T], seconds: float | None
) -> T | EndOfIteration:
    """Return the next item of an asynchronous iterator, or the end sentinel on exhaustion or after `seconds`."""
    try:
        if seconds is None:
            return await anext(items)
        async with thread.core.requester.clock.timeout(seconds):
            return await anext(items)
    except (StopAsyncIteration, TimeoutError):
        return EndOfIteration()


def iterate_blocking(
    _client: object, thread: LoopThread, items: AsyncIterator[T], timeout: float | None = None
) -> Iterator[T]:
    """Iterate synchronously over an asynchronous generator, and close it afterwards.

    The iterator keeps `_client` alive, whose garbage collection would stop `thread`.
    """
    try:
        while not isinstance(
            item := thread.run_coroutine(next_with_timeout(thread, items, timeout)), EndOfIteration
        ):
            yield item
    finally:
        if not thread.is_in_this_process:
            forks.prevent_garbage_collection(items)
        elif not thread.is_stopped:
            thread.run_coroutine(_close_generator(items))


async def _close_generator(items: AsyncIterator[T]) -> None:
    if isinstance(items, AsyncGenerator):
        await items.aclose()


def check_timeout(timeout: Duration | None) -> float | None:
    """Return `timeout` in seconds; raise `ValueError` if it is negative."""
    timeout = to_seconds(timeout)
    if timeout is not None and not timeout >= 0:
        raise ValueError(f"timeout must be None or a number of seconds, 0 or more; got {timeout!r}")
    return timeout
