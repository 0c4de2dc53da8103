"""The client's thread pool for blocking work: calls of a store, DNS lookups and user callbacks.

Invariants:
* A pool continues after the main thread has ended. Those of `concurrent.futures`, and so asyncio's own, accept no work from then
  on, while other threads of the program still hold locks.
* Its threads are daemons, so that a hung server or callback does not keep the process from ending.
* A pool belongs to one process; a forked child creates its own.
* If a caller is cancelled, a running call finishes and a queued one is dropped.
* A pool refuses no call. The client's admission bounds the queue of a store's pool, and `SharedExecutor` bounds its own.
"""

from __future__ import annotations

import asyncio
import contextlib
import itertools
import queue
import sys
import threading
from concurrent.futures import Executor, Future
from contextvars import Context
from functools import partial
from typing import TYPE_CHECKING, Any, Final, cast

from holdfast.errors import ClientClosed
from holdfast.runtime import forks
from holdfast.runtime.work_queue import PipeQueue, WorkQueue, has_greenlets, new_work_queue

if TYPE_CHECKING:
    from collections.abc import Callable, Sequence


QUEUED_CALLS_MAX: Final = 10_000
"""The maximum number of calls queued in a `SharedExecutor`, sized for a client that loses all its locks at once."""
BLOCKING_CALLS_MAX: Final = 32
"""The length of the queue from which application threads stop adding to it directly, and go through the client's admission."""

_CALLBACKS: Final = "callbacks"
type _Reply = asyncio.Future[Any] | Future[Any] | queue.SimpleQueue[Any]
type _Job = tuple[Callable[[], Any], _Reply | None]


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


class ClientThread(threading.Thread):
    """A daemon thread of the client. It inherits no context variables, unlike other threads of free-threaded Python."""

    def __init__(self, work: Callable[[], object], name: str) -> None:
        super().__init__(target=Context().run, args=(work,), name=name, daemon=True)


def is_serving_calls() -> bool:
    """Return whether a client's calls depend on this thread, so that a finalizer that runs on it must not wait for one."""
    thread = threading.current_thread()
    return type(thread) is ClientThread and _CALLBACKS not in thread.name


class DaemonThreadPool:
    """A bounded pool of lazily started threads."""

    def __init__(
        self,
        name: str,
        count: int,
        at_end: Callable[[], object] = lambda: None,
        *,
        is_on_demand: bool = False,
        queue_class: Callable[[], WorkQueue[Any]] | None = None,
    ) -> None:
        """Create the pool. After `close`, the last thread to exit calls `at_end`; without threads, `close` calls it.

        Each call starts a thread until there are `count`; with `is_on_demand`, only a call that finds no idle thread does.
        """
        self._name = name
        self._count = count
        self._at_end = at_end
        self._is_on_demand = is_on_demand
        # Use no mutexes: a signal handler may re-enter the pool at any point.
        self._unfinished: set[_Reply] = set()
        self._exits = itertools.count(1)
        self._has_greenlets = has_greenlets()
        standard = queue_class or (queue.Queue if self._has_greenlets else queue.SimpleQueue)
        self.queue: WorkQueue[_Job | None] = new_work_queue(standard)
        self.started: int = 0
        self._is_closed = False

    def submit[T](self, work: Callable[[], T]) -> asyncio.Future[T]:
        """Queue `work` and return its future on the running event loop. A closed pool raises `ClientClosed`."""
        self.require_open()
        done: asyncio.Future[T] = asyncio.get_running_loop().create_future()
        self.enqueue(work, done)
        return done

    def enqueue[T](self, work: Callable[[], T], done: asyncio.Future[T] | Future[T]) -> None:
        """Queue `work` for a pool thread, which sets its result or exception on the future `done`."""
        self._unfinished.add(done)  # first, so that two callers cannot count on one idle thread
        if not self._is_on_demand or len(self._unfinished) > self.started:
            self.add_thread()
        self.queue.put((work, done))

    def require_open(self) -> None:
        """Raise `ClientClosed` if the pool is closed."""
        if self._is_closed:
            raise ClientClosed("the client was closed")

    def run_soon(self, work: Callable[[], None]) -> None:
        """Queue `work`, which reports its own outcome and must not raise. This starts no thread. A signal handler may call it."""
        self.queue.put((work, None))

    def add_thread(self) -> None:
        """Start another thread, unless the pool has all of them. Raise `RuntimeError` if the first one cannot start."""
        if self.started >= self._count:
            return
        self.started += 1
        try:
            name = f"holdfast: {self._name} {self.started}"
            ClientThread(self._run_worker, name).start()
        except BaseException as error:
            self.started -= 1
            # An exiting process starts no thread, but the existing ones can still do the work.
            if not (isinstance(error, RuntimeError) and self.started):
                raise

    @property
    def is_ready(self) -> bool:
        """Whether `run_blocking` may be called: the pool is open, its queue has room, and all its workers run as OS threads."""
        is_running = self.started == self._count and not self._is_closed
        return is_running and not self._has_greenlets and self.queue.qsize() < BLOCKING_CALLS_MAX

    def run_blocking[T](self, work: Callable[[], T], seconds: float) -> T | BaseException:
        """Run `work` on a pool thread, wait for it, and return its result or its exception. Safe in a signal handler.

        If `seconds` pass first, return a `TimeoutError`. In that case `work` may still run.
        """
        reply: queue.SimpleQueue[T | BaseException] = queue.SimpleQueue()
        self.queue.put((work, reply))
        return wait_for_reply(reply, seconds)

    def close(self) -> None:
        """Let the threads exit after the queued work, without waiting for them."""
        if not self._is_closed:
            self._is_closed = True
            if self.started == 0:
                self._at_end()
            for _ in range(self.started):
                self.queue.put(None)

    def _run_worker(self) -> None:
        while (job := self.queue.get()) is not None:
            self._run_job(*job)
            del job  # allow garbage collection while idle
        if next(self._exits) == self.started:  # none starts after `close`
            if isinstance(self.queue, PipeQueue):
                self.queue.release_pipe()
            self._at_end()

    def _run_job(self, work: Callable[[], Any], done: _Reply | None) -> None:
        if done is None:
            work()
            return
        if (isinstance(done, asyncio.Future) and done.cancelled()) or (
            isinstance(done, Future) and not done.set_running_or_notify_cancel()
        ):
            self._unfinished.discard(done)
            return
        try:
            result, error = work(), None
        except BaseException as caught:  # noqa: BLE001 - handed to the caller, whatever it is
            result, error = None, caught
        self._unfinished.discard(done)
        if isinstance(done, asyncio.Future):
            with contextlib.suppress(RuntimeError):  # the loop is closed, so no caller waits
                done.get_loop().call_soon_threadsafe(_resolve_future, done, result, error)
        elif isinstance(done, Future):
            _resolve_future(done, result, error)
        else:
            done.put(result if error is None else error)
        del work, done, result, error  # the error's traceback refers to this frame


def wait_for_reply[T](reply: queue.SimpleQueue[T], seconds: float) -> T | TimeoutError:
    """Return the item of `reply`, or a `TimeoutError` if none comes within `seconds`."""
    try:
        return reply.get(timeout=seconds)
    except queue.Empty:
        return TimeoutError(f"no response within {seconds:.3g} s")


def deliver_outcomes(
    outcomes: Sequence[tuple[asyncio.Future[Any] | queue.SimpleQueue[Any], object]],
) -> None:
    """Give each reply its result or exception, from any thread. The futures must share one event loop, which is woken once."""
    for_loop = []
    for reply, outcome in outcomes:
        if isinstance(reply, asyncio.Future):
            for_loop.append((reply, outcome))
        else:
            reply.put(outcome)
    if for_loop:
        with contextlib.suppress(RuntimeError):  # the loop is closed, so no caller waits
            for_loop[0][0].get_loop().call_soon_threadsafe(_resolve_futures, for_loop)


def _resolve_futures(outcomes: Sequence[tuple[asyncio.Future[Any], object]]) -> None:
    for done, outcome in outcomes:
        _resolve_future(done, outcome, outcome if isinstance(outcome, BaseException) else None)


def _resolve_future(
    done: asyncio.Future[Any] | Future[Any], result: object, error: BaseException | None
) -> None:
    if done.cancelled():
        return
    if error is None:
        done.set_result(result)
    else:
        done.set_exception(error)


class SharedExecutor(Executor):
    """An executor for all clients of a process, which starts up to `count` threads on demand and never shuts down."""

    def __init__(self, name: str, count: int) -> None:
        self._name = name
        # `SimpleQueue` is re-entrant, which calls from finalizers need.
        self._pool = forks.ProcessLocal(
            partial(DaemonThreadPool, name, count, is_on_demand=True, queue_class=queue.SimpleQueue)
        )

    def prestart_thread(self) -> None:
        """Start one worker thread in advance, because Python cannot start threads during shutdown."""
        if not (pool := self._pool.get()).started:
            pool.add_thread()

    def submit[**P, T](
        self, work: Callable[P, T], /, *args: P.args, **kwargs: P.kwargs
    ) -> Future[T]:
        """Queue `work` and return its future. Raise `RuntimeError` if the queue is full or no thread can be started."""
        pool = self._pool.get()
        if pool.queue.qsize() >= QUEUED_CALLS_MAX:
            raise RuntimeError(
                f"thread pool {self._name!r} is overloaded: {QUEUED_CALLS_MAX} calls wait in its queue"
            )
        done: Future[T] = Future()
        pool.enqueue(partial(work, *args, **kwargs), done)
        return done


DNS_EXECUTOR: Final = SharedExecutor("names", 16)
"""The default executor of the client's event loops, mainly for DNS. Each hanging lookup occupies one thread."""
CALLBACK_EXECUTOR: Final = SharedExecutor(_CALLBACKS, 32)
"""The executor for user callbacks such as `on_lost`, which may block indefinitely."""
LATE_EXECUTOR: Final = SharedExecutor(f"late {_CALLBACKS}", 32)
"""Stands in for the default executor of the application's event loops after the main thread has ended. It may run user code."""
