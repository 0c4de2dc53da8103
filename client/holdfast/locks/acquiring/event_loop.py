"""Binding of a `ClientCore` to an event loop, and rebinding after that loop has closed.

Some programs call `asyncio.run` for each call (Celery tasks, Django's `async_to_sync`). At the end of each loop the connections and
renewals of its core end too. On the next loop the core continues with new connections and the same sessions.

Invariants:
* A core has one loop at a time. `acquiring/core.py` gives each open loop a core of its own.
* Between two loops no lock is renewed. When a loop ends, the log names the locks that are still held.
* Connections are closed on the loop that opened them. asyncio closes asynchronous generators when a loop ends, so an idle generator
  is used to detect the end of the loop. A loop that is driven by hand may skip that. If it is closed, the next binding or the
  process's exit discards what is left. If it is open, the exit runs it once more, unless a task of the application would continue.
* A binding belongs to one process. A forked child neither closes nor garbage-collects the parent's loop, sessions and connections.
The binding has no reference to the client, so that an unused client can be garbage-collected.
"""

from __future__ import annotations

import asyncio
import atexit
import contextlib
import threading
from concurrent import futures
from contextvars import copy_context
from sys import get_asyncgen_hooks
from typing import TYPE_CHECKING, Any, Final

from holdfast.errors import ClientClosed
from holdfast.runtime import forks
from holdfast.runtime.background import find_running_loop, start_task
from holdfast.runtime.logs import log
from holdfast.runtime.threads import SharedExecutor

if TYPE_CHECKING:
    from collections.abc import AsyncGenerator, Awaitable, Callable, Iterator

    from holdfast.locks.acquiring.sharing import TransportUse
    from holdfast.locks.sessions.pool import SessionPool


DISCARD_SECONDS: Final = 10.0
DISCONNECT_SECONDS: Final = 0.2
"""The wait for the transport of a closed loop, whose unfinished calls never end."""
_discarding: Final = SharedExecutor("closed loops", 1)
"""The thread that unwinds the coroutines of closed loops. On a caller's thread they would take its task for their own."""
_watching: Final = forks.ProcessLocal[dict["EventLoopBinding", "AsyncGenerator[None]"]](dict)
"""The bindings that wait for the end of their loop, each with the generator that detects it."""


class EventLoopBinding:
    """The binding between a core and its current event loop."""

    def __init__(self, transport: TransportUse, sessions: SessionPool) -> None:
        self._transport = transport
        self._sessions = sessions
        self.current: asyncio.AbstractEventLoop | None = None
        self.run_marker: object = self
        """The generator hook of the loop's thread while the loop runs. Comparing it saves the system call of `get_running_loop`."""
        self.has_ended: bool = False
        """Whether the core has begun to clean up because its loop ends."""
        self._thread = threading.current_thread()
        sessions.on_all_closed = self._disconnect

    def is_here(self) -> bool:
        """Return whether the caller runs on the bound loop."""
        if (marker := get_asyncgen_hooks()[0]) is self.run_marker:
            return True
        if self.current is None or self.current is not find_running_loop():
            return False
        self.run_marker, self._thread = marker or self, threading.current_thread()
        return True

    @property
    def is_free(self) -> bool:
        """Whether another loop may take the core over."""
        return self.current is None or self.current.is_closed()

    @property
    def is_running(self) -> bool:
        """Whether some thread runs the bound loop."""
        return self.current is not None and self.current.is_running()

    @property
    def is_abandoned(self) -> bool:
        """Whether the loop is open but stopped, and its thread has ended or is the caller's, which runs another loop."""
        is_unattended = self._thread is threading.current_thread() or not self._thread.is_alive()
        return is_unattended and not (self.is_free or self.is_running)

    def bind(self, loop: asyncio.AbstractEventLoop) -> None:
        """Bind a free core to `loop`. Only the first loop may be one that does not run yet."""
        if any(each.is_free for each in list(_watching.get())):
            # In the caller's context, because asyncio logs each new loop, and a filter may need the caller's variables.
            discarded = _discarding.submit(copy_context().run, _discard_closed_loops)
            futures.wait([discarded], DISCARD_SECONDS)
        is_first = self.current is None
        self._transport.connect(loop, is_first=is_first)
        self.run_marker, self.current, self.has_ended = self, loop, False
        if not is_first:
            self._sessions.resume_on_new_loop()
        if self.is_here() and get_asyncgen_hooks()[0] is not None:  # a simulated loop has no hooks
            end = _watching.get()[self] = self._clean_up_at_loop_shutdown()
            with contextlib.suppress(StopIteration):
                end.__anext__().send(None)  # starting the generator registers it

    def call_soon[T](self, what: Callable[[T], object], value: T) -> None:
        """Schedule `what(value)` on the bound loop from any thread. Do nothing if there is no open loop."""
        if (loop := self.current) is None:
            log.debug("callback dropped: the client is not yet bound to an event loop")
            return
        try:
            loop.call_soon_threadsafe(what, value)
        except RuntimeError:
            log.debug("callback dropped: the client's event loop has closed")

    def bind_and_get_task(self) -> asyncio.Task[Any] | None:
        """Return the current task of the bound loop, or raise `ClientClosed`: a closed client gives new loops no core."""
        if self._sessions.is_closed:
            raise ClientClosed("the client was closed")
        return asyncio.current_task(self.current)

    def current_task(self) -> asyncio.Task[Any] | None:
        """Return the current task, or raise `RuntimeError` outside an event loop. Passing the loop avoids a system call."""
        is_here = get_asyncgen_hooks()[0] is self.run_marker
        return asyncio.current_task(self.current if is_here else None)

    def schedule_close(self) -> None:
        """Close the core as soon as its loop runs. It is safe from any thread and never blocks."""
        self._sessions.is_closed = True
        self.call_soon(self._start_closing, self.current)

    def _start_closing(self, loop: object) -> None:
        if loop is self.current and not self.has_ended:
            self._sessions.start_closing()

    def clean_up_stopped_loop(self, *, is_last_chance: bool = True) -> None:
        """Run a stopped loop until the core has cleaned up, unless that would also run a task of the application."""
        loop, end = self.current, _watching.get().get(self)
        if loop is None or end is None or self.is_running or self.is_free:
            return
        if all(map(_is_own_task, asyncio.all_tasks(loop))) and not find_running_loop():
            loop.stop()  # the program may have left a stop pending, which one turn uses up
            loop.run_forever()
            loop.run_until_complete(end.aclose())
        elif is_last_chance:
            _watching.get().pop(self, None)

    def discard_closed_loop(self) -> None:
        """End the tasks and connections of a loop that was closed without running them. Its sessions resume or expire."""
        self._sessions.warn_about_held_locks()
        for task in filter(_is_own_task, asyncio.all_tasks(self.current)):
            with _allow_closed_loop():
                asyncio.Future.cancel(task)  # `Task.cancel` needs the loop
            if (coroutine := task.get_coro()) is not None:
                with _allow_closed_loop():
                    coroutine.close()
        work = _try_briefly(self._transport.disconnect(is_final=self._sessions.is_closed))
        if find_running_loop():  # gevent has made this thread a greenlet
            start_task(work, "close")
        else:
            with asyncio.Runner(loop_factory=asyncio.SelectorEventLoop) as runner:
                runner.run(work)
        _watching.get().pop(self, None)

    async def _clean_up_at_loop_shutdown(self) -> AsyncGenerator[None]:
        try:
            yield
        finally:
            if _watching.get().pop(self, None) is not None:
                self.has_ended = True
                if self._sessions.is_closed:
                    await asyncio.wait({self._sessions.start_closing()})
                else:
                    self._sessions.warn_about_held_locks()
                await self._sessions.suspend()
                await self._transport.disconnect(is_final=self._sessions.is_closed)

    async def _disconnect(self) -> None:
        await self._transport.disconnect(is_final=True)
        if (end := _watching.get().pop(self, None)) is not None:
            await end.aclose()


def _is_own_task(task: asyncio.Task[Any]) -> bool:
    return task.get_name().startswith("holdfast:")


async def _try_briefly(disconnect: Awaitable[None]) -> None:
    with _allow_closed_loop():
        async with asyncio.timeout(DISCONNECT_SECONDS):
            await disconnect


@contextlib.contextmanager
def _allow_closed_loop() -> Iterator[None]:
    try:
        yield
    except Exception:  # each step ends where it first needs the loop
        log.debug("a cleanup stopped early, because its event loop is closed", exc_info=True)


def _discard_closed_loops() -> None:
    for each in list(_watching.get()):
        if each.is_free:
            each.discard_closed_loop()


@atexit.register
def _clean_up_at_exit() -> None:
    _discard_closed_loops()
    for each in list(_watching.get()):
        each.clean_up_stopped_loop()
