"""A sweep that raises `KeyboardInterrupt` in a blocking caller at every step from its request to its release.

CPython runs a signal handler when a Python function starts, when a C function returns, and inside a C function that waits. A
profile function in the caller's thread raises at each of these places once, and treats a library's function like one in C.

Places are identified by their call stack, not counted, because an interrupt can send later calls down another path, such as
the event loop instead of the thread's own socket. The client is used through its public API only.
"""

from __future__ import annotations

import asyncio
import functools
import gc
import sys
import sysconfig
import threading
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import contextmanager
from typing import TYPE_CHECKING, Any

import pytest
from celery import Celery

import holdfast
from holdfast.contrib import celery
from interruption.local_nodes import TTL_SECONDS, LocalNodes, local_nodes

if TYPE_CHECKING:
    from collections.abc import Callable, Coroutine, Iterator
    from types import FrameType

    Call = Callable[[holdfast.Client, str, float, Callable[[], object]], Callable[[], None]]
    """Takes a client, a key, the seconds to wait and a function to call under the lock; returns the call to interrupt."""

PLACES_MIN, CALLS_MAX = 10, 5000
QUIET_CALLS = 20
"""The consecutive calls without a new place that end a sweep: enough for a thread to get its own socket back."""
LIBRARY_PATHS = (sysconfig.get_path("stdlib"), sysconfig.get_path("purelib"), "<")
WAIT_SECONDS = 60.0
NEVER_WAITING = ("ContextVar.set", "lock.release", "lock.__exit__", "write")
"""C functions that run no signal handler before they take effect. `write` goes to a thread pool's pipe, which has room."""
IGNORE_ABANDONED_OBJECTS = pytest.mark.filterwarnings(
    "ignore:coroutine .* was never awaited:RuntimeWarning",
    "ignore:unclosed <socket:ResourceWarning",
)
"""An interrupt may come after a coroutine or a socket was created, and before it was stored."""


def lock(
    hf: holdfast.Client, key: str, wait: float, on_grant: Callable[[], object]
) -> Callable[[], None]:
    block = hf.lock(key, wait=wait)

    def call() -> None:
        with block:
            on_grant()

    return call


def reentered_lock(
    hf: holdfast.Client, key: str, wait: float, on_grant: Callable[[], object]
) -> Callable[[], None]:
    outer, inner = (hf.lock(key, wait=wait, reentrant=True) for _ in range(2))

    def call() -> None:
        with outer, inner:
            on_grant()

    return call


def locked(
    hf: holdfast.Client, key: str, wait: float, on_grant: Callable[[], object]
) -> Callable[[], None]:
    return hf.locked(key, wait=wait)(lambda: on_grant() and None)


def celery_task(base: type, **options: object) -> Call:
    """Return a call of a task with this base class. In `options`, `{key}` is the key."""

    @functools.lru_cache(maxsize=1)
    def task_for(hf: holdfast.Client) -> Callable[..., None]:
        app = Celery("sweep", broker="memory://", set_as_current=False)
        celery._clients[app] = hf

        @app.task(shared=False, lazy=False, base=base, lock_wait=WAIT_SECONDS, **options)
        def work(key: str, on_grant: Any) -> None:
            on_grant()

        work("first", lambda: None)
        return work.__call__

    return lambda hf, key, _, on_grant: functools.partial(task_for(hf), key, on_grant)


locked_task = celery_task(celery.LockedTask, lock="{key}")
once_task = celery_task(
    celery.OnceTask,
    once="{key}",
    once_payload=(),
    once_recover=lambda key, on_grant: holdfast.NOT_DONE,
    once_verify=False,
)


def acquire_lock(
    hf: holdfast.Client, key: str, wait: float, on_grant: Callable[[], object]
) -> Callable[[], None]:
    def call() -> None:
        assert hf.acquire_lock(key, wait)
        sys.setprofile(None)  # from here on, an interrupt is the caller's to handle
        on_grant()
        assert hf.release_lock(key)

    return call


def once(
    hf: holdfast.Client, key: str, wait: float, on_grant: Callable[[], object]
) -> Callable[[], None]:
    work = _decorated_once(hf, wait)
    return lambda: work(key, on_grant)


@functools.lru_cache(maxsize=2)
def _decorated_once(hf: holdfast.Client, wait: float) -> Callable[..., None]:
    """Return a function decorated with `once` that has already been called once.

    The first call inspects annotations, which would add hundreds of steps to the sweep.
    """

    # An interrupt just before the body cannot be told from one inside it, so the key may be in doubt.
    @hf.once(
        "{key}",
        wait=wait,
        payload=(),
        recover=lambda key, on_grant: holdfast.NOT_DONE,
        verify=False,
    )
    def work(key: str, on_grant: Any) -> None:
        on_grant()

    work("first", lambda: None)
    return work


class Interrupter:
    """A profile hook that raises `KeyboardInterrupt` at the first code location that is not in `visited`."""

    def __init__(self, visited: set[object]) -> None:
        self._visited = visited
        self.place = ""
        """Where the interrupt was raised; empty if it was not."""

    def run(self, call: Callable[[], None]) -> None:
        """Make the call, and check that an interrupt reaches the caller."""
        gc.disable()  # a finalizer would swallow the interrupt
        try:
            sys.setprofile(self._on_event)
            call()
        except KeyboardInterrupt:
            assert self.place
        else:
            assert not self.place, f"the interrupt at {self.place} was swallowed"
        finally:
            sys.setprofile(None)
            gc.enable()
        with pytest.raises(LookupError):
            holdfast.current_grant()
        assert celery._calls.get() == ()

    def _on_event(self, frame: FrameType, event: str, function: object) -> None:
        code = frame.f_code
        if event == "c_call" and getattr(function, "__qualname__", "") in NEVER_WAITING:
            return
        if _can_be_interrupted(frame, event):
            stack = _stack_of(frame)
            if (event, stack) not in self._visited:
                self._visited.add((event, stack))
                self.place = f"{event} in {code.co_qualname}, line {frame.f_lineno}"
                raise KeyboardInterrupt


def _stack_of(frame: FrameType | None) -> tuple[object, ...]:
    """Return the position of each frame between this module's call and `frame`."""
    stack: list[object] = []
    while frame is not None and frame.f_code.co_filename != __file__:
        stack += frame.f_code.co_qualname, frame.f_lasti
        frame = frame.f_back
    return tuple(stack)


def _can_be_interrupted(frame: FrameType, event: str) -> bool:
    filename = frame.f_code.co_filename
    if not filename.startswith(LIBRARY_PATHS):
        return event in ("call", "c_call", "c_return") and filename != __file__
    if "weakref" in filename or frame.f_code.co_name == "__del__" or frame.f_back is None:
        return False  # CPython discards an exception in a finalizer
    is_outermost = not frame.f_back.f_code.co_filename.startswith(LIBRARY_PATHS)
    return is_outermost and event in ("call", "return")


@contextmanager
def nodes_on_a_thread() -> Iterator[tuple[LocalNodes, Callable[[Coroutine[Any, Any, Any]], Any]]]:
    """Run the nodes in real time, and yield them with a function that runs a coroutine on their loop."""
    started: Future[tuple[LocalNodes, asyncio.AbstractEventLoop, asyncio.Event]] = Future()

    async def serve() -> None:
        async with local_nodes() as nodes:
            stop = asyncio.Event()
            started.set_result((nodes, asyncio.get_running_loop(), stop))
            await stop.wait()

    thread = threading.Thread(target=asyncio.run, args=(serve(),))
    thread.start()
    nodes, loop, stop = started.result(WAIT_SECONDS)
    try:
        yield nodes, lambda work: asyncio.run_coroutine_threadsafe(work, loop).result(WAIT_SECONDS)
    finally:
        loop.call_soon_threadsafe(stop.set)
        thread.join()


def sweep_blocking(
    call: Call,
    *,
    waits: bool,
    stream: bool = True,
    new_threads: bool = False,
    patience: float = 10.0,
) -> list[str]:
    """Interrupt a call at every step, and return the first place at which that stranded a lock, if any.

    After each interrupt, another client must get the key within `patience` seconds, and then the caller must get it again.
    With `new_threads`, each call is the first that its thread makes.
    """
    with (
        nodes_on_a_thread() as (nodes, run_on_nodes),
        holdfast.connect_sync(nodes.urls, ttl=TTL_SECONDS, stream=stream) as hf,
        holdfast.connect_sync(nodes.urls, ttl=TTL_SECONDS) as other,
    ):
        assert hf.acquire_lock("bystander")
        bystander = hf.grant_of("bystander")

        def is_stranded_by(interrupter: Interrupter, key: str) -> bool:
            if waits:
                run_on_nodes(nodes.occupy(key))
            interrupter.run(call(hf, key, WAIT_SECONDS if waits else 0.0, lambda: None))
            if not interrupter.place:
                return False
            if waits:
                run_on_nodes(nodes.vacate())
            try:
                with other.lock(key, wait=patience):
                    pass
            except holdfast.InDoubt, holdfast.AlreadyDone:
                assert call in (once, once_task)
            except holdfast.NotAcquired:
                return True
            call(hf, key, patience, lambda: None)()
            return False

        visited: set[object] = set()
        quiet_calls = 0
        for step in range(CALLS_MAX):
            interrupter = Interrupter(visited)
            if new_threads:
                with ThreadPoolExecutor(1) as pool:
                    is_stranded = pool.submit(is_stranded_by, interrupter, f"step/{step}").result()
            else:
                is_stranded = is_stranded_by(interrupter, f"step/{step}")
            if is_stranded:
                return [interrupter.place]
            quiet_calls = 0 if interrupter.place else quiet_calls + 1
            if quiet_calls == QUIET_CALLS:
                break
        assert quiet_calls == QUIET_CALLS, f"{CALLS_MAX} calls did not reach every place"
        assert len(visited) >= PLACES_MIN
        assert bystander is not None
        assert not bystander.is_lost, "an interrupt cost the client another lock"
        return []
