"""Threads of the operating system, in a program whose `threading` module gevent may have patched.

There the client's threads are greenlets of one native thread, and a call that waits in C stops them all:

    time 0  a pool thread sends a statement through psycopg2, and the connection goes silent
    time 1  its deadline passes, but the thread that enforces deadlines cannot run
    time 2  the lease ends, but the event loop can neither renew it nor call `on_lost`

So such a call goes to a native thread, while its greenlet waits. Only the call goes there: the locks and sockets of gevent, on
which SQLAlchemy's pool and PyMySQL then depend, are not reliable across native threads.

A call that yields to gevent stays in its greenlet, because it would give the native thread a hub of its own. No thread may be
inside a hub when the interpreter ends:

    time 0  a native thread switches to its hub, which replaces a part of that thread's stack
    time 1  the interpreter begins to end, and stops each other thread as soon as that asks for the GIL
    time 2  the C library unwinds the replaced stack, and the process dies of a segmentation fault
"""

from __future__ import annotations

import importlib
import sys
import weakref
from contextvars import copy_context
from typing import TYPE_CHECKING, Any, Final, Protocol

from holdfast.runtime.boot_clock import boot_seconds

if TYPE_CHECKING:
    from collections.abc import Callable


LOOP_END_SECONDS: Final = 1.0
"""How long `destroy_hub` waits for the hub's loop to return. An idle loop returns at once, unless the machine is busy."""
WORKER_POLL_SECONDS: Final = 0.001
"""The interval at which `destroy_hub` checks whether the threads of the hub's pool have finished."""

_workers: Final[weakref.WeakKeyDictionary[object, weakref.WeakSet[Any]]] = (
    weakref.WeakKeyDictionary()
)
"""For each hub, the greenlets of the pool threads that have run a call."""


class Caller(Protocol):
    """A way to make a call that may wait in C, either in place or on a native thread."""

    def __call__[T](self, work: Callable[..., T], /, *arguments: Any, **named: Any) -> T:
        """Call `work` with the arguments, and return its result or raise its error."""


def are_threads_greenlets() -> bool:
    """Return whether gevent has patched the `threading` module."""
    monkey = sys.modules.get("gevent.monkey")
    return monkey is not None and bool(monkey.is_module_patched("threading"))


def get_unpatched(module: str, name: str) -> Any:
    """Return a function of the standard library as it is without gevent's patches."""
    if (monkey := sys.modules.get("gevent.monkey")) is not None:
        return monkey.get_original(module, name)
    return getattr(importlib.import_module(module), name)


def call_in_place[T](work: Callable[..., T], /, *arguments: Any, **named: Any) -> T:
    """Call `work` on the current thread or greenlet."""
    return work(*arguments, **named)


def build_caller(waits_in_c: Callable[[], bool]) -> Caller:
    """Return a caller that uses a native thread under gevent, but only for calls before which `waits_in_c` returns True."""
    if not are_threads_greenlets():
        return call_in_place

    def call[T](work: Callable[..., T], /, *arguments: Any, **named: Any) -> T:
        if waits_in_c():
            return call_on_native_thread(work, *arguments, **named)
        return work(*arguments, **named)

    return call


def call_on_native_thread[T](work: Callable[..., T], /, *arguments: Any, **named: Any) -> T:
    """Call `work` in the caller's context, and let other greenlets run even while it waits in C.

    This is for the client's own threads, which nothing interrupts. An interrupted caller would leave `work` running.
    """
    if not are_threads_greenlets():
        return work(*arguments, **named)
    import gevent

    hub = gevent.get_hub()
    pool = hub.threadpool
    if not _ensure_thread(pool):
        return work(*arguments, **named)
    results: list[T] = []
    errors: list[BaseException] = []

    def run() -> object:
        try:
            results.append(work(*arguments, **named))
        except BaseException as error:  # noqa: BLE001 - raised below; the pool would also print it
            errors.append(error)
        return gevent.getcurrent()

    worker = pool.spawn(copy_context().run, run).get()
    _workers.setdefault(hub, weakref.WeakSet()).add(worker)
    if errors:
        raise errors.pop()
    return results.pop()


def destroy_hub(hub: Any, seconds: float) -> None:
    """Destroy the current thread's `hub`, and wait up to `seconds` until the threads of its pool have finished.

    A call may have given such a thread a hub, for example in a hook of the application. The thread enters that hub once more to
    destroy it, and gevent does not wait for that.
    """
    # A hub that is destroyed before its loop has returned stays in memory, and with it the client.
    hub.threadpool.size = 0
    hub.join(LOOP_END_SECONDS)
    hub.destroy(destroy_loop=True)
    sleep = get_unpatched("time", "sleep")
    give_up_at = boot_seconds() + seconds
    for worker in list(_workers.pop(hub, ())):
        while not worker.dead and boot_seconds() < give_up_at:
            sleep(WORKER_POLL_SECONDS)


def _ensure_thread(pool: Any) -> bool:
    """Give gevent's pool a thread for one more call. Return False if none can be started, as when the interpreter is ending.

    `spawn` would start it only after queueing the call, which could then run although its caller has got an error.
    """
    if pool.size <= len(pool) and pool.size < pool.maxsize:
        try:
            pool.size += 1
        except RuntimeError:
            return False
    return True
