"""Blocking iteration over the asynchronous iterators of the client.

The event loop only waits for an item, and the calling thread takes it. Otherwise an interruption could lose the item:

    time 0  the loop takes an item, and hands it to the waiting thread
    time 1  Ctrl-C ends the thread's wait, before it has received the item
    time 2  the program iterates again, and gets the item after that one

Invariant: an iterator that is open during a fork belongs to the parent. The child neither uses it (`ClientClosed`) nor closes it.
"""

from __future__ import annotations

import asyncio
from collections.abc import Generator
from typing import TYPE_CHECKING, Any, NoReturn, cast

from holdfast.runtime import forks
from holdfast.runtime.durations import Duration, to_seconds

if TYPE_CHECKING:
    from collections.abc import AsyncIterator, Awaitable, Callable

    from holdfast.api.blocking.loop_thread import LoopThread
    from holdfast.runtime.iterators import ResumableIterator


class SerialCalls:
    """Runs the calls of one iterator on the event loop thread. A call begins after an interrupted one has finished its cleanup."""

    def __init__(self, thread: LoopThread) -> None:
        self._thread = thread
        self._running: asyncio.Task[Any] | None = None

    def run[T](self, call: Callable[[], Awaitable[T]], seconds: float | None = None) -> T | None:
        """Return the result of `call`, or cancel it and return None after `seconds`."""
        return self._thread.run_coroutine(self._run_in_turn(call, seconds))

    async def _run_in_turn[T](
        self, call: Callable[[], Awaitable[T]], seconds: float | None
    ) -> T | None:
        while self._running is not None and self._running.cancelling():
            await asyncio.wait([self._running])
        self._running = asyncio.current_task()
        try:
            return await self._run_with_timeout(call, seconds)
        finally:
            self._running = None

    async def _run_with_timeout[T](
        self, call: Callable[[], Awaitable[T]], seconds: float | None
    ) -> T | None:
        if seconds is None:
            return await call()
        try:
            async with self._thread.core.requester.clock.timeout(seconds):
                return await call()
        except TimeoutError:
            return None


class BlockingIterator[T](Generator[T]):
    """The blocking form of a `ResumableIterator`. After an exception or a `timeout`, iterating again continues."""

    def __init__(
        self,
        client: object,
        thread: LoopThread,
        items: AsyncIterator[T],
        timeout: float | None = None,
    ) -> None:
        self._client = client  # its garbage collection would stop the thread
        self._thread = thread
        self._calls = SerialCalls(thread)
        self._items = cast("ResumableIterator[T]", items)  # the public signatures hide that class
        self._timeout = timeout
        self._has_ended = False
        forks.register_for_fork_reset(self)

    def _reset_after_fork(self) -> None:
        """Keep a forked child from garbage-collecting, and so closing, the parent's connection."""
        forks.prevent_garbage_collection(self._items)

    def __next__(self) -> T:
        if self._has_ended:
            raise StopIteration
        has_item = self._calls.run(self._items.wait_for_item, self._timeout)
        if has_item:
            return self._items.take_item()
        if has_item is not None:
            self._end()
        raise StopIteration

    def close(self) -> None:
        """End the iteration, and free its connection."""
        if self._thread.is_in_this_process and not self._thread.is_stopped:
            self._calls.run(self._items.aclose)
        self._end()

    def send(self, _: None, /) -> T:
        """Return the next item, as a generator does."""
        return next(self)

    def throw(self, error: Any, *_: object) -> NoReturn:
        """End the iteration and raise `error`, as a generator does."""
        self.close()
        raise error

    def _end(self) -> None:
        self._has_ended = True
        self._client = None


def check_timeout(timeout: Duration | None) -> float | None:
    """Return `timeout` in seconds; raise `ValueError` if it is negative."""
    timeout = to_seconds(timeout)
    if timeout is not None and not timeout >= 0:
        raise ValueError(f"timeout must be None or a number of seconds, 0 or more; got {timeout!r}")
    return timeout
