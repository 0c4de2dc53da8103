"""Rejection of plain HTTP requests on a TLS port, with a hint to use https.

Without the hint, a client would see only a disconnect and retry until its deadline. The first bytes are peeked at, so
they remain in the socket for the TLS handshake.
"""

from __future__ import annotations

import asyncio
import contextlib
import socket
from typing import Final

from holdfast import wire
from holdfast.protocol.problems import bad_request
from holdfast.protocol.wrong_port import looks_like_http
from holdfast_coordinator.http.server import problem_responses
from holdfast_coordinator.http.server.fast_path import encode_http_response

DISCARD_BYTES_MAX: Final = 64 * 1024
"""Request bytes discarded before closing, because unread data causes a TCP reset that can overtake the response."""


async def reject_if_plaintext(raw: socket.socket, seconds: float) -> bool:
    """Send an error and close the socket if the client speaks plain HTTP, and return whether that happened.

    Raises:
        OSError: The socket failed or stayed silent for `seconds`. The socket has been closed.
    """
    try:
        first = await _peek_first_bytes(raw, seconds)
    except BaseException:
        raw.close()
        raise
    if not looks_like_http(first):
        return False
    with raw, contextlib.suppress(OSError):  # the client may have disconnected
        raw.recv(DISCARD_BYTES_MAX)
        raw.send(_encode_tls_required_response())
    return True


async def _peek_first_bytes(raw: socket.socket, seconds: float) -> bytes:
    loop = asyncio.get_running_loop()
    readable = asyncio.Event()
    loop.add_reader(raw, readable.set)
    try:
        async with asyncio.timeout(seconds):
            await readable.wait()
    finally:
        loop.remove_reader(raw)
    return raw.recv(4, socket.MSG_PEEK)


def _encode_tls_required_response() -> bytes:
    problem = bad_request("address", "uses plain HTTP, but this port speaks TLS; write https://")
    headers = f"Content-Type: {wire.MEDIA_PROBLEM}\r\nConnection: close\r\n"
    return encode_http_response(
        problem.status, headers.encode(), problem_responses.encode_error_body(problem)
    )
