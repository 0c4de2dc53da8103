"""The TLS handshake of an accepted socket, in steps that wait for the node's `HandshakeScheduler`.

Delaying only the start would not bound the work. The key exchange happens when the last piece of a ClientHello arrives, or a
second ClientHello, and a client's certificate is verified a round trip later. So a gate holds back all bytes of the handshake:

    during the handshake    socket -> _HandshakeGate -> the event loop's TLS protocol -> _EarlyData
    afterwards              socket ------------------> the event loop's TLS protocol -> the port's protocol
"""

from __future__ import annotations

import asyncio
import select
import socket
from typing import TYPE_CHECKING, Final, cast

from holdfast.protocol.problems import bad_request
from holdfast.protocol.wrong_port import looks_like_http
from holdfast.wire import MEDIA_PROBLEM
from holdfast_coordinator.http.server import problem_responses
from holdfast_coordinator.http.server.fast_path import encode_http_response
from holdfast_coordinator.http.server.handshake_scheduler import HandshakeScheduler, Priority

if TYPE_CHECKING:
    import ssl
    from collections.abc import Callable

TLS_HANDSHAKE_TIMEOUT_SECONDS: Final = 10.0
"""Timeout of each phase of a handshake; five intercontinental round trips with one lost packet take under 3 s."""

OVERDUE_SECONDS: Final = 1.0
"""The wait after which a handshake yields to newer ones: half of the time for which a Holdfast client waits."""

PREFERRED_STEPS_MAX: Final = 6
"""Steps of one handshake that precede new handshakes: three messages in two pieces each. A trickle of bytes gets no more."""

HELD_BYTES_MAX: Final = 64 * 1024
"""Bytes held back for one handshake at which reading pauses. Until then, a client's disconnect is noticed at once."""

PLAINTEXT_DISCARD_BYTES_MAX: Final = 64 * 1024
"""Bytes of a plain HTTP request discarded before closing, because unread data causes a reset that can overtake the response."""

_PEER_CLOSED_EVENT: Final[int] = getattr(select, "POLLRDHUP", 0)
"""The poll event for a close behind unread data. Only Linux has it; elsewhere the gate notices the close a little later."""


class HandshakeAbandonedError(ConnectionError):
    """The client closed the connection before the TLS handshake was complete."""


async def accept_tls(
    raw: socket.socket,
    protocol: asyncio.Protocol,
    load_context: Callable[[], ssl.SSLContext],
    scheduler: HandshakeScheduler,
) -> asyncio.Transport:
    """Complete the TLS handshake on `raw`, connect `protocol` to it, and return the transport of the socket.

    `load_context` is called when the handshake starts, so that a client that has waited gets the current certificate.
    The returned transport can always be aborted, unlike the protocol's, which forgets its socket when it is closed twice.

    Raises:
        OSError: The handshake failed, timed out or was abandoned. The socket is closed, as it is after a cancellation.
    """
    try:
        if looks_like_http(await _peek_first_bytes(raw)):
            _send_tls_required_response(raw)
            raise ConnectionRefusedError("the client speaks plain HTTP")
        await _wait_for_start(raw, scheduler)
        context = load_context()
    except BaseException:
        raw.close()
        raise
    gate = _HandshakeGate(scheduler)
    transport, _ = await asyncio.get_running_loop().connect_accepted_socket(lambda: gate, raw)
    await gate.run_handshake(context, protocol)
    return transport


async def _peek_first_bytes(raw: socket.socket) -> bytes:
    """Wait for the client's first bytes, and leave them in the socket for the handshake."""
    loop = asyncio.get_running_loop()
    readable = asyncio.Event()
    loop.add_reader(raw, readable.set)
    try:
        async with asyncio.timeout(TLS_HANDSHAKE_TIMEOUT_SECONDS):
            await readable.wait()
    finally:
        loop.remove_reader(raw)
    return raw.recv(4, socket.MSG_PEEK)


def _send_tls_required_response(raw: socket.socket) -> None:
    """Suggest https to a client of plain HTTP, which after a bare disconnect would retry until its deadline."""
    problem = bad_request("address", "uses plain HTTP, but this port speaks TLS; write https://")
    headers = f"Content-Type: {MEDIA_PROBLEM}\r\nConnection: close\r\n"
    body = problem_responses.encode_error_body(problem)
    raw.recv(PLAINTEXT_DISCARD_BYTES_MAX)
    raw.send(encode_http_response(problem.status, headers.encode(), body))


async def _wait_for_start(raw: socket.socket, scheduler: HandshakeScheduler) -> None:
    """Wait until the handshake may start, or raise `OSError` if the client has left or the wait is too long."""
    may_start = asyncio.Event()
    scheduler.add(may_start.set, Priority.NEW)
    try:
        async with asyncio.timeout(TLS_HANDSHAKE_TIMEOUT_SECONDS):
            while not _has_peer_closed(raw):
                if may_start.is_set():
                    return
                try:
                    async with asyncio.timeout(OVERDUE_SECONDS):
                        await may_start.wait()
                except TimeoutError:
                    scheduler.add(may_start.set, Priority.OVERDUE)
    finally:
        scheduler.discard(may_start.set)
    raise HandshakeAbandonedError


def _has_peer_closed(raw: socket.socket) -> bool:
    poll = select.poll()
    poll.register(raw, _PEER_CLOSED_EVENT)  # a reset is always reported
    return bool(poll.poll(0))


class _EarlyData(asyncio.Protocol):
    """The receiver of what a client sends together with the end of its handshake, before `start_tls` has returned."""

    def __init__(self) -> None:
        self.data = b""
        self.has_eof = False

    def data_received(self, data: bytes) -> None:
        self.data += data

    def eof_received(self) -> None:
        self.has_eof = True


class _HandshakeGate(asyncio.Protocol):
    """The protocol of a socket during its handshake, which passes received bytes to TLS only in a step of the scheduler.

    Until the client has answered the node, the end of its data closes the socket, and withdraws the waiting step.
    """

    _transport: asyncio.Transport

    def __init__(self, scheduler: HandshakeScheduler) -> None:
        self._scheduler = scheduler
        self._tls: asyncio.BufferedProtocol | None = None
        self._held = bytearray()
        self._steps_taken = 0
        self._has_eof = False

    async def run_handshake(self, context: ssl.SSLContext, protocol: asyncio.Protocol) -> None:
        """Complete the handshake and connect `protocol`, or else close the socket and raise `OSError`."""
        early = _EarlyData()
        try:
            secured = await self._start_tls(context, early)
            self._leave_transport()
            secured.set_protocol(protocol)
            protocol.connection_made(secured)
            if early.data:
                protocol.data_received(early.data)
            self._pass_held_bytes()
        except BaseException:
            self._transport.abort()
            raise
        finally:
            self._scheduler.discard(self._take_step)

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._transport = cast("asyncio.Transport", transport)  # uvloop's do not inherit from it

    def data_received(self, data: bytes) -> None:
        self._held += data
        if len(self._held) >= HELD_BYTES_MAX:
            self._transport.pause_reading()
        self._request_step()

    def eof_received(self) -> bool:
        """Keep the socket open if the client has sent more than its hello, which may be a whole request."""
        self._has_eof = True
        self._close_soon_if_no_bytes_can_follow()
        return self._steps_taken + bool(self._held) > 1

    def pause_writing(self) -> None:
        if self._tls is not None:
            self._tls.pause_writing()

    def resume_writing(self) -> None:
        if self._tls is not None:
            self._tls.resume_writing()

    def connection_lost(self, exc: Exception | None) -> None:
        self._scheduler.discard(self._take_step)
        if self._tls is not None:
            self._tls.connection_lost(exc or HandshakeAbandonedError())

    async def _start_tls(self, context: ssl.SSLContext, early: _EarlyData) -> asyncio.Transport:
        if self._transport.is_closing():
            raise HandshakeAbandonedError
        loop = asyncio.get_running_loop()
        # `start_tls` pauses reading and gives the transport its TLS protocol. This callback runs before reading resumes.
        loop.call_soon(self._take_over_transport)
        secured = await loop.start_tls(
            self._transport,
            early,
            context,
            server_side=True,
            ssl_handshake_timeout=TLS_HANDSHAKE_TIMEOUT_SECONDS,
        )
        has_left_without_request = early.has_eof and not early.data
        if secured is None or has_left_without_request or self._transport.is_closing():
            raise HandshakeAbandonedError
        return secured

    def _take_over_transport(self) -> None:
        if not self._transport.is_closing():
            self._tls = cast("asyncio.BufferedProtocol", self._transport.get_protocol())
            self._transport.set_protocol(self)
            self._request_step()

    def _leave_transport(self) -> None:
        # uvloop chooses how it reads for a protocol only when reading starts.
        self._transport.pause_reading()
        self._transport.set_protocol(cast("asyncio.BufferedProtocol", self._tls))
        self._transport.resume_reading()

    def _request_step(self) -> None:
        if self._tls is not None and self._held:
            self._scheduler.add(self._take_step, self._choose_priority())

    def _choose_priority(self) -> Priority:
        if self._steps_taken == 0:
            return Priority.STARTED
        return Priority.FINISHING if self._steps_taken < PREFERRED_STEPS_MAX else Priority.NEW

    def _take_step(self) -> None:
        self._steps_taken += 1
        if not self._transport.is_closing():
            self._transport.resume_reading()
            self._pass_held_bytes()
            self._close_soon_if_no_bytes_can_follow()

    def _close_soon_if_no_bytes_can_follow(self) -> None:
        """Close the socket unless its last bytes have completed the handshake, in which case `run_handshake` resumes first."""

        def close_if_unfinished() -> None:
            if not self._transport.is_closing() and self._transport.get_protocol() is self:
                self._transport.close()

        if self._has_eof and not self._held:
            asyncio.get_running_loop().call_soon(close_if_unfinished)

    def _pass_held_bytes(self) -> None:
        while self._tls is not None and self._held and not self._transport.is_closing():
            buffer = memoryview(self._tls.get_buffer(len(self._held)))
            size = min(len(buffer), len(self._held))
            buffer[:size] = self._held[:size]
            del self._held[:size]
            self._tls.buffer_updated(size)
