"""The event loop thread of the blocking client in a program that gevent has patched. No other program imports this module.

A patched `threading.Thread` is a greenlet, which cannot host the loop: asyncio allows one running loop per native thread and shows
it to every greenlet there, a busy greenlet would stop the renewals, and greenlets survive a fork. The loop therefore runs on a
native thread with its own hub.

Callbacks run as greenlets of the main thread, or on the client's thread if its first call came from another native thread. A
database driver that does not yield waits on native threads. `gevent.wait()` without arguments returns only after the client closes.
With `patch_all(thread=False)`, the calls of a SQL store raise `Unreachable`.

Invariants:
* A gevent object is used only by the thread that created it. The exception is `send` of an async watcher, which is thread-safe.
* A watcher is closed by its own hub, after the last `send`.
* A closed client's thread leaves its hub before the interpreter ends, which could crash otherwise (`runtime/native_threads.py`).
"""

from __future__ import annotations

import asyncio
import contextlib
import functools
import os
import weakref
from _queue import Empty, SimpleQueue  # the native queue: gevent replaces the one in `queue`
from collections import deque
from typing import TYPE_CHECKING, Any, Final

import gevent
from gevent import monkey
from gevent.event import Event
from gevent.selectors import GeventSelector

from holdfast.runtime import forks
from holdfast.runtime.boot_clock import boot_seconds
from holdfast.runtime.native_threads import destroy_hub
from holdfast.runtime.threads import CALLBACK_EXECUTOR, QUEUED_CALLS_MAX

if TYPE_CHECKING:
    import socket
    from collections.abc import Callable


START_SECONDS: Final = 10.0
"""How long the first call waits for the native thread to create its event loop."""
DRAIN_SECONDS: Final = 1.0
"""How long a closing client waits for the remaining greenlets of its thread, such as those that close database connections."""
LATE_DRAIN_SECONDS: Final = 15.0
"""How long those greenlets may go on after that. It outlasts the deadlines of a silent database connection."""
EXIT_CHECK_SECONDS: Final = 0.05
"""The interval at which the thread checks meanwhile whether the process is exiting."""
HALT_SECONDS: Final = 5.0
"""The longest wait for a thread that only has to leave its hub."""
NATIVE_CALLS_MAX: Final = 32
"""The size of the hub's pool of native threads: one for each thread of a SQL store, so that no renewal queues, and more for DNS."""


class HubResult[T]:
    """A value that any thread delivers to one waiting greenlet. Only the first `put` counts."""

    def __init__(self) -> None:
        self._values: SimpleQueue[T] = SimpleQueue()
        self._arrived: Event | None = None
        self._unsent: list[Any] = []
        hub = gevent.get_hub()
        # A signal handler may run in the hub, which cannot yield. It blocks its thread instead.
        if gevent.getcurrent() is not hub:
            self._arrived = Event()
            watcher = hub.loop.async_()
            watcher.start(_close_watcher_and_set, watcher, self._arrived)
            self._unsent.append(watcher)

    def put(self, value: T) -> None:
        """Deliver the value and wake the greenlet."""
        self._values.put(value)
        with contextlib.suppress(IndexError):  # already woken, or waiting without a watcher
            self._unsent.pop().send()

    def get(self, *, timeout: float | None = None) -> T:
        """Wait for the value while other greenlets run. Raise `queue.Empty` after `timeout` seconds."""
        if self._arrived is None:
            return self._values.get(timeout=timeout)
        self._arrived.wait(timeout)
        return self._values.get_nowait()


def _close_watcher_and_set(watcher: Any, arrived: Event) -> None:
    watcher.close()
    arrived.set()


class HubInbox:
    """A channel through which the loop's thread starts greenlets on the hub that created the channel.

    While it is open, that hub does not raise `LoopExit`, so a program can wait for nothing but a callback.
    """

    def __init__(self) -> None:
        self._pending: deque[Callable[[], object] | None] = deque()
        self._watcher = gevent.get_hub().loop.async_()
        self._watcher.start(self._spawn_pending)
        forks.register_for_fork_reset(self)

    def spawn(self, work: Callable[[], object]) -> None:
        """Run `work` in a new greenlet of the hub."""
        self._pending.append(work)
        self._watcher.send()

    def close(self) -> None:
        """Close the channel after the pending work has started. Call it once."""
        self._pending.append(None)
        self._watcher.send()

    def _spawn_pending(self) -> None:
        while self._pending:
            if (work := self._pending.popleft()) is None:
                self._watcher.close()
            else:
                gevent.spawn(work)

    def _reset_after_fork(self) -> None:
        """Drop the parent's callbacks in a forked child."""
        self._pending.clear()
        self._watcher.close()


class HubEventLoop(asyncio.SelectorEventLoop):
    """An event loop that waits in the hub of its thread and uses greenlets instead of thread pools."""

    def __init__(self, callbacks: HubInbox | None) -> None:
        """Create the loop. User callbacks run through `callbacks`, or on the loop's own hub if that is None."""
        self._sockets: weakref.WeakSet[socket.socket] = weakref.WeakSet()
        super().__init__(GeventSelector())
        self._spawn_callback = gevent.spawn if callbacks is None else callbacks.spawn
        self._unfinished = 0

    async def sock_connect(self, sock: socket.socket, address: Any) -> None:
        """Connect a socket and remember it for `close`."""
        self._sockets.add(sock)
        await super().sock_connect(sock, address)

    def close(self) -> None:
        """Close the loop and the sockets that are still open, such as those in a TLS shutdown.

        The garbage collector could not close them later, because a gevent socket needs its hub for that.
        """
        super().close()
        for sock in list(self._sockets):
            sock.close()
        self._sockets.clear()

    def run_in_executor[T](
        self, executor: object, work: Callable[..., T], *arguments: object
    ) -> asyncio.Future[T]:
        """Run a user callback or a DNS lookup in a greenlet. Raise `RuntimeError` if too many are unfinished."""
        is_callback = executor is CALLBACK_EXECUTOR
        if is_callback and self._unfinished >= QUEUED_CALLS_MAX:
            raise RuntimeError(
                f"{QUEUED_CALLS_MAX} callbacks are unfinished; make sure that callbacks return"
            )
        done: asyncio.Future[T] = self.create_future()
        call = functools.partial(work, *arguments)
        if not (is_callback or monkey.is_object_patched("socket", "getaddrinfo")):
            call = functools.partial(gevent.get_hub().threadpool.apply, call)
        spawn = self._spawn_callback if is_callback else gevent.spawn
        spawn(functools.partial(self._run_and_report, call, done, os.getpid()))
        self._unfinished += 1
        return done

    def _run_and_report[T](self, call: Callable[[], T], done: asyncio.Future[T], pid: int) -> None:
        if pid != os.getpid():
            return  # the greenlet was inherited through a fork before it started
        try:
            resolve = functools.partial(done.set_result, call())
        except BaseException as error:  # noqa: BLE001 - handed to the caller, whatever it is
            resolve = functools.partial(done.set_exception, error)
        with contextlib.suppress(RuntimeError):  # the loop has closed, so no caller waits
            self.call_soon_threadsafe(self._finish, done, resolve)

    def _finish(self, done: asyncio.Future[Any], resolve: Callable[[], None]) -> None:
        self._unfinished -= 1
        if not done.cancelled():
            resolve()


class NativeThread:
    """A native daemon thread that creates an event loop and runs it."""

    def __init__(self) -> None:
        self._joiners: list[HubResult[None]] = []
        self._has_ended = False
        self._is_process_exiting = False
        self._cleaning_up = monkey.get_original("_thread", "allocate_lock")()

    def start(
        self, prepare: Callable[[asyncio.AbstractEventLoop], None], run: Callable[[], None]
    ) -> None:
        """Call `prepare` with a new loop and then `run`, both on the thread. Return after `prepare`, or raise its error.

        This blocks all greenlets for a moment, so that they start one thread between them and none is killed halfway.
        """
        # Only the main thread's hub is known to keep running: that of a pool's worker stops between tasks.
        callbacks = HubInbox() if gevent.get_hub().main_hub else None
        prepared: SimpleQueue[BaseException | None] = SimpleQueue()
        accepted: SimpleQueue[bool] = SimpleQueue()

        def prepare_and_run() -> None:
            try:
                gevent.get_hub().threadpool.maxsize = NATIVE_CALLS_MAX
                loop = HubEventLoop(callbacks)
                with contextlib.closing(loop):
                    prepare(loop)
                    prepared.put(None)
                    if accepted.get():
                        run()
            except BaseException as error:  # noqa: BLE001 - raised by `start`; `run` reports its own errors
                prepared.put(error)
            finally:
                self._clean_up(callbacks)

        try:
            monkey.get_original("_thread", "start_new_thread")(prepare_and_run, ())
        except RuntimeError:
            if callbacks is not None:
                callbacks.close()
            raise
        is_prepared = False
        try:
            if (error := prepared.get(timeout=START_SECONDS)) is not None:
                raise error
            is_prepared = True
        except Empty:
            raise RuntimeError(
                f"the client's thread did not start within {START_SECONDS:g} s; call again"
            ) from None
        finally:
            accepted.put(is_prepared)

    @staticmethod
    def forget_finished_greenlets() -> None:
        """Yield once, because gevent wakes the joiner of a greenlet before it removes that greenlet from `threading.enumerate`.

        A closing client would take such a greenlet for a running holder, and leave its locks to expire.
        """
        if gevent.getcurrent() is not gevent.get_hub():
            gevent.sleep(0)

    def join(self, timeout: float) -> None:
        """Wait up to `timeout` seconds for the thread to finish, while other greenlets run."""
        ended: HubResult[None] = HubResult()
        self._joiners.append(ended)
        if self._has_ended:
            ended.put(None)
        with contextlib.suppress(Empty):
            ended.get(timeout=timeout)

    def halt(self) -> None:
        """Make a thread that is still cleaning up leave its hub, and wait for that, because the process is exiting."""
        self._is_process_exiting = True
        if self._cleaning_up.acquire(timeout=HALT_SECONDS):
            self._cleaning_up.release()

    def _clean_up(self, callbacks: HubInbox | None) -> None:
        """Release the thread's hub and its file descriptors, and wake the joiners."""
        if callbacks is not None:
            callbacks.close()
        try:
            with self._cleaning_up:
                hub = gevent.get_hub()
                if self._drain(hub):
                    destroy_hub(hub, HALT_SECONDS)
        finally:
            self._wake_joiners()

    def _drain(self, hub: Any) -> bool:
        """Run the remaining greenlets until `hub` can be destroyed. Return False if the process begins to exit first."""
        if hub.join(DRAIN_SECONDS):
            return True
        self._wake_joiners()
        give_up_at = boot_seconds() + LATE_DRAIN_SECONDS
        while not self._is_process_exiting:
            if hub.join(EXIT_CHECK_SECONDS):
                return True
            # Destroying the hub would wait for a native call, such as a DNS lookup, without a check for the exit.
            has_native_calls = len(hub.threadpool) > 0
            if boot_seconds() >= give_up_at and not has_native_calls:
                return True
        return False

    def _wake_joiners(self) -> None:
        self._has_ended = True
        while self._joiners:
            self._joiners.pop().put(None)
