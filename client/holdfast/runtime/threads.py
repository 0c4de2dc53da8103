"""Thread pools for blocking work: DNS lookups and user callbacks.

Invariants:
* They continue after the main thread has ended. Those of `concurrent.futures`, and so asyncio's own, accept no work from then on,
  while other threads of the program still hold locks.
* They belong to one process; a forked child starts its own.
* They are daemons, so that a callback that hangs does not keep the process from ending.
* Both their number and their queue are limited.
"""

from __future__ import annotations

import sys
import threading
from collections import deque
from concurrent.futures import Executor, Future
from queue import SimpleQueue
from typing import TYPE_CHECKING, Any, Final, ParamSpec, TypeVar, cast

from holdfast.runtime import forks
from holdfast.runtime.work_queue import WorkQueue, new_work_queue

if TYPE_CHECKING:
    from collections.abc import Callable

P = ParamSpec("P")
T = TypeVar("T")

QUEUED_CALLS_MAX: Final = 10_000
"""The maximum number of calls queued for a thread pool, sized for a client that loses all its locks at once."""


def is_patched_by_gevent() -> bool:
    """Return whether gevent has patched the modules that an event loop thread needs. This does not import gevent."""
    monkey = sys.modules.get("gevent.monkey")
    return monkey is not None and any(
        monkey.is_module_patched(name) for name in ("threading", "socket", "selectors")
    )


def new_caller_local() -> threading.local:
    """Create storage that is local to each thread, or to each greenlet if gevent has patched the program by now."""
    if not is_patched_by_gevent():
        return threading.local()
    from gevent.local import local

    return cast("threading.local", local())


class DaemonThreadPool(Executor):
    """An executor that starts up to `count_max` daemon threads on demand and never shuts down."""

    def __init__(self, name: str, count_max: int) -> None:
        self._name = name
        self._count_max = count_max
        self._reset_after_fork()
        forks.register_for_fork_reset(self)

    def _reset_after_fork(self) -> None:
        """Reset the pool to no threads and an empty queue, as a forked child needs."""
        # Use no mutexes: a signal handler may re-enter the pool at any point.
        self._queue: WorkQueue[tuple[Future[Any], Callable[[], Any]]] = new_work_queue(SimpleQueue)
        self._idle: deque[None] = deque()  # an item for each thread that waits for work
        self._threads: list[threading.Thread] = []

    def prestart_thread(self) -> None:
        """Start one worker thread in advance, because Python cannot start threads during shutdown."""
        forks.count_forks()
        if not self._threads:
            self._start_thread_if_below_max()
            self._idle.append(None)

    def submit(self, work: Callable[P, T], /, *args: P.args, **kwargs: P.kwargs) -> Future[T]:
        """Queue `work` and return its future. Raise `RuntimeError` if the queue is full or no thread can be started."""
        forks.count_forks()
        if self._queue.qsize() >= QUEUED_CALLS_MAX:
            raise RuntimeError(
                f"thread pool {self._name!r} is overloaded: {QUEUED_CALLS_MAX} calls wait in its queue"
            )
        try:
            self._idle.pop()
        except IndexError:
            self._start_thread_if_below_max()
        done: Future[T] = Future()
        self._queue.put((done, lambda: work(*args, **kwargs)))
        return done

    def _start_thread_if_below_max(self) -> None:
        if len(self._threads) >= self._count_max:
            return
        name = f"holdfast: {self._name} {len(self._threads) + 1}"
        thread = threading.Thread(target=self._run_worker, name=name, daemon=True)
        try:
            thread.start()
        except RuntimeError:  # the process is exiting; use the existing threads
            if not self._threads:
                raise
        else:
            self._threads.append(thread)

    def _run_worker(self) -> None:
        pending, idle = self._queue, self._idle
        while True:
            done, work = pending.get()
            if done.set_running_or_notify_cancel():
                try:
                    result = work()
                except BaseException as error:  # noqa: BLE001 - handed to the caller, whatever it is
                    done.set_exception(error)
                else:
                    done.set_result(result)
                    del result
            del done, work  # allow garbage collection while idle
            idle.append(None)


DNS_EXECUTOR: Final = DaemonThreadPool("names", 16)
"""The default executor of the client's event loops, mainly for DNS. Each hanging lookup occupies one thread."""
CALLBACK_EXECUTOR: Final = DaemonThreadPool("callbacks", 32)
"""The thread pool for user callbacks such as `on_lost`, which may block indefinitely."""
