"""The listening sockets of a client port, which apply the connection limits and TLS before a protocol gets a client.

    connection_limits      counts connections, and decides which are reset
    connection_reserve     admits a few more, for probes
    handshakes             completes TLS, in steps that handshake_scheduler spreads over the event loop

Certificate files are checked for each connection, so replacing them needs no restart.
"""

from __future__ import annotations

import asyncio
import contextlib
import os
import socket
import struct
from dataclasses import dataclass
from functools import partial
from typing import TYPE_CHECKING, Any, Final

import structlog

from holdfast_coordinator.http.server.connection_limits import (
    REASON_CONNECTION_LIMIT,
    normalize_peer_address,
)
from holdfast_coordinator.http.server.connection_reserve import GUEST_SECONDS_MAX, Guest
from holdfast_coordinator.http.server.handshakes import accept_tls

if TYPE_CHECKING:
    import ssl
    from collections.abc import Callable, Coroutine

    from holdfast_coordinator.http.server.connection_limits import (
        ConnectionLimiter,
        SlotHoldingProtocol,
    )
    from holdfast_coordinator.http.server.connection_reserve import ConnectionReserve
    from holdfast_coordinator.http.server.handshake_scheduler import HandshakeScheduler
    from holdfast_coordinator.process.server_certificates import ReloadingServerTlsContext

log = structlog.get_logger("holdfast.http")

ACCEPT_BATCH_MAX: Final = 128
"""Maximum connections accepted per event loop iteration, so that a flood cannot starve existing clients."""

ACCEPT_RETRY_SECONDS: Final = 0.1
"""Delay before accepting connections again after running out of file descriptors or memory."""

KEEPALIVE_IDLE_SECONDS: Final = 60
"""Silence after which TCP probes a client. The probes also keep a NAT from forgetting the connection."""

KEEPALIVE_INTERVAL_SECONDS: Final = 20
KEEPALIVE_PROBES: Final = 6
"""Unanswered probes after which a client counts as vanished, so that an idle connection survives an outage of 100 s."""

DISCARD_BYTES_MAX: Final = 256 * 1024
"""The most unread data that is discarded when a stalled node disconnects a client."""

REASON_TLS_FAILED: Final = "tls_failed"


@dataclass(eq=False, repr=False)
class ConnectionListener:
    """Listening sockets that apply connection limits and TLS before handing a client to a protocol.

    Give a reserve only to a port whose protocol decides about its `guest`.
    """

    _limiter: ConnectionLimiter
    _protocol_factory: Callable[[], SlotHoldingProtocol]
    _certificate: ReloadingServerTlsContext | None
    _scheduler: HandshakeScheduler
    _reserve: ConnectionReserve | None = None

    def __post_init__(self) -> None:
        self._sockets: list[socket.socket] = []
        self._tasks: set[asyncio.Task[None]] = set()
        """The tasks of connections that are being established, and of guests."""
        self._is_closed = False
        self._clients: dict[socket.socket, Any] = {}
        """The sockets of the connected clients, with their peer addresses."""
        self.tls_context: ssl.SSLContext | None = (
            None if self._certificate is None else self._certificate.contexts()
        )
        """The TLS context of the latest connection, which is available without reading a file."""

    @property
    def sockets(self) -> tuple[socket.socket, ...]:
        """The listening sockets, which do not block."""
        return tuple(self._sockets)

    @property
    def port(self) -> int:
        """The TCP port that the listener is bound to."""
        port: int = self._sockets[0].getsockname()[1]
        return port

    async def open(self, host: str, port: int, backlog: int) -> None:
        """Bind to `host` and `port` and start accepting connections, raising `OSError` on failure."""
        # asyncio only resolves and binds. Accepting here lets a connection be counted before TLS starts;
        # upgrading an existing transport instead could lose handshake bytes that were already read.
        server = await asyncio.get_running_loop().create_server(
            asyncio.Protocol, host, port, start_serving=False
        )
        # uvloop binds twice if a name resolves to one address twice, and only one of those sockets could listen.
        distinct = {each.getsockname(): each for each in server.sockets}.values()
        sockets = [socket.socket(fileno=os.dup(each.fileno())) for each in distinct]
        self._sockets += sockets
        server.close()
        for each in sockets:
            each.setblocking(False)
            _enable_keepalive(each)
            each.listen(backlog)
            self._start_accepting(each)

    def close(self) -> None:
        """Stop accepting connections and end those that are being set up, leaving established ones open; safe to call twice."""
        loop = asyncio.get_running_loop()
        self._is_closed = True
        while self._sockets:
            listening = self._sockets.pop()
            loop.remove_reader(listening)
            listening.close()
        # A setup without TLS ends by itself. If it were cancelled, uvloop would close its transport without telling the protocol,
        # which may have read a request already.
        if self._certificate is not None:
            for task in self._tasks:
                loop.call_soon(task.cancel)  # the task must start first, to own its socket

    def serve_connection(self, raw: socket.socket, address: Any) -> None:
        """Serve a connection accepted from one of `sockets`, or reset it if it exceeds a limit or the listener is closed."""
        loop = asyncio.get_running_loop()
        raw.setblocking(False)
        peer = normalize_peer_address(address)
        serving = None if self._is_closed else self._admit(raw, peer)
        if serving is None:
            loop.call_soon(_reset_socket, raw)
            return
        self._clients[raw] = address
        task = loop.create_task(serving)
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)

    def disconnect_clients(self) -> None:
        """Shut down all client connections. Another thread may call this while the event loop is blocked."""
        for raw, address in self._clients.copy().items():
            # The loop may resume, close the socket and reuse its descriptor; hence the duplicate and the address check.
            with contextlib.suppress(OSError), raw.dup() as duplicate:
                if duplicate.getpeername() == address:
                    _shut_down_socket(duplicate)

    def _start_accepting(self, listening: socket.socket) -> None:
        if not self._is_closed:
            asyncio.get_running_loop().add_reader(listening, self._accept_connections, listening)

    def _accept_connections(self, listening: socket.socket) -> None:
        loop = asyncio.get_running_loop()
        for _ in range(ACCEPT_BATCH_MAX):
            try:
                raw, address = listening.accept()
            except BlockingIOError, InterruptedError, ConnectionError:
                return  # the queue is empty, or the client has disconnected
            except OSError as error:
                log.warning("cannot_accept", reason=error.strerror or str(error))
                loop.remove_reader(listening)
                loop.call_later(ACCEPT_RETRY_SECONDS, self._start_accepting, listening)
                return
            self.serve_connection(raw, address)

    def _admit(self, raw: socket.socket, peer: str) -> Coroutine[None, None, None] | None:
        """Take a slot or a place in the reserve, and return the coroutine that serves `raw`, or None if there is neither."""
        if self._limiter.is_full and self._reserve is not None and self._reserve.try_admit(peer):
            return self._serve_guest(raw, peer, self._reserve)
        return self._serve_client(raw, peer) if self._limiter.try_reserve_slot(peer) else None

    async def _serve_client(self, raw: socket.socket, peer: str) -> None:
        def release() -> None:
            self._clients.pop(raw, None)
            self._limiter.release_slot(peer)

        await self._establish_connection(raw, release)

    async def _serve_guest(self, raw: socket.socket, peer: str, reserve: ConnectionReserve) -> None:
        """Serve a connection from the reserve, and reset it if its request or its age calls for that."""
        has_ended = asyncio.Event()

        def release() -> None:
            self._clients.pop(raw, None)
            reserve.release(peer)
            has_ended.set()

        def turn_away(transport: asyncio.Transport | None) -> None:
            reserve.record_turned_away(peer)
            self._limiter.report_refusal(REASON_CONNECTION_LIMIT, peer)
            if transport is not None and raw.fileno() >= 0:
                _reset_on_close(raw)
                transport.abort()

        guest = Guest(partial(reserve.record_served, peer), turn_away)
        transport = None
        deadline = asyncio.get_running_loop().time() + GUEST_SECONDS_MAX
        try:
            # A setup without TLS never waits for the client. If it were cancelled, uvloop would not call `connection_lost`.
            async with asyncio.timeout_at(None if self._certificate is None else deadline):
                transport = await self._establish_connection(raw, release, guest)
            async with asyncio.timeout_at(deadline):
                await has_ended.wait()
        except TimeoutError:
            turn_away(transport)

    async def _establish_connection(
        self, raw: socket.socket, release: Callable[[], None], guest: Guest | None = None
    ) -> asyncio.Transport | None:
        """Connect a new protocol to `raw` and return the socket's transport, or None on failure. Its end calls `release`."""
        connection = self._protocol_factory()
        connection.connection_limiter = self._limiter
        connection.release_slot = release
        connection.guest = guest
        try:
            if self._certificate is not None:
                load_context = partial(self._load_tls_context, self._certificate)
                return await accept_tls(raw, connection, load_context, self._scheduler)
            loop = asyncio.get_running_loop()
            transport, _ = await loop.connect_accepted_socket(lambda: connection, raw)
        except OSError:  # handshake failure, disconnect or timeout
            self._limiter.on_dropped(REASON_TLS_FAILED)
            return None
        else:
            if self._is_closed:
                transport.abort()
            return transport
        finally:
            if not connection.was_established:
                release()

    def _load_tls_context(self, certificate: ReloadingServerTlsContext) -> ssl.SSLContext:
        self.tls_context = certificate.contexts()
        return self.tls_context


def _enable_keepalive(listening: socket.socket) -> None:
    """Make TCP close the connections of clients that vanish without a last packet. Accepted sockets inherit the options."""
    listening.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
    for name, value in (
        ("TCP_KEEPIDLE", KEEPALIVE_IDLE_SECONDS),
        ("TCP_KEEPALIVE", KEEPALIVE_IDLE_SECONDS),  # the same option on macOS
        ("TCP_KEEPINTVL", KEEPALIVE_INTERVAL_SECONDS),
        ("TCP_KEEPCNT", KEEPALIVE_PROBES),
    ):
        if hasattr(socket, name):
            listening.setsockopt(socket.IPPROTO_TCP, getattr(socket, name), value)


def _shut_down_socket(raw: socket.socket) -> None:
    """End a connection without closing its descriptor, and discard the requests that the client will now send elsewhere."""
    raw.shutdown(socket.SHUT_RDWR)
    # Discard all or nothing, so that the event loop never reads from the middle of a request.
    if len(raw.recv(DISCARD_BYTES_MAX, socket.MSG_PEEK)) < DISCARD_BYTES_MAX:
        raw.recv(DISCARD_BYTES_MAX)


def _reset_socket(raw: socket.socket) -> None:
    with raw:
        _reset_on_close(raw)


def _reset_on_close(raw: socket.socket) -> None:
    """Make the closing of a socket send a TCP reset, by setting a linger time of zero."""
    raw.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
