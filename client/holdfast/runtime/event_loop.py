"""Binding of an asynchronous client to an event loop, and rebinding after that loop has closed.

Some programs call `asyncio.run` for each call (Celery tasks, Django's `async_to_sync`). At the end of each loop the connections and
renewals of the client end too. On the next loop the client continues with new connections and the same sessions.

Invariants:
* One loop at a time. Using a client on a second loop while the first one is open raises `RuntimeError`.
* Between two loops no lock is renewed. When a loop ends, the log names the locks that are still held.
* Connections are closed on the loop that opened them. asyncio closes asynchronous generators when a loop ends, so an idle generator
  is used to detect the end of the loop.
* A binding belongs to one process. A forked child neither closes nor garbage-collects the parent's loop, sessions and connections.
The binding has no reference to the client, so that an unused client can be garbage-collected.
"""

from __future__ import annotations

import asyncio
import logging
import os
import sys
from threading import get_ident
from typing import TYPE_CHECKING, Any, TypeVar

from holdfast.connection.admission import Admission
from holdfast.connection.transport import LeaderAwareTransport
from holdfast.runtime import forks
from holdfast.sessions.holds import describe_grants

if TYPE_CHECKING:
    from collections.abc import AsyncGenerator, Callable

    from holdfast.connection.requester import Requester
    from holdfast.connection.transport import Transport
    from holdfast.sessions.holds import HoldRegistry
    from holdfast.sessions.pool import SessionPool

log: logging.Logger = logging.getLogger("holdfast")

T = TypeVar("T")


class EventLoopBinding:
    """The binding between an asynchronous client and its current event loop."""

    def __init__(
        self,
        requester: Requester,
        sessions: SessionPool,
        holds: HoldRegistry,
        make_transport: Callable[[], Transport] | None,
    ) -> None:
        """Create the binding. `make_transport` builds a transport for each new loop; None keeps the existing transport."""
        self._requester = requester
        self._sessions = sessions
        self._holds = holds
        self._make_transport = make_transport
        self._loop: asyncio.AbstractEventLoop | None = None
        self._is_running: Callable[[], bool] = bool  # returns False until a loop is bound
        self._thread = 0
        self._end: AsyncGenerator[None] | None = None
        self.entered: asyncio.AbstractEventLoop | None = None
        """The event loop on which `async with` entered the client, possibly before any request."""
        requester.bind_loop = self.bind_running_loop
        sessions.on_all_closed = self.aclose
        self._pid = os.getpid()

    def close_after_gc(self) -> None:
        """Close the sessions of a garbage-collected client, unless they belong to the parent process."""
        if self._pid == os.getpid():
            self._sessions.schedule_close_after_gc()
        else:
            forks.prevent_garbage_collection(self)

    def bind_running_loop(self) -> None:
        """Bind the client to the running event loop, or raise `RuntimeError` if it is bound to another open loop."""
        if self._thread != get_ident() or not self._is_running():
            self._rebind_loop()

    def call_soon(self, what: Callable[[T], object], value: T) -> None:
        """Schedule `what(value)` on the client's event loop from any thread. Do nothing if there is no open loop."""
        loop = self._loop or self.entered
        if loop is None:
            log.debug("callback dropped: the client is not yet bound to an event loop")
            return
        try:
            loop.call_soon_threadsafe(what, value)
        except RuntimeError:
            log.debug("callback dropped: the client's event loop has closed")

    def bind_and_get_task(self) -> asyncio.Task[Any] | None:
        """Bind the client to the running event loop and return the current task."""
        if self._thread != get_ident() or not self._is_running():
            self._rebind_loop()
        return asyncio.current_task(self._loop)

    def current_task(self) -> asyncio.Task[Any] | None:
        """Return the current task, or raise `RuntimeError` outside an event loop. Passing the loop avoids a system call."""
        is_here = self._thread == get_ident() and self._is_running()
        return asyncio.current_task(self._loop if is_here else None)

    def _rebind_loop(self) -> None:
        loop, before = asyncio._get_running_loop(), self._loop  # noqa: SLF001 - exported by asyncio
        if loop is None or loop is before:
            return  # no loop runs yet, or a simulation moved the loop to another thread
        if before is not None and not before.is_closed():
            raise RuntimeError(
                "this client belongs to another event loop that is still open; create one client per event loop, or "
                "use the thread-safe holdfast.connect_sync"
            )
        self._loop, self._is_running, self._thread = loop, loop.is_running, get_ident()
        if before is not None:
            # A loop that was closed with unfinished tasks has not given their places back.
            old = self._requester.admission
            self._requester.admission = Admission(old.capacity, old.timeout)
            if self._make_transport is not None:
                transport = self._requester.transport = self._make_transport()
                if isinstance(transport, LeaderAwareTransport):
                    transport.track_leader(self._requester.endpoints)
            self._sessions.resume_on_new_loop()
        self._register_shutdown_hook()

    def _register_shutdown_hook(self) -> None:
        if sys.get_asyncgen_hooks().firstiter is None:
            return  # a simulated loop does not close generators
        self._end = self._clean_up_at_loop_shutdown()
        try:
            self._end.__anext__().send(None)  # starting the generator registers it
        except StopIteration:
            return

    async def _clean_up_at_loop_shutdown(self) -> AsyncGenerator[None]:
        try:
            yield
        finally:
            if self._pid == os.getpid() and not self._sessions.is_closed:
                self._warn_about_held_locks()
                if self._make_transport is not None:
                    await self._requester.transport.aclose()

    def _warn_about_held_locks(self) -> None:
        held = self._holds.manual_grants()
        if held:
            log.warning(
                "the event loop has ended, and %s %s still held: not renewed until the client is used again, and lost in "
                "%.1f s; where each call has an event loop of its own, take holdfast.connect_sync, which renews on a thread",
                describe_grants(held),
                "is" if len(held) == 1 else "are",
                min(grant.remaining() for grant in held),
            )

    async def aclose(self) -> None:
        """Stop watching for the shutdown of the event loop, when the client closes."""
        end, self._end = self._end, None
        if end is not None:
            await end.aclose()
