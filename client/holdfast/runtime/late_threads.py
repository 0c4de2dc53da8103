"""Replacements for the thread pools of `concurrent.futures`, which stop working when the main thread ends.

    time 0  a script starts its worker threads, and its main thread reaches the end
    time 1  every `ThreadPoolExecutor` refuses new work, also the default executor of each event loop
    time 2  a worker takes a lock, and asyncio cannot look up the store's host name

From time 1 on, Python also refuses the first import of `ThreadPoolExecutor`. So no module of the client imports that name at its
top, and `import holdfast` loads it in advance for the libraries that do, such as redis-py.
"""

from __future__ import annotations

import asyncio
import queue
import threading
from concurrent import futures
from contextvars import copy_context
from functools import partial
from typing import TYPE_CHECKING, Any, Final

from holdfast.runtime.threads import LATE_EXECUTOR

if TYPE_CHECKING:
    from collections.abc import Awaitable, Callable


_REFUSALS: Final = (
    "cannot schedule new futures after interpreter shutdown",
    "can't register atexit after shutdown",
)
"""The messages of the `RuntimeError` with which Python refuses work for a pool, and the import of the pool's class."""


async def call_on_thread[**P, T](work: Callable[P, T], /, *args: P.args, **kwargs: P.kwargs) -> T:
    """Call `work` like `asyncio.to_thread`, but on a thread of the client if the main thread has ended."""
    loop, call = asyncio.get_running_loop(), partial(copy_context().run, work, *args, **kwargs)
    try:
        running = loop.run_in_executor(None, call)
    except RuntimeError as error:
        if not _is_refusal(error):
            raise
        running = loop.run_in_executor(LATE_EXECUTOR, call)
    return await running


async def connect_with_lookup[T](connect: Callable[[], Awaitable[T]]) -> T:
    """Await a library's `connect`, which looks a host name up on the running loop's default executor.

    If that executor refuses the lookup because the main thread has ended, give the loop one that works, and connect again.
    """
    try:
        return await connect()
    except Exception as error:
        # redis-py wraps the refusal in its own error.
        if not (_is_refusal(error) or _is_refusal(error.__cause__)):
            raise
    asyncio.get_running_loop().set_default_executor(_create_default_executor())
    return await connect()


def _is_refusal(error: BaseException | None) -> bool:
    return isinstance(error, RuntimeError) and str(error) in _REFUSALS


def _create_default_executor() -> futures.ThreadPoolExecutor:
    class LateExecutor(futures.ThreadPoolExecutor):  # `set_default_executor` accepts no other class
        def submit[**P, T](
            self, work: Callable[P, T], /, *args: P.args, **kwargs: P.kwargs
        ) -> futures.Future[T]:
            return LATE_EXECUTOR.submit(work, *args, **kwargs)

    return LateExecutor()


class WorkerThreads(futures.Executor):
    """Up to `count` ordinary threads for one `with` block, which starts them on demand and waits for them at its end."""

    def __init__(self, count: int, name: str) -> None:
        self._count = count
        self._name = name
        self._threads: list[threading.Thread] = []
        self._idle = threading.Semaphore(0)
        self._jobs: queue.Queue[tuple[Callable[[], Any], futures.Future[Any]] | None] = (
            queue.Queue()
        )

    def submit[**P, T](
        self, work: Callable[P, T], /, *args: P.args, **kwargs: P.kwargs
    ) -> futures.Future[T]:
        """Queue `work` and return its future. Only the thread that runs the block may call this."""
        if not self._idle.acquire(blocking=False) and len(self._threads) < self._count:
            thread = threading.Thread(target=self._serve, name=f"{self._name}_{len(self._threads)}")
            thread.start()
            self._threads.append(thread)
        done: futures.Future[T] = futures.Future()
        done.set_running_or_notify_cancel()
        self._jobs.put((partial(work, *args, **kwargs), done))
        return done

    def __exit__(self, *_: object) -> None:
        self._jobs.put(None)
        for thread in self._threads:
            thread.join()

    def _serve(self) -> None:
        while (job := self._jobs.get()) is not None:
            work, done = job
            try:
                report = partial(done.set_result, work())
            except BaseException as error:  # noqa: BLE001 - handed to the caller, whatever it is
                report = partial(done.set_exception, error)
            self._idle.release()  # first, so that the caller's next job finds this thread
            report()
        self._jobs.put(None)  # for the next thread, even one whose start was interrupted
