"""Refusal of new client connections while the node's event loop is blocked.

A client gets an error response and the node never sees its request, so the refusal is definite. The ports stay open on
purpose: by default, nginx bans a server that refuses a connection for 10 s, so a short stall of shared storage would make
it ban all nodes for longer than a lease.

Every HTTP route, including `/readyz` and `/metrics`, answers 503 `no_leader`, and the Redis port answers `LOADING`. Behind a
proxy that does not check `/readyz`, clients must retry after that 503.
"""

from __future__ import annotations

import asyncio
import contextlib
import re
from typing import TYPE_CHECKING, Final

from holdfast.protocol.problems import Problem
from holdfast.wire import Code
from holdfast_coordinator.http.auth.hosts import HostRule, build_foreign_host_error
from holdfast_coordinator.http.server import problem_responses
from holdfast_coordinator.http.server.fast_path import encode_http_response

if TYPE_CHECKING:
    import socket
    from collections.abc import Callable

    from holdfast_coordinator.http.server.listener import ConnectionListener

CONNECTIONS_MAX: Final = 64
"""Connections that one port refuses at a time, out of the node's reserved descriptors; others wait in the accept queue."""

CONNECTION_SECONDS_MAX: Final = 2.0
"""The time that a client gets to send its request and read the refusal."""

READ_BYTES: Final = 64 * 1024

_HOST_LINE: Final = re.compile(rb"\r\nhost:([^\r\n]*)\r\n", re.IGNORECASE)


def answer_http_request(hosts: HostRule, message: str, request: bytes) -> bytes:
    """Return a stalled node's response to the first bytes of an HTTP request. A foreign `Host` gets its usual 403."""
    line = _HOST_LINE.search(request)
    if line is not None and not hosts.accepts(host := line[1].strip().decode(errors="replace")):
        return _encode_closing_response(build_foreign_host_error(host))
    return encode_http_refusal(message)


def encode_http_refusal(message: str) -> bytes:
    """Encode the 503 response of a stalled node, which asks for an immediate retry elsewhere."""
    return _encode_closing_response(Problem(Code.NO_LEADER, message, retry_after_ms=0))


def _encode_closing_response(problem: Problem) -> bytes:
    headers = {**problem_responses.build_error_headers(problem), "Connection": "close"}
    head = "".join(f"{name}: {value}\r\n" for name, value in headers.items()).encode()
    return encode_http_response(problem.status, head, problem_responses.encode_error_body(problem))


def answer_redis_request(message: str, _request: bytes) -> bytes:
    """Return the Redis error of a stalled node, with the code that the port uses for every safe retry."""
    return f"-LOADING {message}; nothing was done\r\n".encode()


class StallResponder:
    """The acceptor that refuses the new connections of one port, on the watchdog's event loop.

    Create it on the node's event loop. `answer` returns the response for a stall's message and a request's first bytes.
    `is_blocked` returns whether the node's loop is still blocked, so that refusals end before the next sample.
    """

    def __init__(
        self,
        listener: ConnectionListener,
        answer: Callable[[str, bytes], bytes],
        is_blocked: Callable[[], bool],
    ) -> None:
        self._node_loop = asyncio.get_running_loop()
        self._is_blocked = is_blocked
        self.listener = listener
        self._answer = answer
        self._message = ""
        self._tasks: set[asyncio.Task[None]] = set()

    def refuse_connections(self, message: str) -> None:
        """Start or continue answering new connections with `message`; call it at every sample of a stall."""
        self._message = message
        for listening in self.listener.sockets:
            asyncio.get_running_loop().add_reader(listening, self._accept_connection, listening)

    def stop_accepting(self) -> None:
        """Leave new connections to the node's event loop."""
        for listening in self.listener.sockets:
            asyncio.get_running_loop().remove_reader(listening)

    def _accept_connection(self, listening: socket.socket) -> None:
        if len(self._tasks) >= CONNECTIONS_MAX or not self._is_blocked():
            self.stop_accepting()  # until the next sample
            return
        try:
            raw, address = listening.accept()
        except BlockingIOError, InterruptedError, ConnectionError:
            return
        except OSError:  # out of descriptors or memory
            self.stop_accepting()
            return
        if not self._is_blocked():
            # The node has resumed since the check above, and may already have told this client that it is ready.
            self._node_loop.call_soon_threadsafe(self.listener.serve_connection, raw, address)
            return
        task = asyncio.create_task(self._send_refusal(raw))
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)
        task.add_done_callback(lambda _: raw.close())  # also if it is cancelled before it starts

    async def _send_refusal(self, raw: socket.socket) -> None:
        reader = asyncio.StreamReader()
        protocol = asyncio.StreamReaderProtocol(reader)
        # The client may disconnect, stay silent or fail the TLS handshake.
        with contextlib.suppress(OSError):
            async with asyncio.timeout(CONNECTION_SECONDS_MAX):
                transport, _ = await asyncio.get_running_loop().connect_accepted_socket(
                    lambda: protocol, raw, ssl=self.listener.tls_context
                )
                try:
                    if request := await reader.read(READ_BYTES):
                        transport.write(self._answer(self._message, request))
                        if transport.can_write_eof():
                            transport.write_eof()
                    # Closing with unread data would send a reset, which can overtake the response.
                    while await reader.read(READ_BYTES):
                        pass
                finally:
                    transport.abort()
