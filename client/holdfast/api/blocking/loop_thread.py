"""The background thread that runs the event loop of the blocking API and accepts calls from other threads.

Invariants:
* It belongs to the process that made it; a forked child does not use it. It runs until the last thread of the program has ended.
* Every waiting call returns: with its outcome, or because the loop has ended. If the caller is interrupted, its call is cancelled,
  and a lock that it acquired is released.
* No `threading.Lock` is held while a call is handed over or waited for, because a signal handler may call the client at any moment:

      time 0  the main thread hands over a call, and holds a lock for that
      time 1  a signal arrives, and its handler calls the client, which needs the same lock: a deadlock

* At the end of the process every wait has a bound. The garbage collector never waits.
* The unpickled copies of a client share one thread, each with sessions and holds of its own. It ends with the last of them.
"""

from __future__ import annotations

import asyncio
import atexit
import functools
import math
import threading
import weakref
from queue import Empty, SimpleQueue
from typing import TYPE_CHECKING, Any, Final

from holdfast.api.asynchronous import AsyncClient
from holdfast.api.blocking.driver import BlockingDriver
from holdfast.api.blocking.grant import make_grant_factory
from holdfast.api.blocking.write_guard import GuardedPorts, WriteGuard
from holdfast.errors import ClientClosed
from holdfast.locks.settings import Ports
from holdfast.runtime import forks
from holdfast.runtime.boot_clock import boot_seconds
from holdfast.runtime.clock import BootClock
from holdfast.runtime.logs import log
from holdfast.runtime.posix import HAS_POSIX
from holdfast.runtime.threads import (
    CALLBACK_EXECUTOR,
    DNS_EXECUTOR,
    ClientThread,
    is_patched_by_gevent,
)

if TYPE_CHECKING:
    from collections.abc import Callable, Coroutine

    from holdfast.api.blocking.gevent_thread import HubResult, NativeThread
    from holdfast.locks.acquiring.core import ClientCore
    from holdfast.locks.settings import Settings

    ResultOrError = tuple[Any, BaseException | None]
    ResultQueue = SimpleQueue[ResultOrError] | HubResult[ResultOrError]


SHUTDOWN_SECONDS: Final = 10.0
"""How long closing waits for the event loop thread to end before leaving it to die with the process."""
INTERRUPT_CHECK_SECONDS: Final = 0.1
"""The longest delay of Ctrl-C during a blocking call on Windows."""

CLOSED_MESSAGE: Final = "the client was closed"
FORKED_MESSAGE: Final = (
    "this object belongs to the parent of this forked process; create a new one here"
)


class LoopThread:
    """A background thread with an event loop and an asynchronous client, usable only in the process that created it."""

    def __init__(self, settings: Settings, ports: Ports) -> None:
        self._forks = forks.count_forks()
        self._host: LoopThread = self
        """The object that runs the loop."""
        self.guard: WriteGuard = ports.guard if isinstance(ports, GuardedPorts) else WriteGuard()
        self.is_stopped: bool = False
        self._calls: set[CrossThreadCall] = set()
        self._ending: asyncio.Task[None] | None = None
        self._has_ended = False
        self._end_reason = CLOSED_MESSAGE
        self._runs_on: threading.Thread | None = None
        self._thread: threading.Thread | NativeThread
        self._gevent_thread: NativeThread | None = None
        self._new_queue: Callable[[], ResultQueue] = SimpleQueue
        forks.register_for_fork_reset(self)
        prepare = functools.partial(self._create_client, settings, ports)
        if is_patched_by_gevent():
            self._start_under_gevent(prepare)
        else:
            self._start(prepare, settings)

    def _create_client(
        self, settings: Settings, ports: Ports, loop: asyncio.AbstractEventLoop
    ) -> None:
        self._loop = loop
        loop.slow_callback_duration = (
            math.inf
        )  # debug mode would report imports and other threads' work
        if type(loop).time is asyncio.BaseEventLoop.time:  # a simulated loop keeps its own clock
            loop.time = BootClock.now  # type: ignore[method-assign]  # freezegun would stop the loop's timers
        self.client: AsyncClient = AsyncClient(settings, ports, make_grant=make_grant_factory(self))
        cores = self.client._cores  # noqa: SLF001 - both APIs drive one core
        cores.pin(loop)
        self.core: ClientCore = cores.first
        self.driver: BlockingDriver = BlockingDriver(self, self.core)

    def _start(
        self, prepare: Callable[[asyncio.AbstractEventLoop], None], settings: Settings
    ) -> None:
        CALLBACK_EXECUTOR.prestart_thread()
        loop = _new_loop() if HAS_POSIX else _new_windows_loop(settings)
        try:
            prepare(loop)
        except Exception:  # such as an unusable address
            loop.close()
            raise
        # A daemon: a process that ends without `close` must not hang on it; its session ends by the TTL.
        self._thread = ClientThread(self._run_loop, name="holdfast")
        try:
            self._thread.start()
        except RuntimeError:
            self._loop.close()
            raise

    def _start_under_gevent(self, prepare: Callable[[asyncio.AbstractEventLoop], None]) -> None:
        from holdfast.api.blocking import gevent_thread

        self._new_queue = gevent_thread.HubResult
        self._thread = self._gevent_thread = gevent_thread.NativeThread()
        self._thread.start(prepare, self._run_loop)

    def _reset_after_fork(self) -> None:
        """Mark the thread as stopped in a forked child, so that a call that the fork interrupted takes delivery of no grant.

        Also fail the calls of waiting greenlets. Unlike threads, they survive the fork.
        """
        self.is_stopped = True
        if self._gevent_thread is None:
            return
        for call in list(self._calls):
            call.done.put((None, ClientClosed(FORKED_MESSAGE)))

    def run_coroutine[T](
        self,
        work: Coroutine[Any, Any, T],
        undo_result: Callable[[T], object] = lambda _: None,
    ) -> T:
        """Run a coroutine on the event loop and block until it returns.

        If the caller is interrupted, `work` is cancelled or `undo_result` undoes its result. In a forked child this raises
        `ClientClosed`.
        """
        if not self.is_in_this_process:
            work.close()
            raise ClientClosed(FORKED_MESSAGE)
        if threading.current_thread() is self._host._runs_on:  # noqa: SLF001 - the same class
            work.close()
            raise RuntimeError("the blocking client cannot be used on its own event loop")
        if self.driver.would_deadlock():
            work.close()
            raise RuntimeError(
                "a finalizer or signal handler that interrupts a call on memory:// can only release locks"
            )
        if self.is_stopped:
            work.close()
            raise ClientClosed(CLOSED_MESSAGE)
        call = CrossThreadCall(work, undo_result, self._calls, self._new_queue)
        call.sender = self
        try:
            self._submit_call(call)
            outcome, error = call.done.get() if HAS_POSIX else _wait_in_slices(call.done)
        except BaseException:
            self.call_soon(CrossThreadCall.cancel_or_undo, call)
            raise
        if error is not None:
            try:
                raise error
            finally:
                del error, call  # both refer to the traceback, which refers to this frame
        result: T = outcome
        return result

    def _submit_call(self, call: CrossThreadCall) -> None:
        """Submit a call to the event loop, or fail it if the loop has ended.

        If the loop ends at this moment, either `_run_loop` finds the call or this method sees `_has_ended`.
        """
        self._calls.add(call)
        self.call_soon(CrossThreadCall.start, call)
        if self._host._has_ended:  # noqa: SLF001 - the same class
            call.fail_as_closed(self._host._end_reason)  # noqa: SLF001 - the same class

    @property
    def is_in_this_process(self) -> bool:
        """Whether the thread was started by the current process rather than inherited through a fork."""
        return self._forks == forks.count_forks()

    def call_soon[T](self, what: Callable[[T], object], value: T) -> None:
        """Schedule `what(value)` on the event loop without waiting. Do nothing if the loop has closed."""
        try:
            self._loop.call_soon_threadsafe(what, value)
        except RuntimeError:
            log.debug("callback dropped: the client's event loop has closed")

    def stop(self, seconds: float = SHUTDOWN_SECONDS) -> None:
        """Close the client and wait up to `seconds` for the thread to end. This is safe to repeat, or to call after a fork."""
        try:
            if self._gevent_thread is not None and self.is_in_this_process and not self.is_stopped:
                self._gevent_thread.forget_finished_greenlets()
        finally:  # the caller may be killed while it yields
            is_stopping = self.begin_stop()
        if is_stopping and threading.current_thread() is not self._runs_on:
            self._thread.join(seconds)

    def halt(self) -> None:
        """Under gevent, end the work that the thread continues after `stop`, because the process is exiting."""
        if self._gevent_thread is not None and self.is_in_this_process:
            self._gevent_thread.halt()

    def begin_stop(self) -> bool:
        """Start closing the client without waiting, and return False in a forked child. Finalizers may call this."""
        if not self.is_in_this_process:
            return False
        if not self.is_stopped:
            self.is_stopped = True
            if self._host is self:
                self.driver.close()
        if self._ending is None:  # also if an earlier call was interrupted
            self.call_soon(self._start_shutdown, threading.current_thread())
        return True

    def _start_shutdown(self, closing: threading.Thread) -> None:
        """Close the client on its loop, and then stop the loop."""
        if self._ending is not None:
            return
        self.core.sessions.closing_thread = closing
        self._ending = self._loop.create_task(self.client.aclose(), name="holdfast: close")
        self._ending.add_done_callback(lambda _: self._end())

    def _end(self) -> None:
        self._loop.stop()

    def _run_loop(self) -> None:
        try:
            self._runs_on = threading.current_thread()
            asyncio.set_event_loop(self._loop)
            self._loop.run_forever()
            rest = asyncio.all_tasks(self._loop)
            for task in rest:
                task.cancel()
            self._loop.run_until_complete(asyncio.gather(*rest, return_exceptions=True))
            self._loop.run_until_complete(self._loop.shutdown_asyncgens())
        except BaseException as error:
            self._end_reason = f"the client's event loop failed with {error!r}; create a new client"
            log.exception("the client's event loop failed, so its locks are no longer renewed")
        finally:
            self._has_ended = True
            for call in list(self._calls):  # submitted after the loop's last iteration
                call.fail_as_closed(self._end_reason)
            self._loop.close()


class HostThread(LoopThread):
    """The thread, connections and direct streams that copies of a client share. Its own client opens no session."""

    def __init__(self, settings: Settings, ports: Ports) -> None:
        self._guests: set[GuestThread] = set()
        self._takes_guests = True
        super().__init__(settings, ports)

    def admit(self, guest: GuestThread) -> bool:
        """Add a guest, or return False if the thread is ending. Either this sees the flag of `dismiss`, or that sees the guest."""
        self._guests.add(guest)
        if self._takes_guests and not self._has_ended:
            return True
        self.dismiss(guest)
        return False

    def dismiss(self, guest: GuestThread) -> None:
        """Remove a guest, and stop the thread after the last."""
        self._guests.discard(guest)
        if not self._guests:
            self._takes_guests = False
            if not self._guests:
                self.begin_stop()


class GuestThread(LoopThread):
    """An unpickled client's share of a `HostThread`."""

    _host: HostThread

    def _start(
        self, prepare: Callable[[asyncio.AbstractEventLoop], None], settings: Settings
    ) -> None:
        with _hosts_mutex.get():
            host = _hosts.get().get(settings.connection_key)
            while host is None or not host.admit(self):
                host = _hosts.get()[settings.connection_key] = HostThread(settings, Ports())
        self._host, self._thread, self._calls = host, host._thread, host._calls  # noqa: SLF001 - its base class
        self._has_left = threading.Event()
        prepare(host._loop)  # noqa: SLF001 - its base class
        self.driver._streams = host.driver._streams  # noqa: SLF001 - one set for each thread

    def stop(self, seconds: float = SHUTDOWN_SECONDS) -> None:
        """Close the client and wait up to `seconds` for that. After the last guest, wait for the thread too."""
        if self.begin_stop() and threading.current_thread() is not self._thread:
            give_up_at = boot_seconds() + seconds
            if self._has_left.wait(seconds) and self._host.is_stopped:
                self._host.stop(max(give_up_at - boot_seconds(), 0.0))

    def _end(self) -> None:
        for call in list(self._calls):
            if call.sender is self and call.task is not None:
                call.task.cancel()
        self._host.dismiss(self)
        self._has_left.set()


_hosts: Final = forks.ProcessLocal[weakref.WeakValueDictionary[object, HostThread]](
    weakref.WeakValueDictionary
)
_hosts_mutex: Final = forks.ProcessLocal(threading.RLock)


def start_loop_thread(settings: Settings, ports: Ports) -> LoopThread:
    """Start the event loop thread of a client, or join the one of the other copies if the client was unpickled."""
    is_guest = settings.is_copy and ports.transport is None and not is_patched_by_gevent()
    thread = (GuestThread if is_guest else LoopThread)(settings, ports)
    _threads.add(thread)
    return thread


def _wait_in_slices(done: ResultQueue) -> ResultOrError:
    """Wait for an item from `done` in short intervals, because on Windows Python handles Ctrl-C only after a wait returns."""
    while True:
        try:
            return done.get(timeout=INTERRUPT_CHECK_SECONDS)
        except Empty:
            continue


def _new_loop() -> asyncio.AbstractEventLoop:
    return _replace_default_executor(asyncio.new_event_loop())


def _new_windows_loop(settings: Settings) -> asyncio.AbstractEventLoop:
    if settings.store is not None:
        # psycopg listens only on a selector. Windows limits that to 512 sockets, too few for the waiters of a cluster on HTTP.
        return _replace_default_executor(asyncio.SelectorEventLoop())
    # Created on the main thread, the default loop would take the signal wake-ups away from the program's own loop.
    return DNS_EXECUTOR.submit(_new_loop).result()


def _replace_default_executor(loop: asyncio.AbstractEventLoop) -> asyncio.AbstractEventLoop:
    """Give an event loop a default executor that keeps working after the main thread has ended."""
    plain = loop.run_in_executor

    def run_in_executor(executor: Any, work: Any, *arguments: Any) -> asyncio.Future[Any]:
        return plain(DNS_EXECUTOR if executor is None else executor, work, *arguments)

    # Not `set_default_executor`: it asks for a pool of `concurrent.futures`, whose threads end with the main thread.
    loop.run_in_executor = run_in_executor  # type: ignore[method-assign, assignment]
    return loop


class CrossThreadCall:
    """A coroutine that another thread has submitted to the event loop.

    Everything except `done` is accessed on the loop only, so that completion cannot race with abandonment.
    """

    def __init__(
        self,
        work: Coroutine[Any, Any, Any],
        undo_result: Callable[[Any], object],
        calls: set[CrossThreadCall],
        new_queue: Callable[[], ResultQueue] = SimpleQueue,
    ) -> None:
        """Prepare a call that removes itself from the set of pending `calls` when it ends."""
        # Result and error. A queue, because waiting for it holds no lock that the loop would need to put something in.
        self.done: ResultQueue = new_queue()
        self.sender: object = None
        self._work = work
        self._undo_result = undo_result
        self._calls = calls
        self.task: asyncio.Task[Any] | None = None

    def start(self) -> None:
        """Start the coroutine as a task on the running loop."""
        self.task = asyncio.get_running_loop().create_task(self._work, name="holdfast: call")
        self.task.add_done_callback(self._deliver_result)

    def cancel_or_undo(self) -> None:
        """Cancel the task, or undo its result, because the calling thread was interrupted."""
        task = self.task
        if task is None:
            self.fail_as_closed()  # it was interrupted before the loop had started the call
        elif task.cancel():  # it may succeed all the same
            task.add_done_callback(lambda _: self.cancel_or_undo())
        elif not task.cancelled() and task.exception() is None:
            self._undo_result(task.result())

    def fail_as_closed(self, reason: str = CLOSED_MESSAGE) -> None:
        """Fail the call with `ClientClosed` because the loop has ended. This is safe to repeat."""
        self._calls.discard(self)
        if self.task is None:
            self._work.close()
        self.done.put((None, ClientClosed(reason)))

    def _deliver_result(self, task: asyncio.Task[Any]) -> None:
        self._calls.discard(self)
        if task.cancelled():
            self.done.put((None, ClientClosed(CLOSED_MESSAGE)))
        elif (error := task.exception()) is not None:
            self.done.put((None, error))
        else:
            self.done.put((task.result(), None))


_threads: Final[weakref.WeakSet[LoopThread]] = weakref.WeakSet()
"""All event loop threads, including stopping ones. The process waits for them at exit so that their locks are released."""


def _close_all_clients_at_exit() -> None:
    """Close all blocking clients at process exit, so that their locks are released before the TTL.

    The clients stop concurrently and share one timeout, in case the cluster does not respond.
    """
    threads = list(_threads)
    clock = BootClock()
    give_up_at = clock.now() + SHUTDOWN_SECONDS
    for each in threads:
        each.begin_stop()
    for each in threads:
        each.stop(max(give_up_at - clock.now(), 0.0))
        each.halt()


# The first finalizer registers an exit handler that disables all others. Ours must run before it, or sockets would stay open.
weakref.finalize(_threads, bool).detach()
atexit.register(_close_all_clients_at_exit)
