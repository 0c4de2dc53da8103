"""A small pool of threads for the blocking calls of one client.

The client's admission bounds the queue, so no call is refused here. The threads are daemons, so that a hung server cannot keep the
process alive. If a caller is cancelled, a running call finishes and a queued one is dropped.
"""

from __future__ import annotations

import asyncio
import itertools
import queue
import threading
from typing import TYPE_CHECKING, Any, Final, TypeAlias, TypeVar

from holdfast.errors import ClientClosed
from holdfast.runtime.work_queue import WorkQueue, has_greenlets, new_work_queue

if TYPE_CHECKING:
    from collections.abc import Callable

T = TypeVar("T")

BLOCKING_CALLS_MAX: Final = 32
"""The length of the queue from which application threads stop adding to it directly, and go through the client's admission."""


_Job: TypeAlias = "tuple[Callable[[], Any], asyncio.Future[Any] | queue.SimpleQueue[Any]]"


class StoreThreadPool:
    """A bounded pool of lazily started threads whose results are awaited on an event loop."""

    def __init__(
        self, name: str, count: int, at_end: Callable[[], object], *, is_on_demand: bool = False
    ) -> None:
        """Create the pool. After `close`, the last thread to exit calls `at_end`; without threads, `close` calls it.

        Each call starts a thread until there are `count`; with `is_on_demand`, only a call that finds no idle thread does.
        """
        self._is_on_demand = is_on_demand
        self._unfinished: set[object] = set()
        self._name = name
        self._count = count
        self._at_end = at_end
        self._exits = itertools.count(1)
        self._has_greenlets = has_greenlets()
        standard = queue.Queue if self._has_greenlets else queue.SimpleQueue
        self._queue: WorkQueue[_Job | None] = new_work_queue(standard)
        self._started = 0
        self._is_closed = False

    def submit(self, work: Callable[[], T]) -> asyncio.Future[T]:
        """Queue `work` for a pool thread and return its future. A closed pool raises `ClientClosed`."""
        if self._is_closed:
            raise ClientClosed("the client was closed")
        if not self._is_on_demand or len(self._unfinished) >= self._started:
            self.add_thread()
        done: asyncio.Future[T] = asyncio.get_running_loop().create_future()
        self._unfinished.add(done)
        self._queue.put((work, done))
        return done

    def add_thread(self) -> None:
        """Start another thread, unless the pool has all of them."""
        if self._started < self._count:
            self._started += 1
            name = f"holdfast: {self._name} {self._started}"
            threading.Thread(target=self._run_worker, name=name, daemon=True).start()

    @property
    def is_ready(self) -> bool:
        """Whether `run_blocking` may be called: the pool is open, its queue has room, and all its workers run as OS threads."""
        is_running = self._started == self._count and not self._is_closed
        return is_running and not self._has_greenlets and self._queue.qsize() < BLOCKING_CALLS_MAX

    def run_blocking(self, work: Callable[[], T], seconds: float) -> T | BaseException:
        """Run `work` on a pool thread, wait for it, and return its result or its exception. Safe in a signal handler.

        If `seconds` pass first, return a `TimeoutError`. In that case `work` may still run.
        """
        reply: queue.SimpleQueue[T | BaseException] = queue.SimpleQueue()
        self._queue.put((work, reply))
        try:
            return reply.get(timeout=seconds)
        except queue.Empty:
            return TimeoutError(f"no response within {seconds:.3g} s")

    def close(self) -> None:
        """Let the threads exit after the queued work, without waiting for them."""
        if not self._is_closed:
            self._is_closed = True
            if self._started == 0:
                self._at_end()
            for _ in range(self._started):
                self._queue.put(None)

    def _run_worker(self) -> None:
        while (item := self._queue.get()) is not None:
            work, done = item
            if isinstance(done, asyncio.Future) and done.cancelled():
                self._unfinished.discard(done)
                continue
            try:
                result, error = work(), None
            except BaseException as caught:  # noqa: BLE001 - handed to the caller, whatever it is
                result, error = None, caught
            self._unfinished.discard(done)
            try:
                if isinstance(done, asyncio.Future):
                    done.get_loop().call_soon_threadsafe(_resolve_future, done, result, error)
                else:
                    done.put(result if error is None else error)
            except RuntimeError:
                continue  # the loop is closed: no caller waits
            finally:
                del item, work, done, result, error
        if next(self._exits) == self._started:  # none starts after `close`
            self._at_end()


def _resolve_future(done: asyncio.Future[Any], result: object, error: BaseException | None) -> None:
    if done.cancelled():
        return
    if error is None:
        done.set_result(result)
    else:
        done.set_exception(error)
