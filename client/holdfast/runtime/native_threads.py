"""Threads of the operating system, in a program whose `threading` module gevent may have patched.

There the client's threads are greenlets of one native thread, and a call that waits in C stops them all:

    time 0  a pool thread sends a statement through psycopg2, and the connection goes silent
    time 1  its deadline passes, but the thread that enforces deadlines cannot run
    time 2  the lease ends, but the event loop can neither renew it nor call `on_lost`

So such a call goes to a native thread, while its greenlet waits. Only the call goes there: the locks and sockets of gevent, on
which SQLAlchemy's pool and PyMySQL then depend, are not reliable across native threads.
"""

from __future__ import annotations

import importlib
import sys
from contextvars import copy_context
from typing import TYPE_CHECKING, Any, Protocol, TypeVar

if TYPE_CHECKING:
    from collections.abc import Callable

T = TypeVar("T")


class Caller(Protocol):
    """A way to make a call that may wait in C: `call_in_place` or `call_on_native_thread`."""

    def __call__(self, work: Callable[..., T], /, *arguments: Any, **named: Any) -> T:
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


def call_in_place(work: Callable[..., T], /, *arguments: Any, **named: Any) -> T:
    """Call `work` on the current thread or greenlet."""
    return work(*arguments, **named)


def call_on_native_thread(work: Callable[..., T], /, *arguments: Any, **named: Any) -> T:
    """Call `work` in the caller's context, and let other greenlets run even while it waits in C.

    This is for the client's own threads, which nothing interrupts. An interrupted caller would leave `work` running.
    """
    if not are_threads_greenlets():
        return work(*arguments, **named)
    import gevent

    pool = gevent.get_hub().threadpool
    if not _ensure_thread(pool):
        return work(*arguments, **named)
    results: list[T] = []
    errors: list[BaseException] = []

    def run() -> None:
        try:
            results.append(work(*arguments, **named))
        except BaseException as error:  # noqa: BLE001 - raised below; the pool would also print it
            errors.append(error)

    pool.spawn(copy_context().run, run).get()
    if errors:
        raise errors.pop()
    return results.pop()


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
