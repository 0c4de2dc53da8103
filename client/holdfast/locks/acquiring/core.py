"""The per-process state of a client (connections, sessions and holds), used by both the asynchronous and the blocking API.

A client has one core for each event loop that is open, and one registry of holds for all of them. A new loop takes over the core of
a closed one, so short loops add no sessions. A core is used only on its loop, apart from the thread-safe steps of its sessions.
"""

from __future__ import annotations

import asyncio
import os
import threading
from functools import partial
from sys import get_asyncgen_hooks
from typing import TYPE_CHECKING, Final

from holdfast import wire
from holdfast.errors import ClientClosed, HoldfastError
from holdfast.locks.acquiring.acquire_steps import AcquireSteps
from holdfast.locks.acquiring.acquiring import Acquirer
from holdfast.locks.acquiring.event_loop import EventLoopBinding
from holdfast.locks.acquiring.sharing import SharedTransport, TransportUse
from holdfast.locks.sessions.holds import HoldRegistry
from holdfast.locks.sessions.pool import CLOSE_SECONDS, SessionPool
from holdfast.protocol import bodies
from holdfast.protocol.requests import Request
from holdfast.runtime import forks
from holdfast.runtime.background import find_running_loop
from holdfast.runtime.clock import BootClock
from holdfast.runtime.logs import log
from holdfast.runtime.threads import CALLBACK_EXECUTOR
from holdfast.stores.address import create_store_transport
from holdfast.stores.capabilities import POSTGRESQL, SupportedOperations
from holdfast.stores.connection import admission
from holdfast.stores.connection.endpoints import Endpoints
from holdfast.stores.connection.error_responses import error_from_response
from holdfast.stores.connection.requester import Requester
from holdfast.stores.connection.transport import (
    HedgingTransport,
    LazyTransport,
    LeaderAwareTransport,
    NoResponse,
    NotSent,
)

if TYPE_CHECKING:
    from collections.abc import Callable

    from holdfast.fencing import Stale
    from holdfast.locks.grant import Grant
    from holdfast.locks.sessions.pool import SessionPool
    from holdfast.locks.settings import Ports, Settings
    from holdfast.stores.connection.requester import Requester
    from holdfast.stores.connection.transport import Transport


CONCURRENT_REPORTS_MAX: Final = 16
"""The maximum number of reports in flight; further ones are dropped."""

REMEMBERED_REPORTS_MAX: Final = 1_000
"""The number of sent reports remembered for deduplication."""

REPORT_TIMEOUT_SECONDS: Final = 1.0
"""The timeout of one report; short, because a closing client waits for its reports."""

ABANDONED_LOOPS_MAX: Final = 4
"""The number of abandoned event loops that keep their cores, in case the program runs them again."""

OTHER_LOOP_SECONDS: Final = 3 * CLOSE_SECONDS
"""How long a closing client waits for another event loop to close its core. That loop may be blocked."""
OTHER_LOOP_POLL_SECONDS: Final = 0.005


class ClientCore:
    """The connections and sessions of a client on one event loop, and the holds of all its loops."""

    def __init__(self, cores: ClientCores, *, is_lazy: bool = False) -> None:
        """Create the components without any I/O. With `is_lazy`, the transport is created at its first use."""
        settings, ports = cores.settings, cores.ports
        endpoints = Endpoints(settings.endpoints, ports.draw)

        def make_transport(endpoints: Endpoints, given: Transport | None = None) -> Transport:
            transport = given or create_transport(settings, ports)
            if isinstance(transport, LeaderAwareTransport):
                transport.track_leader(endpoints)
            return transport

        lazy = LazyTransport(partial(create_transport, settings, ports)) if is_lazy else None
        transport = make_transport(endpoints, ports.transport or lazy)
        is_hedging = settings.store is None and isinstance(transport, HedgingTransport)
        requester = Requester(transport, endpoints, ports.clock, ports.draw, is_hedging=is_hedging)
        requester.admission = admission.Admission(_choose_capacity(settings), settings.timeout)
        requester.find_local = lambda: (
            None
            if get_asyncgen_hooks()[0] is self.loop.run_marker or self.loop.is_here()
            else cores.require().requester
        )
        if ports.transport and not cores.given:
            cores.given = SharedTransport(requester)
        self.settings: Final = settings
        self.requester: Final = requester
        self.holds: Final = cores.holds
        self.sessions: Final = SessionPool(requester, self.holds, settings, ports)
        self.loop: Final = EventLoopBinding(
            TransportUse(requester, make_transport, settings, cores.given), self.sessions
        )
        steps = AcquireSteps(settings, requester, self.sessions, self.holds, cores.make_grant)
        self.acquirer: Final = Acquirer(steps)
        self.late_writes: Final = LateWriteReporter(requester, self.sessions)


class ClientCores:
    """The cores of a client in one process. It has no reference to its client, so that an unused one can be garbage-collected."""

    def __init__(
        self, settings: Settings, ports: Ports, make_grant: Callable[[], Grant], *, is_lazy: bool
    ) -> None:
        self.settings: Final = settings
        self.ports: Final = ports
        self.make_grant: Final = make_grant
        self.holds: Final = HoldRegistry()
        self.given: SharedTransport | None = None
        self.first: Final = ClientCore(self, is_lazy=is_lazy or settings.is_copy)
        self.all: tuple[ClientCore, ...] = (self.first,)
        self._takes_loops = True
        self._mutex = threading.RLock()
        self._pid = os.getpid()

    def pin(self, loop: asyncio.AbstractEventLoop) -> None:
        """Serve only `loop`, whichever loop runs on the calling threads. The blocking client does so."""
        self._takes_loops = False
        self.first.loop.bind(loop)
        self.first.sessions.has_private_loop = True

    def find(self) -> ClientCore:
        """Return the core of the running event loop. Return the first core if no loop runs, or a closed client has none for it."""
        if (loop := find_running_loop()) is None:
            return self.first
        for core in self.all:
            if core.loop.current is loop and core.loop.is_here():
                return core
        with self._mutex:
            if not self._takes_loops:
                return self.first
            free = [each for each in self.all if each.loop.is_free]
            if not free:
                self._close_abandoned_cores()
                free.append(ClientCore(self))
                self.all += tuple(free)
            core = min(free, key=lambda each: each.sessions.is_idle)  # held locks need renewals
            core.loop.bind(loop)
            return core

    def require(self) -> ClientCore:
        """Return the core of the running event loop, or raise `ClientClosed`."""
        if not (core := self.find()).loop.is_here():
            raise ClientClosed("the client was closed")
        return core

    def _close_abandoned_cores(self) -> None:
        """Limit what a program uses up that makes a loop for each request and never closes it."""
        idle = [each for each in self.all[1:] if each.loop.is_abandoned and each.sessions.is_idle]
        for core in idle[:-ABANDONED_LOOPS_MAX]:
            self.all = tuple(each for each in self.all if each is not core)
            core.loop.schedule_close()
            CALLBACK_EXECUTOR.submit(core.loop.clean_up_stopped_loop)

    def close_after_gc(self) -> None:
        """Close the sessions of a garbage-collected client, unless they belong to the parent process. It never blocks."""
        if self._pid != os.getpid():
            forks.prevent_garbage_collection(self)
            return
        self._takes_loops = False
        for core in self.all:
            core.loop.schedule_close()

    async def aclose(self) -> None:
        """Close every core on its own event loop, or on this one if its own has closed. Cancellation does not stop that."""
        with self._mutex:
            self._takes_loops = False
        for core in self.all:
            self._start_closing(core)
        clock = BootClock()  # the other threads run in real time
        give_up_at = clock.now() + OTHER_LOOP_SECONDS
        for core in self.all:
            binding = core.loop
            if not binding.is_here() and binding.is_abandoned:
                clean_up = partial(binding.clean_up_stopped_loop, is_last_chance=False)
                await asyncio.wrap_future(CALLBACK_EXECUTOR.submit(clean_up))
            # Polling, because the other loop may close at any moment without running what was sent to it.
            while not (binding.is_here() or core.sessions.has_closed) and clock.now() < give_up_at:
                await clock.sleep_until(clock.now() + OTHER_LOOP_POLL_SECONDS)
                if binding.is_free:
                    self._start_closing(core)
                elif not (binding.is_running or binding.has_ended):
                    break  # the core closes when its thread runs the loop
            if binding.is_here():
                await core.sessions.aclose()

    def _start_closing(self, core: ClientCore) -> None:
        with self._mutex:
            if core.loop.is_free and not core.sessions.has_closed:
                core.loop.bind(asyncio.get_running_loop())
        if core.loop.is_here():
            core.sessions.start_closing()
        else:
            core.loop.schedule_close()


def _choose_capacity(settings: Settings) -> admission.Capacity:
    if settings.store is None:
        return admission.TABLE_CAPACITY if settings.stream else admission.HTTP_CAPACITY
    if settings.store.max_connections is not None:
        return admission.scale_sql_capacity(settings.store.max_connections)
    if settings.store.capabilities.store == POSTGRESQL.store:
        return admission.POSTGRES_CAPACITY
    calls = settings.store.capabilities.calls
    if calls.meets(SupportedOperations.ALL):
        return admission.TABLE_CAPACITY
    if calls.meets(SupportedOperations.ONCE):
        return admission.SQL_CAPACITY
    return admission.REDIS_CAPACITY


def create_transport(settings: Settings, ports: Ports) -> Transport:
    """Create the transport that `settings` selects: a direct store connection, or HTTP or WebSocket to a cluster."""
    if settings.store is not None:
        return create_store_transport(settings.store, ports.clock, ports.draw)
    from holdfast.stores.connection.http import HttpTransport
    from holdfast.stores.connection.stream.stream_transport import StreamTransport

    plain = HttpTransport(
        clock=ports.clock, encoding=settings.encoding, token=settings.token, tls=settings.tls
    )
    return StreamTransport(plain, ports.clock) if settings.stream else plain


class LateWriteReporter:
    """Reports to the cluster each write that a resource rejected for a stale fencing token. Runs on the client's event loop.

    A report never delays the write or changes its outcome, and is not retried. It goes to every node, because nodes keep reports
    only in memory. A repeated stale write is reported once.
    """

    def __init__(self, requester: Requester, sessions: SessionPool) -> None:
        self._requester = requester
        self._sessions = sessions
        self._reported: dict[tuple[str, int], None] = {}
        self._in_flight: set[str] = set()
        self._loop: asyncio.AbstractEventLoop | None = None

    def report(self, stale: Stale) -> None:
        """Report a rejected stale write to all nodes in the background."""
        loop = asyncio.get_running_loop()
        if loop is not self._loop:  # the previous loop's tasks ended with it
            self._loop, self._in_flight = loop, set()
        write = (stale.key, stale.fence)
        if write in self._reported:
            return
        if len(self._in_flight) >= CONCURRENT_REPORTS_MAX:
            log.debug("a refused late write was not reported: too many reports are under way")
            return
        self._reported[write] = None
        if len(self._reported) > REMEMBERED_REPORTS_MAX:
            del self._reported[next(iter(self._reported))]
        self._sessions.spawn(self._send_to_all(stale), "late write")

    async def _send_to_all(self, stale: Stale) -> None:
        name = f"{stale.fence} {stale.key}"
        self._in_flight.add(name)
        request = bodies.StaleWriteReportBody(stale.key, stale.fence, stale.highest)
        try:
            endpoints = self._requester.endpoints.all
            await asyncio.gather(
                *(self._send_report_to_node(endpoint, request) for endpoint in endpoints)
            )
        finally:
            self._in_flight.discard(name)

    async def _send_report_to_node(self, endpoint: str, request: Request) -> None:
        try:
            response = await self._requester.transport.send_once(
                endpoint, request, seconds=REPORT_TIMEOUT_SECONDS
            )
        except (NotSent, NoResponse, HoldfastError) as error:
            log.debug("cannot report a refused late write to %s: %s", endpoint, error)
            return
        if response.code == wire.Code.NOT_FOUND:  # the memory store
            log.debug("%s does not support reports of late writes", endpoint)
        elif response.code is not None:
            log.warning("a refused late write was not reported: %s", error_from_response(response))
