"""A client's HTTP connection: its timeouts, and the entry to the fast path.

Every phase has a timeout, so an idle or slow client cannot occupy a connection:

    request headers              head_read_ms_max
    request body                 10 s
    reading the response         RESPONSE_WRITE_TIMEOUT_SECONDS
    idle                         75 s
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

import aiohttp
from aiohttp import StreamReader, web
from aiohttp.http_parser import HttpRequestParser

from holdfast import wire
from holdfast_coordinator.http.server.connection_limits import SlotHoldingProtocol
from holdfast_coordinator.http.server.fast_path import FAST_PATH_REQUEST_LINES

if TYPE_CHECKING:
    import asyncio

    from holdfast_coordinator.access import IdentityRegistry
    from holdfast_coordinator.http.server.fast_path import FastPathRequest, HttpFastPath

RESPONSE_WRITE_TIMEOUT_SECONDS: Final = 30.0
"""Time allowed for a client to read a buffered response: enough for 1,000 locks over a poor mobile link."""

HEADER_GRACE_ITERATIONS: Final = 16
"""Extra event loop iterations before a header timeout takes effect; received data reaches its handler within six."""

PIPELINED_BYTES_MAX: Final = 64 * 1024
"""Bytes buffered behind a fast-path request at which reading pauses. Until then, a waiter's disconnect is noticed at once."""

END_OF_HEADERS: Final = b"\r\n\r\n"

REASON_HEADER_TIMEOUT: Final = "head_read_ms_max"
REASON_WRITE_TIMEOUT: Final = "answer_not_taken"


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
        if self.guest is not None:
            self.fast_path = None  # it would bypass the middleware that restricts guests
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
        self.transport = (
            None  # nothing is left to send, and a closed TLS transport of asyncio fails when asked
        )
        super().connection_lost(exc)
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
