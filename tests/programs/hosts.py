"""The kinds of process in which a program runs.

A runner makes one call at a time, and returns its outcome: the handler's result, or the name of its error.
"""

import asyncio
import contextvars
import itertools
import threading
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass

POOL_THREADS = 3


class ThreadPool:
    """Runs blocking handlers on the threads of a pool, in turn. Nothing can interrupt them."""

    is_async = False
    can_interrupt = False

    def __init__(self):
        self._threads = itertools.cycle([ThreadPoolExecutor(1) for _ in range(POOL_THREADS)])

    def run(self, handler):
        try:
            return next(self._threads).submit(handler).result()
        except Exception as error:  # noqa: BLE001 - the test judges the outcome
            return type(error).__name__


class Greenlet:
    """Runs blocking handlers in the calling greenlet, in a process that gevent has patched."""

    is_async = False
    can_interrupt = True

    def __init__(self):
        import gevent  # the other hosts must run without it

        self._gevent = gevent
        self._caller = None

    def run(self, handler):
        self._caller = self._gevent.getcurrent()
        try:
            return handler()
        except self._gevent.Timeout:
            return "timed out"
        except self._gevent.GreenletExit:
            return "cancelled"
        except Exception as error:  # noqa: BLE001 - the test judges the outcome
            return type(error).__name__

    def time_out(self):
        self._gevent.kill(self._caller, self._gevent.Timeout())

    def cancel(self):
        self._gevent.kill(self._caller)


class TaskRunner:
    """Runs each asynchronous handler as a task under a time limit. A subclass provides the event loop."""

    is_async = True
    can_interrupt = True

    def __init__(self):
        self._task = None
        self._time_limit = None

    def time_out(self):
        loop = self._task.get_loop()
        loop.call_soon_threadsafe(self._time_limit.reschedule, loop.time())

    def cancel(self):
        self._task.get_loop().call_soon_threadsafe(self._task.cancel)

    async def call(self, handler):
        self._task = asyncio.current_task()
        try:
            async with asyncio.timeout(None) as self._time_limit:
                return await handler()
        except TimeoutError:
            return "timed out"
        except asyncio.CancelledError:
            return "cancelled"
        except Exception as error:  # noqa: BLE001 - the test judges the outcome
            return type(error).__name__


class OneLoop(TaskRunner):
    """An event loop that keeps running between the calls. They share a context, like the jobs of one worker task."""

    def __init__(self):
        super().__init__()
        self._context = contextvars.Context()
        self._loop = asyncio.new_event_loop()
        threading.Thread(target=self._loop.run_forever, daemon=True).start()

    def run(self, handler):
        async def call_in_context():
            return await asyncio.create_task(self.call(handler), context=self._context)

        return asyncio.run_coroutine_threadsafe(call_in_context(), self._loop).result()


class AsyncioRun(TaskRunner):
    def run(self, handler):
        return asyncio.run(self.call(handler))


class ClosedLoop(TaskRunner):
    """A new event loop for each call, which is closed without cancelling its tasks or ending its generators."""

    def run(self, handler):
        loop = asyncio.new_event_loop()
        try:
            return loop.run_until_complete(self.call(handler))
        finally:
            loop.close()


class AsyncToSync(TaskRunner):
    def run(self, handler):
        from asgiref.sync import async_to_sync  # the other hosts start faster without it

        return async_to_sync(self.call)(handler)


@dataclass(frozen=True)
class Host:
    """A runner, and the process around it."""

    runner: Callable
    python_options: tuple[str, ...] = ("-m",)
    """What precedes the worker's module on the command line."""
    forks: bool = False
    """Whether the calls run in the child of a process that has built the program, and that holds a lock meanwhile."""
    declares_late: bool = False
    """Whether the program is built only at its first call, while another thread is in the middle of a query."""
    allowed: tuple[str, ...] = ()
    """Patterns of the warnings that the manual announces for this host."""


HOSTS = {
    "one_loop": Host(OneLoop),
    "asyncio_run": Host(AsyncioRun),
    "closed_loop": Host(ClosedLoop, allowed=("ResourceWarning: [Uu]nclosed",)),
    "async_to_sync": Host(AsyncToSync),
    "thread_pool": Host(ThreadPool),
    "gevent": Host(Greenlet, python_options=("-m", "gevent.monkey", "--module")),
    "forked_threads": Host(ThreadPool, forks=True),
    "forked_loop": Host(OneLoop, forks=True),
    "late_on_threads": Host(ThreadPool, declares_late=True),
    "late_on_loop": Host(OneLoop, declares_late=True),
}
