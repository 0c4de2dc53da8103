"""Request ordering, backpressure and timeouts for one Redis connection.

Requests take effect in order; consecutive ones on keys are started together, so that they share a commit. Reading pauses while
more than `READ_BYTES` are buffered behind them, and no request starts while the write buffer is full, so a client that never
reads cannot exhaust the node's memory. A failed request leaves the connection open; malformed input and timeouts close it.

An idle connection stays open, unless TCP's keepalive finds that its client has vanished. A connection has no task.
"""

from __future__ import annotations

import asyncio
from typing import TYPE_CHECKING, Any, Final, cast

from holdfast.protocol.wrong_port import wrong_port_response
from holdfast_coordinator.http.server.connection_limits import SlotHoldingProtocol
from holdfast_coordinator.redis import protocol

if TYPE_CHECKING:
    from collections.abc import Callable, Sequence

    from holdfast_coordinator.access import IdentityRegistry
    from holdfast_coordinator.redis.connection import CommandDispatcher

READ_BYTES: Final = 64 * 1024

PIPELINED_REQUESTS_MAX: Final = 1_024
"""Maximum requests of one connection that start together: about 15 ms of work, so that other connections are not starved."""

REQUEST_SECONDS_MAX: Final = 10.0
"""Timeout for receiving the rest of a partial request, and for a new client to authenticate."""

RESPONSE_SECONDS_MAX: Final = 30.0
"""Timeout for a client to read its responses once the write buffer is full."""

_Input = list[bytes] | Exception | None
"""A request, the error that parsing it raised, or None if it is incomplete."""


class RedisConnectionProtocol(SlotHoldingProtocol):
    """The asyncio protocol of one Redis connection.

    `create_dispatcher` is called on connect. The future `disconnected` completes when the connection closes.
    """

    def __init__(
        self, create_dispatcher: Callable[[RedisConnectionProtocol], CommandDispatcher]
    ) -> None:
        self._create_dispatcher = create_dispatcher
        self._dispatcher = cast("CommandDispatcher", None)
        self._reader = protocol.RequestReader()
        self._lookahead: _Input = None
        """The input that was parsed after the requests in progress and could not join them."""
        self._unanswered = 0
        """The number of requests in progress."""
        self._has_backlog = False
        """Whether buffered requests, an EOF or a full write buffer need handling after the current response."""
        self._is_dispatching = False
        """Whether the dispatcher is on the call stack, so that a response may arrive synchronously."""
        self._is_write_paused = False
        """Whether the write buffer is full because the client reads too slowly."""
        self._is_read_paused = False
        self._has_eof = False
        """Whether the client has closed its side of the connection."""
        self._read_timer: asyncio.TimerHandle | None = None
        self._write_timer: asyncio.TimerHandle | None = None
        self.disconnected: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        self.transport = cast("asyncio.Transport", None)

    # -- requests and responses --------------------------------------------------------------------------------------------

    def data_received(self, data: bytes) -> None:
        """Start a single complete request at once if the connection is idle, or else buffer the bytes."""
        if not (self._unanswered or self._is_write_paused) and self._lookahead is None:
            request = self._reader.parse_if_exactly_one_request(data)
            if request is not None:
                self._dispatch([request])
                if self._read_timer is not None or self._dispatcher.has_quit:
                    self._process_buffer()
                return
        self._reader.feed(data)
        self._process_buffer()

    def respond(self, responses: Sequence[protocol.Response]) -> None:
        """Send the responses to the oldest requests in progress. After the last one, schedule the next requests."""
        self._unanswered -= len(responses)
        if len(responses) == 1:
            self.send(responses[0])
        elif not self.disconnected.done():
            version = self._dispatcher.handshake.version
            self.transport.write(b"".join([protocol.encode_reply(r, version) for r in responses]))
        if self._has_backlog and not (self._unanswered or self._is_dispatching):
            asyncio.get_running_loop().call_soon(self._process_buffer)

    def send(self, response: protocol.Response) -> None:
        """Write a message without completing the current request, such as a subscription message."""
        if not self.disconnected.done():
            self.transport.write(
                protocol.encode_reply(response, self._dispatcher.handshake.version)
            )

    def _dispatch(self, requests: list[list[bytes]]) -> None:
        self._unanswered, self._is_dispatching = len(requests), True
        self._dispatcher.handle_requests(requests)
        self._is_dispatching = False

    def _process_buffer(self) -> None:
        """Start the next buffered requests. If they are answered at once, continue after other connections had a turn."""
        has_more = self._start_next_requests() and not self._unanswered
        if has_more:
            asyncio.get_running_loop().call_soon(self._process_buffer)
        if self.disconnected.done():
            return
        has_input = self._reader.unread_bytes > 0 or self._lookahead is not None
        is_waiting = self._unanswered > 0 or self._is_write_paused
        self._has_backlog = has_input or self._has_eof or self._is_write_paused
        if self._dispatcher.has_quit or (self._has_eof and not (is_waiting or has_more)):
            self.transport.close()
            return
        self._update_backpressure(is_paused=is_waiting or has_more)
        if not has_more:
            self._update_read_timeout(is_waiting=is_waiting)

    def _start_next_requests(self) -> bool:
        """Start the next buffered request, with those after it that can share its commit; return whether there was one."""
        dispatcher = self._dispatcher
        if (
            self._unanswered
            or self._is_write_paused
            or dispatcher.has_quit
            or self.disconnected.done()
        ):
            return False
        first = self._read_request()
        if not isinstance(first, list):
            return first is not None and self._reject_input(first)
        requests = [first]
        while len(requests) < PIPELINED_REQUESTS_MAX and dispatcher.can_share_commit(first):
            following = self._read_request()
            if not (isinstance(following, list) and dispatcher.can_share_commit(following)):
                self._lookahead = following
                break
            requests.append(following)
        self._dispatch(requests)
        return True

    def _read_request(self) -> _Input:
        found, self._lookahead = self._lookahead, None
        is_anonymous = self._dispatcher.handshake.identity is None
        bytes_max = (
            protocol.ANONYMOUS_REQUEST_BYTES_MAX if is_anonymous else protocol.REQUEST_BYTES_MAX
        )
        try:
            return found or self._reader.next(bytes_max)
        except (protocol.RequestTooLarge, protocol.ProtocolError) as error:
            return error

    def _reject_input(self, error: Exception) -> bool:
        """Respond to input that is not a request to run, and return whether the connection continues."""
        if isinstance(error, protocol.RequestTooLarge):
            self._dispatcher.transaction.fail()
            detail = "the request is larger than the size limit of this port and was not run"
            self.send(protocol.ErrorReply(f"REFUSED {detail}"))
            return True
        if isinstance(error, protocol.UnexpectedHttpRequest):
            self.transport.write(wrong_port_response("clients of Redis"))
        else:
            self.send(protocol.ErrorReply(f"ERR {error}"))
        self._dispatcher.has_quit = True
        return False

    def _update_backpressure(self, *, is_paused: bool) -> None:
        is_paused = is_paused and self._reader.unread_bytes > READ_BYTES
        if is_paused != self._is_read_paused:
            self._is_read_paused = is_paused
            if is_paused:
                self.transport.pause_reading()
            else:
                self.transport.resume_reading()

    def _update_read_timeout(self, *, is_waiting: bool) -> None:
        """Arm the read timeout while a request is incomplete or the client is unauthenticated; otherwise cancel it."""
        is_authenticated = self._dispatcher.handshake.identity is not None
        if is_waiting or (is_authenticated and self._reader.is_between_requests):
            if self._read_timer is not None:
                self._read_timer.cancel()
                self._read_timer = None
        elif self._read_timer is None:
            loop = asyncio.get_running_loop()
            self._read_timer = loop.call_later(REQUEST_SECONDS_MAX, self.abort)

    # -- the connection ----------------------------------------------------------------------------------------------------

    def abort(self) -> None:
        """Close the connection immediately and cancel the request in progress."""
        self._dispatcher.cancel_request()
        self.transport.abort()

    def apply_access(self, access: IdentityRegistry) -> None:
        """Apply new identities, and abort the connection if that takes a right from it."""
        if not self._dispatcher.handshake.apply_access(access):
            self._dispatcher.has_quit = (
                True  # buffered requests must not start before the connection is gone
            )
            self.abort()

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        """Create the connection's dispatcher and start the authentication timeout."""
        self.was_established = True
        self.transport = cast("Any", transport)
        self._dispatcher = self._create_dispatcher(self)
        self._update_read_timeout(is_waiting=False)

    def eof_received(self) -> bool:
        """Finish the requests already received after a half-close; a TLS connection closes at once."""
        self._has_eof = True
        self._dispatcher.cancel_blpop()
        self._process_buffer()
        return self.transport.get_extra_info("sslcontext") is None

    def pause_writing(self) -> None:
        """Stop starting requests and arm the write timeout, because the write buffer is full."""
        self._is_write_paused = self._has_backlog = True
        self._dispatcher.writable.clear()
        self._write_timer = asyncio.get_running_loop().call_later(RESPONSE_SECONDS_MAX, self.abort)

    def resume_writing(self) -> None:
        """Cancel the write timeout and continue with the buffered requests."""
        self._is_write_paused = False
        self._dispatcher.writable.set()
        if self._write_timer is not None:
            self._write_timer.cancel()
            self._write_timer = None
        self._process_buffer()

    def connection_lost(self, exc: Exception | None) -> None:
        """Cancel the timeouts and free the connection's slot."""
        for timer in (self._read_timer, self._write_timer):
            if timer is not None:
                timer.cancel()
        self.disconnected.set_result(None)
        self._dispatcher.writable.set()
        self.release_slot()
