"""The per-process state of a client (connections, sessions and holds), used by both the asynchronous and the blocking API."""

from __future__ import annotations

from functools import partial
from typing import TYPE_CHECKING, Final

from holdfast.connection.endpoints import Endpoints
from holdfast.connection.http import HttpTransport
from holdfast.connection.requester import Requester
from holdfast.connection.stream.stream_transport import StreamTransport
from holdfast.connection.transport import HedgingTransport, LazyTransport, LeaderAwareTransport
from holdfast.locking.acquiring import Acquirer
from holdfast.locking.late_writes import LateWriteReporter
from holdfast.runtime.event_loop import EventLoopBinding
from holdfast.sessions.holds import HoldRegistry
from holdfast.sessions.pool import SessionPool
from holdfast.stores.address import create_store_transport

if TYPE_CHECKING:
    from collections.abc import Callable

    from holdfast.connection.transport import Transport
    from holdfast.grant import Grant
    from holdfast.settings import Ports, Settings


class ClientCore:
    """The connections, sessions and holds of a client. A forked child gets a new core.

    It has no reference to its client, so that an unused client can be collected.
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
        self.settings: Final = settings
        self.requester: Final = requester
        self.holds: Final = HoldRegistry()
        self.sessions: Final = SessionPool(requester, self.holds, settings, ports)
        self.loop: Final = EventLoopBinding(
            requester, self.sessions, self.holds, None if ports.transport else make_transport
        )
        self.acquirer: Final = Acquirer(settings, requester, self.sessions, self.holds, make_grant)
        self.late_writes: Final = LateWriteReporter(requester, self.sessions)


def create_transport(settings: Settings, ports: Ports) -> Transport:
    """Create the transport to the cluster or the store of these settings."""
    if settings.store is not None:
        return create_store_transport(settings.store, ports.clock, ports.draw)
    plain = HttpTransport(
        clock=ports.clock, encoding=settings.encoding, token=settings.token, tls=settings.tls
    )
    return StreamTransport(plain, ports.clock) if settings.stream else plain
