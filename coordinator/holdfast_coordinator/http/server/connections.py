"""Accepting client connections: connection limits, TLS handshakes and timeouts.

Every phase has a timeout, so an idle or slow client cannot occupy a connection:

    first byte, TLS handshake    TLS_HANDSHAKE_TIMEOUT_SECONDS each
    request headers              head_read_ms_max
    request body                 10 s
    reading the response         RESPONSE_WRITE_TIMEOUT_SECONDS
    idle                         75 s

Connections count towards the limits from the moment of acceptance, including those that never complete TLS. A
connection above a limit is reset, which is cheaper than any response, and the client tries another node. Certificate
files are checked for each connection, so replacing them needs no restart.
"""

from __future__ import annotations

import asyncio
import contextlib
import ipaddress
import os
import socket
import struct
from dataclasses import dataclass
from functools import partial
from typing import TYPE_CHECKING, Any, Final

import aiohttp
import structlog
from aiohttp import StreamReader, web
from aiohttp.http_parser import HttpRequestParser

from holdfast import wire
from holdfast_coordinator.http.server.fast_path import FAST_PATH_REQUEST_LINES
from holdfast_coordinator.http.server.handshakes import accept_tls

if TYPE_CHECKING:
    import ssl
    from collections.abc import Callable

    from holdfast_coordinator.access import IdentityRegistry
    from holdfast_coordinator.http.server.fast_path import FastPathRequest, HttpFastPath
    from holdfast_coordinator.http.server.handshake_scheduler import HandshakeScheduler
    from holdfast_coordinator.process.server_certificates import ReloadingServerTlsContext

log = structlog.get_logger("holdfast.http")

ACCEPT_BATCH_MAX: Final = 128
"""Maximum connections accepted per event loop iteration, so that a flood cannot starve existing clients."""

ACCEPT_RETRY_SECONDS: Final = 0.1
"""Delay before accepting connections again after running out of file descriptors or memory."""

RESPONSE_WRITE_TIMEOUT_SECONDS: Final = 30.0
"""Time allowed for a client to read a buffered response: enough for 1,000 locks over a poor mobile link."""

HEADER_GRACE_ITERATIONS: Final = 16
"""Extra event loop iterations before a header timeout takes effect; received data reaches its handler within six."""

IPV6_NETWORK_BITS: Final = 64
"""Length of the IPv6 prefix whose addresses count as a single client."""

DISCARD_BYTES_MAX: Final = 256 * 1024
"""The most unread data that is discarded when a stalled node disconnects a client."""

PIPELINED_BYTES_MAX: Final = 64 * 1024
"""Bytes buffered behind a fast-path request at which reading pauses. Until then, a waiter's disconnect is noticed at once."""

END_OF_HEADERS: Final = b"\r\n\r\n"

REASON_CONNECTION_LIMIT: Final = "connections_max"
REASON_PER_PEER_LIMIT: Final = "connections_per_peer_max"
REASON_TLS_FAILED: Final = "tls_failed"
REASON_HEADER_TIMEOUT: Final = "head_read_ms_max"
REASON_WRITE_TIMEOUT: Final = "answer_not_taken"


class ConnectionLimiter:
    """A limit on open connections, in total and per client address.

    `on_dropped` is called with the reason whenever a connection is rejected or aborted.
    """

    def __init__(
        self,
        total_max: int,
        per_peer_max: int,
        on_dropped: Callable[[str], object] = lambda _: None,
    ) -> None:
        self._total_max = total_max
        self._per_peer_max = per_peer_max
        self._by_peer: dict[str, int] = {}
        self.on_dropped = on_dropped
        self.count = 0

    def try_reserve_slot(self, peer: str) -> bool:
        """Reserve a connection slot for `peer`, or report the exceeded limit and return False."""
        peer_count = self._by_peer.get(peer, 0)
        if self.count >= self._total_max or peer_count >= self._per_peer_max:
            self.on_dropped(
                REASON_CONNECTION_LIMIT if self.count >= self._total_max else REASON_PER_PEER_LIMIT
            )
            return False
        self._by_peer[peer] = peer_count + 1
        self.count += 1
        return True

    def release_slot(self, peer: str) -> None:
        """Release a connection slot that was reserved for `peer`."""
        self.count -= 1
        remaining = self._by_peer[peer] - 1
        if remaining:
            self._by_peer[peer] = remaining
        else:
            del self._by_peer[peer]

    def measure_usage(self) -> dict[str, tuple[int, int]]:
        """Return the usage and the maximum of both limits by name; the per-peer usage is that of the busiest peer."""
        return {
            REASON_CONNECTION_LIMIT: (self.count, self._total_max),
            REASON_PER_PEER_LIMIT: (max(self._by_peer.values(), default=0), self._per_peer_max),
        }


def normalize_peer_address(peername: Any) -> str:
    """Return the IPv4 address or IPv6 network under which a socket's peer counts towards connection limits."""
    try:
        address = ipaddress.ip_address(str(peername[0]).partition("%")[0])
    except (ValueError, TypeError, IndexError):
        return ""
    if isinstance(address, ipaddress.IPv6Address):
        if address.ipv4_mapped is not None:
            return str(address.ipv4_mapped)
        return str(ipaddress.IPv6Network((address, IPV6_NETWORK_BITS), strict=False))
    return str(address)


class SlotHoldingProtocol(asyncio.Protocol):
    """The base protocol of HTTP and Redis connections that occupy a slot in the connection limiter.

    A subclass sets `was_established` in `connection_made` and calls `release_slot` in `connection_lost`. If the TLS
    handshake fails, the listener releases the slot instead.
    """

    connection_limiter: ConnectionLimiter
    release_slot: Callable[[], object]
    was_established = False


FAST_PATH_AIOHTTP_VERSION: Final = "3.14."
"""Version prefix of the aiohttp releases whose private members the fast path was tested against."""

_AIOHTTP_PRIVATE_MEMBERS: Final = (
    "_close",
    "_force_close",
    "_handler_waiter",
    "_keepalive_handle",
    "_messages",
    "_next_keepalive_close_time",
    "_parser",
    "_request_in_progress",
    "_waiter",
)


def can_use_fast_path(
    handler: type = web.RequestHandler,
    parser: type = HttpRequestParser,
    version: str = aiohttp.__version__,
) -> bool:
    """Return whether the installed aiohttp has the private members that the fast path needs.

    Otherwise every request takes the general path, which is slower but behaves the same.
    """
    return (
        version.startswith(FAST_PATH_AIOHTTP_VERSION)
        and all(hasattr(handler, part) for part in _AIOHTTP_PRIVATE_MEMBERS)
        and hasattr(parser, "message_consumed")  # not in 3.14.0
        and hasattr(StreamReader, "_buffer")
    )


class HttpConnection(web.RequestHandler, SlotHoldingProtocol):
    """An aiohttp server connection extended with read and write timeouts and the fast path."""

    header_timeout_seconds: float
    fast_path: HttpFastPath | None = None
    """The HTTP fast path, or None if the installed aiohttp does not support it."""
    _fast_request: FastPathRequest | None = None
    """The fast-path request in progress, during which aiohttp's connection task stays asleep."""
    _unparsed_data = b""
    """Received bytes that have not been parsed yet."""
    _header_timer: asyncio.Handle | None = None
    _write_timer: asyncio.TimerHandle | None = None
    _is_between_requests = True
    _unread_body: StreamReader | None = None
    """The body of a request whose response was sent before the body had fully arrived."""

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        """Start the timeout for the first request's headers."""
        self.was_established = True
        super().connection_made(transport)
        self._start_header_timer()

    def data_received(self, data: bytes) -> None:
        """Dispatch received bytes, or buffer them while a fast-path request is in progress."""
        if data and (self._unparsed_data or self._fast_request is not None):
            # Pipelined requests are parsed after the current response has been sent.
            self._unparsed_data += data
            is_full = len(self._unparsed_data) >= PIPELINED_BYTES_MAX
            if is_full and self._fast_request is not None and self.transport is not None:
                self.transport.pause_reading()
        else:
            self._dispatch_data(data)

    def _dispatch_data(self, data: bytes, *, is_retry: bool = False) -> None:
        # Headers usually arrive in one packet and need no timer.
        if (
            data  # aiohttp passes empty data when it resumes reading
            and self._is_between_requests
            and self._header_timer is None
            and END_OF_HEADERS not in data
            and (self._unread_body is None or self._unread_body.is_eof())
        ):
            self._start_header_timer()
        if self.fast_path is None or not data.startswith(FAST_PATH_REQUEST_LINES):
            super().data_received(data)
        elif self._is_idle:
            self._try_fast_path(data, self.fast_path)
        elif is_retry:
            super().data_received(data)
        else:
            # The connection task may still be finishing the previous request; retry in the next iteration.
            self._unparsed_data = data
            self._loop.call_soon(self._dispatch_buffered_data)

    @property
    def _is_idle(self) -> bool:
        """Whether aiohttp's connection task is waiting for the next request and can be left asleep."""
        waiter = self._waiter
        return (
            waiter is not None
            and not waiter.done()
            and self._keepalive_handle is not None
            and not self.writing_paused
        )

    def _dispatch_buffered_data(self) -> None:
        data, self._unparsed_data = self._unparsed_data, b""
        if self.transport is not None:
            self._dispatch_data(data, is_retry=True)

    def _try_fast_path(self, data: bytes, fast_path: HttpFastPath) -> None:
        """Parse a request and serve it on the fast path if eligible, or else wake aiohttp's connection task."""
        waiter, self._waiter = self._waiter, None
        try:
            super().data_received(data)
        finally:
            self._waiter = waiter
        messages, parser, transport = self._messages, self._parser, self.transport
        if len(messages) == 1 and parser is not None and transport is not None:
            request = fast_path.try_prepare_request(*messages[0], self)
            if request is not None:
                messages.clear()
                parser.message_consumed()
                # aiohttp takes the connection for idle. Only a wait for a lock can outlast its timeout.
                self._next_keepalive_close_time = self._loop.time() + self.keepalive_timeout
                self._cancel_header_timer()
                if isinstance(request, bytes):
                    transport.write(request)
                else:
                    self._next_keepalive_close_time += request.wait_ms / wire.MS_PER_SECOND
                    self._fast_request = request
                    self._is_between_requests = False
                    self._request_in_progress = True
                    request.submit()
                return
        if messages and waiter is not None:
            waiter.set_result(None)

    def send_response(self, response: bytes) -> None:
        """Send the response to the current fast-path request and resume reading."""
        if self._fast_request is not None and self._fast_request.wait_ms > 0:
            self._next_keepalive_close_time = self._loop.time() + self.keepalive_timeout
        self._fast_request = None
        self._is_between_requests = True
        self._request_in_progress = False
        transport = self.transport
        if transport is None:
            return
        transport.write(response)
        if self._handler_waiter is not None and not self._handler_waiter.done():
            self._handler_waiter.set_result(None)  # shutdown is waiting for this response
        if self._close and not self._force_close:
            transport.close()
        elif self._unparsed_data:
            transport.resume_reading()
            self._loop.call_soon(self._dispatch_buffered_data)

    def apply_access(self, registry: IdentityRegistry) -> None:
        """Apply reloaded identities to the fast-path request in progress, which may be waiting for a lock."""
        if self._fast_request is not None:
            self._fast_request.abort_if_revoked(registry)

    def _abandon_fast_request(self) -> None:
        request = self._fast_request
        if request is not None:
            self._fast_request = None
            request.on_disconnect()

    def on_request_started(self) -> None:
        """Cancel the header timeout when a request reaches its handler."""
        self._is_between_requests = False
        self._cancel_header_timer()

    def on_request_finished(self, body: StreamReader) -> None:
        """Record that the request handler has finished, remembering any body that is still arriving."""
        self._is_between_requests = True
        self._unread_body = None if body.is_eof() else body

    def pause_writing(self) -> None:
        """Start the write timeout when the send buffer fills up."""
        super().pause_writing()
        self._start_write_timer()

    def resume_writing(self) -> None:
        """Cancel the write timeout when the send buffer has drained."""
        super().resume_writing()
        if self._write_timer is not None:
            self._write_timer.cancel()
            self._write_timer = None

    async def start(self) -> None:
        """Serve requests until the connection closes, then limit the time for flushing unsent data."""
        await super().start()
        self._start_write_timer_if_unsent()

    def force_close(self) -> None:
        """Abandon any fast-path request and close the connection, limiting the time for flushing unsent data."""
        # With TLS, `connection_lost` waits for the client, and a stopping node must withdraw its waiters first.
        self._abandon_fast_request()
        self._start_write_timer_if_unsent()
        super().force_close()

    def _start_write_timer_if_unsent(self) -> None:
        """Start the write timeout if the transport still has unsent data.

        A closed transport flushes without a time limit. Call this before closing: a TLS transport that was closed twice
        no longer reports its buffer size.
        """
        if self.transport is not None and self.transport.get_write_buffer_size() > 0:
            self._start_write_timer()

    def connection_lost(self, exc: BaseException | None) -> None:
        """Abandon any fast-path request, cancel the timers and release the connection slot."""
        self._abandon_fast_request()
        super().connection_lost(exc)  # may start the write timer, so cancel afterwards
        for timer in (self._header_timer, self._write_timer):
            if timer is not None:
                timer.cancel()
        self.release_slot()

    def _start_header_timer(self) -> None:
        self._header_timer = self._loop.call_later(
            self.header_timeout_seconds, self._on_header_timeout, HEADER_GRACE_ITERATIONS
        )

    def _cancel_header_timer(self) -> None:
        if self._header_timer is not None:
            self._header_timer.cancel()
            self._header_timer = None

    def _on_header_timeout(self, iterations: int) -> None:
        """Abort the connection unless the request headers are read within a few more event loop iterations.

        Time 0: the process stalls for longer than the header timeout, while the headers arrive. Time 1: the timer fires
        before the socket is read. Without the grace period, a prompt client would be disconnected.
        """
        if iterations > 0:
            self._header_timer = self._loop.call_soon(self._on_header_timeout, iterations - 1)
        else:
            self._abort_connection(self.transport, REASON_HEADER_TIMEOUT)

    def _start_write_timer(self) -> None:
        if self._write_timer is None:
            self._write_timer = self._loop.call_later(
                RESPONSE_WRITE_TIMEOUT_SECONDS,
                self._abort_connection,
                self.transport,
                REASON_WRITE_TIMEOUT,
            )

    def _abort_connection(self, transport: asyncio.Transport | None, reason: str) -> None:
        if transport is not None:
            self.connection_limiter.on_dropped(reason)
            transport.abort()


@dataclass(eq=False, repr=False)
class ConnectionListener:
    """Listening sockets that apply connection limits and TLS before handing a client to a protocol."""

    _limiter: ConnectionLimiter
    _protocol_factory: Callable[[], SlotHoldingProtocol]
    _certificate: ReloadingServerTlsContext | None
    _scheduler: HandshakeScheduler

    def __post_init__(self) -> None:
        self._sockets: list[socket.socket] = []
        self._handshakes: set[asyncio.Task[None]] = set()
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
        sockets = [socket.socket(fileno=os.dup(each.fileno())) for each in server.sockets]
        self._sockets += sockets
        server.close()
        for each in sockets:
            each.setblocking(False)
            each.listen(backlog)
            self._start_accepting(each)

    def close(self) -> None:
        """Stop accepting connections and cancel TLS handshakes, leaving established connections open; safe to call twice."""
        loop = asyncio.get_running_loop()
        self._is_closed = True
        while self._sockets:
            listening = self._sockets.pop()
            loop.remove_reader(listening)
            listening.close()
        for task in self._handshakes:
            loop.call_soon(task.cancel)  # the task must start first, to own its socket

    def serve_connection(self, raw: socket.socket, address: Any) -> None:
        """Serve a connection accepted from one of `sockets`, or reset it if it exceeds a limit or the listener is closed."""
        loop = asyncio.get_running_loop()
        raw.setblocking(False)
        peer = normalize_peer_address(address)
        if self._is_closed or not self._limiter.try_reserve_slot(peer):
            loop.call_soon(_reset_socket, raw)
            return
        self._clients[raw] = address
        task = loop.create_task(self._establish_connection(raw, peer))
        self._handshakes.add(task)
        task.add_done_callback(self._handshakes.discard)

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
            except (BlockingIOError, InterruptedError, ConnectionError):
                return  # the queue is empty, or the client has disconnected
            except OSError as error:
                log.warning("cannot_accept", reason=error.strerror or str(error))
                loop.remove_reader(listening)
                loop.call_later(ACCEPT_RETRY_SECONDS, self._start_accepting, listening)
                return
            self.serve_connection(raw, address)

    async def _establish_connection(self, raw: socket.socket, peer: str) -> None:
        connection = self._protocol_factory()
        connection.connection_limiter = self._limiter
        connection.release_slot = lambda: self._release_client(raw, peer)
        try:
            if self._certificate is None:
                await asyncio.get_running_loop().connect_accepted_socket(lambda: connection, raw)
            else:
                load_context = partial(self._load_tls_context, self._certificate)
                await accept_tls(raw, connection, load_context, self._scheduler)
        except OSError:  # handshake failure, disconnect or timeout
            self._limiter.on_dropped(REASON_TLS_FAILED)
        finally:
            if not connection.was_established:
                self._release_client(raw, peer)

    def _load_tls_context(self, certificate: ReloadingServerTlsContext) -> ssl.SSLContext:
        self.tls_context = certificate.contexts()
        return self.tls_context

    def _release_client(self, raw: socket.socket, peer: str) -> None:
        self._clients.pop(raw, None)
        self._limiter.release_slot(peer)


def _shut_down_socket(raw: socket.socket) -> None:
    """End a connection without closing its descriptor, and discard the requests that the client will now send elsewhere."""
    raw.shutdown(socket.SHUT_RDWR)
    # Discard all or nothing, so that the event loop never reads from the middle of a request.
    if len(raw.recv(DISCARD_BYTES_MAX, socket.MSG_PEEK)) < DISCARD_BYTES_MAX:
        raw.recv(DISCARD_BYTES_MAX)


def _reset_socket(raw: socket.socket) -> None:
    """Close a socket with a TCP reset by setting a linger time of zero."""
    with raw:
        raw.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
