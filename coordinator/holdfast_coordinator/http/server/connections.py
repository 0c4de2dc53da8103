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
import ipaddress
import os
import socket
import struct
from typing import TYPE_CHECKING, Any, Final

import aiohttp
import structlog
from aiohttp import StreamReader, web
from aiohttp.http_parser import HttpRequestParser

from holdfast_coordinator.http.server import plaintext_rejection
from holdfast_coordinator.http.server.direct import HEADS_BEGIN

if TYPE_CHECKING:
    from collections.abc import Callable

    from holdfast_coordinator.http.server.direct import Direct, DirectCall
    from holdfast_coordinator.server_certificates import ServerCertificate

log = structlog.get_logger("holdfast.http")

ACCEPTED_AT_ONCE_MAX: Final = 128
"""Maximum connections accepted per event loop iteration, so that a flood cannot starve existing clients."""

ACCEPT_AGAIN_SECONDS: Final = 0.1
"""Delay before accepting connections again after running out of file descriptors or memory."""

TLS_SECONDS_MAX: Final = 10.0
"""Timeout of the TLS handshake; five intercontinental round trips with one lost packet take under 3 s."""

ANSWER_SECONDS_MAX: Final = 30.0
"""Time allowed for a client to read a buffered response: enough for 1,000 locks over a poor mobile link."""

GRACE_TURNS: Final = 16
"""Extra event loop iterations before a header timeout takes effect; received data reaches its handler within six."""

IPV6_NETWORK_BITS: Final = 64
"""Length of the IPv6 prefix whose addresses count as a single client."""

END_OF_HEAD: Final = b"\r\n\r\n"

CONNECTIONS_MAX: Final = "connections_max"
PER_PEER_MAX: Final = "connections_per_peer_max"
TLS_FAILED: Final = "tls_failed"
HEAD_TOO_SLOW: Final = "head_read_ms_max"
ANSWER_NOT_TAKEN: Final = "answer_not_taken"


class Doors:
    """A limit on open connections, in total and per client address.

    `on_dropped` is called with the reason whenever a connection is rejected or aborted.
    """

    def __init__(
        self, total_max: int, per_peer_max: int, ended: Callable[[str], object] = lambda _: None
    ) -> None:
        self._total_max = total_max
        self._per_peer_max = per_peer_max
        self._by_peer: dict[str, int] = {}
        self.ended = ended
        self.count = 0

    def enter(self, peer: str) -> bool:
        """Reserve a connection slot for `peer`, or report the exceeded limit and return False."""
        inside = self._by_peer.get(peer, 0)
        if self.count >= self._total_max or inside >= self._per_peer_max:
            self.ended(CONNECTIONS_MAX if self.count >= self._total_max else PER_PEER_MAX)
            return False
        self._by_peer[peer] = inside + 1
        self.count += 1
        return True

    def leave(self, peer: str) -> None:
        """Release a connection slot that was reserved for `peer`."""
        self.count -= 1
        remaining = self._by_peer[peer] - 1
        if remaining:
            self._by_peer[peer] = remaining
        else:
            del self._by_peer[peer]


def peer_of(peername: Any) -> str:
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


class Guest(asyncio.BaseProtocol):
    """The base protocol of HTTP and Redis connections that occupy a slot in the connection limiter.

    A subclass sets `was_established` in `connection_made` and calls `release_slot` in `connection_lost`. If the TLS
    handshake fails, the listener releases the slot instead.
    """

    doors: Doors
    left: Callable[[], object]
    was_made = False


AIOHTTP_KNOWN: Final = "3.14."
"""Version prefix of the aiohttp releases whose private members the fast path was tested against."""

_PRIVATE_PARTS: Final = (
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


def can_answer_directly(
    handler: type = web.RequestHandler,
    parser: type = HttpRequestParser,
    version: str = aiohttp.__version__,
) -> bool:
    """Return whether the installed aiohttp has the private members that the fast path needs.

    Otherwise every request takes the general path, which is slower but behaves the same.
    """
    return (
        version.startswith(AIOHTTP_KNOWN)
        and all(hasattr(handler, part) for part in _PRIVATE_PARTS)
        and hasattr(parser, "message_consumed")  # not in 3.14.0
        and hasattr(StreamReader, "_buffer")
    )


class Connection(web.RequestHandler, Guest):
    """An aiohttp server connection extended with read and write timeouts and the fast path."""

    head_seconds_max: float
    direct: Direct | None = None
    """The HTTP fast path, or None if the installed aiohttp does not support it."""
    _call: DirectCall | None = None
    """The fast-path request in progress, during which aiohttp's connection task stays asleep."""
    _held = b""
    """Received bytes that have not been parsed yet."""
    _timer: asyncio.Handle | None = None
    _stuck: asyncio.TimerHandle | None = None
    _is_between_requests = True
    _rest: StreamReader | None = None
    """The body of a request whose response was sent before the body had fully arrived."""

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        """Start the timeout for the first request's headers."""
        self.was_made = True
        super().connection_made(transport)
        self._expect_head()

    def data_received(self, data: bytes) -> None:
        """Dispatch received bytes, or buffer them while a fast-path request is in progress."""
        if data and (self._held or self._call is not None):
            # Pipelined requests are parsed after the current response has been sent.
            self._held += data
            if self._call is not None and self.transport is not None:
                self.transport.pause_reading()
        else:
            self._receive(data)

    def _receive(self, data: bytes, *, is_again: bool = False) -> None:
        # Headers usually arrive in one packet and need no timer.
        if (
            data  # aiohttp passes empty data when it resumes reading
            and self._is_between_requests
            and self._timer is None
            and END_OF_HEAD not in data
            and (self._rest is None or self._rest.is_eof())
        ):
            self._expect_head()
        if self.direct is None or not data.startswith(HEADS_BEGIN):
            super().data_received(data)
        elif self._is_idle:
            self._receive_call(data, self.direct)
        elif is_again:
            super().data_received(data)
        else:
            # The connection task may still be finishing the previous request; retry in the next iteration.
            self._held = data
            self._loop.call_soon(self._receive_again)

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

    def _receive_again(self) -> None:
        data, self._held = self._held, b""
        if self.transport is not None:
            self._receive(data, is_again=True)

    def _receive_call(self, data: bytes, direct: Direct) -> None:
        """Parse a request and serve it on the fast path if eligible, or else wake aiohttp's connection task."""
        waiter, self._waiter = self._waiter, None
        try:
            super().data_received(data)
        finally:
            self._waiter = waiter
        messages, parser, transport = self._messages, self._parser, self.transport
        if len(messages) == 1 and parser is not None and transport is not None:
            call = direct.call_of(*messages[0], self)
            if call is not None:
                messages.clear()
                parser.message_consumed()
                # No request outlasts the keep-alive timeout, so the connection is not closed as idle.
                self._next_keepalive_close_time = self._loop.time() + self.keepalive_timeout
                self._head_came()
                if isinstance(call, bytes):
                    transport.write(call)
                else:
                    self._call = call
                    self._is_between_requests = False
                    self._request_in_progress = True
                    call.begin()
                return
        if messages and waiter is not None:
            waiter.set_result(None)

    def send_response(self, response: bytes) -> None:
        """Send the response to the current fast-path request and resume reading."""
        self._call = None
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
        elif self._held:
            transport.resume_reading()
            self._loop.call_soon(self._receive_again)

    def request_began(self) -> None:
        """Cancel the header timeout when a request reaches its handler."""
        self._is_between_requests = False
        self._head_came()

    def request_ended(self, body: StreamReader) -> None:
        """Record that the request handler has finished, remembering any body that is still arriving."""
        self._is_between_requests = True
        self._rest = None if body.is_eof() else body

    def pause_writing(self) -> None:
        """Start the write timeout when the send buffer fills up."""
        super().pause_writing()
        self._await_reader()

    def resume_writing(self) -> None:
        """Cancel the write timeout when the send buffer has drained."""
        super().resume_writing()
        if self._stuck is not None:
            self._stuck.cancel()
            self._stuck = None

    async def start(self) -> None:
        """Serve requests until the connection closes, then limit the time for flushing unsent data."""
        await super().start()
        self._await_rest()

    def force_close(self) -> None:
        """Close the connection, limiting the time for flushing unsent data."""
        self._await_rest()
        super().force_close()

    def _await_rest(self) -> None:
        """Start the write timeout if the transport still has unsent data.

        A closed transport flushes without a time limit. Call this before closing: a TLS transport that was closed twice
        no longer reports its buffer size.
        """
        if self.transport is not None and self.transport.get_write_buffer_size() > 0:
            self._await_reader()

    def connection_lost(self, exc: BaseException | None) -> None:
        """Abandon any fast-path request, cancel the timers and release the connection slot."""
        if self._call is not None:
            call, self._call = self._call, None
            call.lost()
        super().connection_lost(exc)  # may start the write timer, so cancel afterwards
        for timer in (self._timer, self._stuck):
            if timer is not None:
                timer.cancel()
        self.left()

    def _expect_head(self) -> None:
        self._timer = self._loop.call_later(self.head_seconds_max, self._head_is_late, GRACE_TURNS)

    def _head_came(self) -> None:
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None

    def _head_is_late(self, turns: int) -> None:
        """Abort the connection unless the request headers are read within a few more event loop iterations.

        Time 0: the process stalls for longer than the header timeout, while the headers arrive. Time 1: the timer fires
        before the socket is read. Without the grace period, a prompt client would be disconnected.
        """
        if turns > 0:
            self._timer = self._loop.call_soon(self._head_is_late, turns - 1)
        else:
            self._cut_off(self.transport, HEAD_TOO_SLOW)

    def _await_reader(self) -> None:
        if self._stuck is None:
            self._stuck = self._loop.call_later(
                ANSWER_SECONDS_MAX, self._cut_off, self.transport, ANSWER_NOT_TAKEN
            )

    def _cut_off(self, transport: asyncio.Transport | None, why: str) -> None:
        if transport is not None:
            self.doors.ended(why)
            transport.abort()


class Listener:
    """Listening sockets that apply connection limits and TLS before handing a client to a protocol."""

    def __init__(
        self, doors: Doors, make: Callable[[], Guest], certificate: ServerCertificate | None
    ) -> None:
        self._doors = doors
        self._make = make
        self._certificate = certificate
        self._sockets: list[socket.socket] = []
        self._handshakes: set[asyncio.Task[None]] = set()
        self._is_closed = False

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
        self._sockets = [socket.socket(fileno=os.dup(each.fileno())) for each in server.sockets]
        server.close()
        for each in self._sockets:
            each.setblocking(False)
            each.listen(backlog)
            self._watch(each)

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

    def _watch(self, listening: socket.socket) -> None:
        if not self._is_closed:
            asyncio.get_running_loop().add_reader(listening, self._accept, listening)

    def _accept(self, listening: socket.socket) -> None:
        loop = asyncio.get_running_loop()
        for _ in range(ACCEPTED_AT_ONCE_MAX):
            try:
                raw, address = listening.accept()
            except (BlockingIOError, InterruptedError, ConnectionError):
                return  # the queue is empty, or the client has disconnected
            except OSError as error:
                log.warning("cannot_accept", reason=error.strerror or str(error))
                loop.remove_reader(listening)
                loop.call_later(ACCEPT_AGAIN_SECONDS, self._watch, listening)
                return
            raw.setblocking(False)
            peer = peer_of(address)
            if not self._doors.enter(peer):
                loop.call_soon(_reset, raw)
                continue
            task = loop.create_task(self._let_in(raw, peer))
            self._handshakes.add(task)
            task.add_done_callback(self._handshakes.discard)

    async def _let_in(self, raw: socket.socket, peer: str) -> None:
        connection = self._make()
        connection.doors = self._doors
        connection.left = lambda: self._doors.leave(peer)
        loop, certificate = asyncio.get_running_loop(), self._certificate
        try:
            if certificate is None:
                await loop.connect_accepted_socket(lambda: connection, raw)
            elif await plaintext_rejection.was_turned_away(raw, TLS_SECONDS_MAX):
                self._doors.ended(TLS_FAILED)
            else:
                context = certificate.contexts()
                await loop.connect_accepted_socket(
                    lambda: connection, raw, ssl=context, ssl_handshake_timeout=TLS_SECONDS_MAX
                )
        except OSError:  # handshake failure, disconnect or timeout
            self._doors.ended(TLS_FAILED)
        finally:
            if not connection.was_made:
                self._doors.leave(peer)


def _reset(raw: socket.socket) -> None:
    """Close a socket with a TCP reset by setting a linger time of zero."""
    with raw:
        raw.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
