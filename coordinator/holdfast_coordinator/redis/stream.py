"""Request ordering, backpressure and timeouts for one Redis connection.

Requests run one at a time. Reading pauses while more than `READ_BYTES` are buffered behind a running request, and no
request starts while the write buffer is full, so a client that never reads cannot exhaust the node's memory. A failed
request leaves the connection open; malformed input and timeouts close it.

A connection has no task. Fast-path candidates go to the `RequestBatcher`, which hands back those that it cannot translate.
"""

from __future__ import annotations

import asyncio
from typing import TYPE_CHECKING, Any, Final, cast

from holdfast.protocol.wrong_port import refusal
from holdfast_coordinator.http.server.connections import Guest
from holdfast_coordinator.redis.protocol import (
    Answer,
    Failure,
    ProtocolError,
    RequestReader,
    SpeaksHttp,
    TooLarge,
    encode,
)
from holdfast_coordinator.redis.shortcuts import BEGINNINGS, BYTES_MAX

if TYPE_CHECKING:
    from collections.abc import Callable

    from holdfast.table.outcomes import Outcome
    from holdfast_coordinator.node.types import Unknown
    from holdfast_coordinator.redis.connection import Client
    from holdfast_coordinator.redis.request_batcher import Call, Together
    from holdfast_coordinator.redis.view import Caller

READ_BYTES: Final = 16 * 1024

REQUESTS_PER_TURN: Final = 64
"""Maximum pipelined requests of one connection per event loop iteration, so that other connections are not starved."""

REQUEST_SECONDS_MAX: Final = 10.0
"""Timeout for receiving the rest of a partial request, and for a new client to authenticate."""

ANSWER_SECONDS_MAX: Final = 30.0
"""Timeout for a client to read its responses once the write buffer is full."""


class Stream(asyncio.Protocol, Guest):
    """The asyncio protocol of one Redis connection.

    `create_dispatcher` is called on connect. The future `disconnected` completes when the connection closes.
    """

    def __init__(self, begin: Callable[[Stream], Client], together: Together) -> None:
        self._begin = begin
        self._together = together
        self._client = cast("Client", None)
        self._requests = RequestReader()
        self._is_busy = False
        """Whether a request is in progress."""
        self._is_piled = False
        """Whether buffered requests, an EOF or a full write buffer need handling after the current response."""
        self._is_asking = False
        """Whether the dispatcher is on the call stack, so that a response may arrive synchronously."""
        self._is_full = False
        """Whether the write buffer is full because the client reads too slowly."""
        self._is_paused = False
        self._is_over = False
        """Whether the client has closed its side of the connection."""
        self._caller: Caller | None = None
        """The caller while the connection is idle and eligible for the fast path, otherwise None."""
        self.asked: tuple[Caller, bytes] | None = None
        """The caller and raw bytes of a request queued for the fast path, until the batch is parsed."""
        self._late: asyncio.TimerHandle | None = None
        self._stuck: asyncio.TimerHandle | None = None
        self.gone: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        self.transport = cast("asyncio.Transport", None)

    # -- requests and responses --------------------------------------------------------------------------------------------

    def data_received(self, data: bytes) -> None:
        """Queue received bytes for the fast path if they qualify, or else parse them normally."""
        caller = self._caller
        if caller is not None and len(data) <= BYTES_MAX and data.startswith(BEGINNINGS):
            self._caller, self.asked = None, (caller, data)
            self._together.queue_fast_path(self)
        else:
            self._receive(data)

    def on_submitted(self, call: Call) -> None:
        """Mark the connection busy, because its fast-path request is being submitted."""
        self.asked, self._is_busy = None, True
        self._client.run = call

    def told(self, call: Call, answer: bytes) -> None:
        """Send the encoded response to a successful fast-path request."""
        self._is_busy = False
        if not self.gone.done():
            self.transport.write(answer)
        if self._is_piled:
            asyncio.get_running_loop().call_soon(self._go_on)
        else:
            self._caller = call.caller

    def refused(self, call: Call, outcome: Outcome | Unknown) -> None:
        """Hand a failed fast-path request to the dispatcher for a retry or an error reply."""
        self._client.refused(call, outcome)

    def look(self) -> None:
        """Handle the queued request, if any, on the general path instead of the fast path."""
        if self.asked is not None:
            data, self.asked = self.asked[1], None
            self._receive(data)

    def _look_closely(self) -> None:
        """Disable the fast path until the connection is idle again, taking back any queued request."""
        self._caller = None
        self.look()

    def _receive(self, data: bytes) -> None:
        self._look_closely()
        if not (self._is_busy or self._is_full):
            request = self._requests.only(data)
            if request is not None:
                self._is_busy = self._is_asking = True
                self._client.ask(request)
                self._is_asking = False
                if self._late is not None or self._client.has_quit:
                    self._go_on()
                elif not self._is_busy:
                    self._rest()
                return
        self._requests.feed(data)
        self._go_on()

    def answered(self, answer: Answer) -> None:
        """Send the response to the current request and schedule the next request."""
        self._is_busy = False
        if not self.gone.done():
            self.transport.write(encode(answer, self._client.introduction.version))
        if self._is_asking:
            return
        if self._is_piled:
            asyncio.get_running_loop().call_soon(self._go_on)
        else:
            self._rest()

    def _rest(self) -> None:
        """Enable the fast path on an idle connection, if its client is eligible."""
        self._caller = None if self._is_full else self._client.ordinary

    def send(self, answer: Answer) -> None:
        """Write a message without completing the current request, such as a subscription message."""
        if not self.gone.done():
            self.transport.write(encode(answer, self._client.introduction.version))

    def _go_on(self) -> None:
        """Process buffered requests until one has to wait or the write buffer is full."""
        for _ in range(REQUESTS_PER_TURN):
            if not self._takes_next():
                has_more = False
                break
        else:
            has_more = True
            asyncio.get_running_loop().call_soon(self._go_on)
        if self.gone.done():
            return
        self._is_piled = self._requests.unread_bytes > 0 or self._is_over or self._is_full
        is_waiting = self._is_busy or self._is_full
        if self._client.has_quit or (self._is_over and not (is_waiting or has_more)):
            self.transport.close()
            return
        self._read_on(is_paused=is_waiting or has_more)
        if not has_more:
            self._expect(is_waiting=is_waiting)
            if not is_waiting and self._requests.is_between_requests:
                self._rest()

    def _takes_next(self) -> bool:
        """Start the next buffered request if possible, and return whether one was consumed."""
        if self._is_busy or self._is_full or self._client.has_quit or self.gone.done():
            return False
        try:
            request = self._requests.next()
        except TooLarge:
            detail = "the request is larger than the size limit of this port and was not run"
            self.send(Failure(f"ERR {detail}"))
            return True
        except SpeaksHttp:
            self.transport.write(refusal("clients of Redis"))
            self._client.has_quit = True
            return False
        except ProtocolError as error:
            self.send(Failure(f"ERR {error}"))
            self._client.has_quit = True
            return False
        if request is None:
            return False
        self._is_busy = self._is_asking = True
        self._client.ask(request)
        self._is_asking = False
        return True

    def _read_on(self, *, is_paused: bool) -> None:
        is_paused = is_paused and self._requests.unread_bytes > READ_BYTES
        if is_paused != self._is_paused:
            self._is_paused = is_paused
            if is_paused:
                self.transport.pause_reading()
            else:
                self.transport.resume_reading()

    def _expect(self, *, is_waiting: bool) -> None:
        """Arm the read timeout while a request is incomplete or the client is unauthenticated; otherwise cancel it."""
        is_known = self._client.introduction.identity is not None
        if is_waiting or (is_known and self._requests.is_between_requests):
            if self._late is not None:
                self._late.cancel()
                self._late = None
        elif self._late is None:
            loop = asyncio.get_running_loop()
            self._late = loop.call_later(REQUEST_SECONDS_MAX, self.abort)

    # -- the connection ----------------------------------------------------------------------------------------------------

    def abort(self) -> None:
        """Close the connection immediately and cancel the request in progress."""
        self.asked = None
        self._client.end()
        self.transport.abort()

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        """Create the connection's dispatcher and start the authentication timeout."""
        self.was_made = True
        self.transport = cast("Any", transport)
        self._client = self._begin(self)
        self._expect(is_waiting=False)
        self._rest()

    def eof_received(self) -> bool:
        """Finish the requests already received after a half-close; a TLS connection closes at once."""
        self._is_over = True
        self._look_closely()
        self._client.wait_no_more()
        self._go_on()
        return self.transport.get_extra_info("sslcontext") is None

    def pause_writing(self) -> None:
        """Stop starting requests and arm the write timeout, because the write buffer is full."""
        self._is_full = self._is_piled = True
        self._look_closely()
        self._stuck = asyncio.get_running_loop().call_later(ANSWER_SECONDS_MAX, self.abort)

    def resume_writing(self) -> None:
        """Cancel the write timeout and continue with the buffered requests."""
        self._is_full = False
        if self._stuck is not None:
            self._stuck.cancel()
            self._stuck = None
        self._go_on()

    def connection_lost(self, exc: Exception | None) -> None:
        """Cancel the timeouts and free the connection's slot."""
        for timer in (self._late, self._stuck):
            if timer is not None:
                timer.cancel()
        self.gone.set_result(None)
        self.left()
