"""The per-process state of a client (connections, sessions and holds), used by both the asynchronous and the blocking API."""

from __future__ import annotations

import asyncio
import logging
from functools import partial
from typing import TYPE_CHECKING, Final

from holdfast import wire
from holdfast.connection import admission
from holdfast.connection.endpoints import Endpoints
from holdfast.connection.error_responses import error_from_response
from holdfast.connection.http import HttpTransport
from holdfast.connection.requester import Requester
from holdfast.connection.stream.stream_transport import StreamTransport
from holdfast.connection.transport import (
    HedgingTransport,
    LazyTransport,
    LeaderAwareTransport,
    NoResponse,
    NotSent,
)
from holdfast.errors import HoldfastError
from holdfast.locking.acquiring import Acquirer
from holdfast.protocol import bodies
from holdfast.protocol.requests import Request
from holdfast.runtime.event_loop import EventLoopBinding
from holdfast.sessions.holds import HoldRegistry
from holdfast.sessions.pool import SessionPool
from holdfast.stores.address import create_store_transport
from holdfast.stores.capabilities import SupportedOperations

if TYPE_CHECKING:
    from collections.abc import Callable

    from holdfast.connection.requester import Requester
    from holdfast.connection.transport import Transport
    from holdfast.fencing import Stale
    from holdfast.grant import Grant
    from holdfast.sessions.pool import SessionPool
    from holdfast.settings import Ports, Settings


log: logging.Logger = logging.getLogger("holdfast")

CONCURRENT_REPORTS_MAX: Final = 16
"""The maximum number of reports in flight; further ones are dropped."""

REMEMBERED_REPORTS_MAX: Final = 1_000
"""The number of sent reports remembered for deduplication."""

REPORT_TIMEOUT_SECONDS: Final = 1.0
"""The timeout of one report; short, because a closing client waits for its reports."""


class ClientCore:
    """The connections, sessions and holds of a client. A forked child gets a new core.

    The core has no reference to its client, so that an unused client can be garbage-collected.
    """

    def __init__(
        self,
        settings: Settings,
        ports: Ports,
        make_grant: Callable[[], Grant],
        *,
        is_lazy: bool = False,
    ) -> None:
        """Create the client's components without any I/O. With `is_lazy`, the transport is created at its first use."""
        make_transport = partial(create_transport, settings, ports)
        transport = ports.transport or (
            LazyTransport(make_transport) if is_lazy else make_transport()
        )
        endpoints = Endpoints(settings.endpoints, ports.draw)
        if isinstance(transport, LeaderAwareTransport):
            transport.track_leader(endpoints)
        is_hedging = settings.store is None and isinstance(transport, HedgingTransport)
        requester = Requester(transport, endpoints, ports.clock, ports.draw, is_hedging=is_hedging)
        requester.admission = admission.Admission(_choose_capacity(settings), settings.timeout)
        self.settings: Final = settings
        self.requester: Final = requester
        self.holds: Final = HoldRegistry()
        self.sessions: Final = SessionPool(requester, self.holds, settings, ports)
        self.loop: Final = EventLoopBinding(
            requester, self.sessions, self.holds, None if ports.transport else make_transport
        )
        self.acquirer: Final = Acquirer(settings, requester, self.sessions, self.holds, make_grant)
        self.late_writes: Final = LateWriteReporter(requester, self.sessions)


def _choose_capacity(settings: Settings) -> admission.Capacity:
    if settings.store is None:
        return admission.TABLE_CAPACITY if settings.stream else admission.HTTP_CAPACITY
    has_table = settings.store.capabilities.calls is SupportedOperations.ALL
    return admission.TABLE_CAPACITY if has_table else admission.STORE_CAPACITY


def create_transport(settings: Settings, ports: Ports) -> Transport:
    """Create the transport that `settings` selects: a direct store connection, or HTTP or WebSocket to a cluster."""
    if settings.store is not None:
        return create_store_transport(settings.store, ports.clock, ports.draw)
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
        self._requester.bind_loop()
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
        if response.code == wire.Code.NOT_FOUND:  # an older node, or the memory store
            log.debug("%s does not support reports of late writes", endpoint)
        elif response.code is not None:
            log.warning("a refused late write was not reported: %s", error_from_response(response))
