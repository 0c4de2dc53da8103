"""Binding of a `ClientCore` to an event loop, and rebinding after that loop has closed.

Some programs call `asyncio.run` for each call (Celery tasks, Django's `async_to_sync`). At the end of each loop the connections and
renewals of its core end too. On the next loop the core continues with new connections and the same sessions.

Invariants:
* A core has one loop at a time. `locking/core.py` gives each open loop a core of its own.
* Between two loops no lock is renewed. When a loop ends, the log names the locks that are still held.
* Connections are closed on the loop that opened them. asyncio closes asynchronous generators when a loop ends, so an idle generator
  is used to detect the end of the loop. A loop that is driven by hand may skip that, so its `close` and the process's exit run it
  once more. They do not if a task of the application would continue.
* A binding belongs to one process. A forked child neither closes nor garbage-collects the parent's loop, sessions and connections.
The binding has no reference to the client, so that an unused client can be garbage-collected.
"""

from __future__ import annotations

import asyncio
import atexit
import contextlib
import logging
import threading
from functools import partial
from sys import get_asyncgen_hooks
from typing import TYPE_CHECKING, Any, Final, TypeVar

from holdfast.errors import ClientClosed
from holdfast.runtime import forks
from holdfast.runtime.background import find_running_loop
from holdfast.sessions.holds import describe_grants

if TYPE_CHECKING:
    from collections.abc import AsyncGenerator, Callable

    from holdfast.connection.sharing import TransportUse
    from holdfast.sessions.pool import SessionPool

log: logging.Logger = logging.getLogger("holdfast")

T = TypeVar("T")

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
        is_first = self.current is None
        self._transport.connect(loop, is_first=is_first)
        self.run_marker, self.current, self.has_ended = self, loop, False
        if not is_first:
            self._sessions.resume_on_new_loop()
        if self.is_here() and get_asyncgen_hooks()[0] is not None:  # a simulated loop has no hooks
            end = _watching.get()[self] = self._clean_up_at_loop_shutdown()
            with contextlib.suppress(StopIteration):
                end.__anext__().send(None)  # starting the generator registers it
            if getattr(loop.close, "func", None) is not _clean_up_and_close:
                with contextlib.suppress(AttributeError):  # a loop class without attributes
                    loop.close = partial(_clean_up_and_close, loop, loop.close)  # type: ignore[method-assign]

    def call_soon(self, what: Callable[[T], object], value: T) -> None:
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
        if loop is None or end is None or self.is_running:
            return
        is_ours = all(each.get_name().startswith("holdfast:") for each in asyncio.all_tasks(loop))
        if is_ours and not (self.is_free or find_running_loop()):
            loop.run_until_complete(end.aclose())
        elif is_last_chance:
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
                    self._warn_about_held_locks()
                await self._sessions.suspend()
                await self._transport.disconnect(is_final=self._sessions.is_closed)

    def _warn_about_held_locks(self) -> None:
        held = self._sessions.manual_grants()
        if held:
            log.warning(
                "the event loop has ended, and %s %s still held: not renewed until a new loop uses the client, and lost in "
                "%.1f s; where each call has an event loop of its own, take holdfast.connect_sync, which renews on a thread",
                describe_grants(held),
                "is" if len(held) == 1 else "are",
                min(grant.remaining() for grant in held),
            )

    async def _disconnect(self) -> None:
        await self._transport.disconnect(is_final=True)
        if (end := _watching.get().pop(self, None)) is not None:
            await end.aclose()


def _clean_up_and_close(loop: asyncio.AbstractEventLoop, close: Callable[[], None]) -> None:
    try:
        for each in list(_watching.get()):
            if each.current is loop:
                each.clean_up_stopped_loop()
    finally:
        close()


@atexit.register
def _clean_up_at_exit() -> None:
    for each in list(_watching.get()):
        each.clean_up_stopped_loop()
