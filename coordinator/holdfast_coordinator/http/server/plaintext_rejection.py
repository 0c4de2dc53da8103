"""What a port that speaks TLS answers to plain HTTP: that its address begins with https.

Rule: only the first bytes of a connection are looked at, and they stay in its socket for TLS. Without this answer a caller learns
nothing but that it was disconnected, and tries again until its time is over.
"""

from __future__ import annotations

import asyncio
import contextlib
import socket
from typing import TYPE_CHECKING, Final

from holdfast import wire
from holdfast.protocol.problems import bad_request
from holdfast.protocol.wrong_port import looks_like_http
from holdfast_coordinator.http.server import problem_responses
from holdfast_coordinator.http.server.direct import sent

if TYPE_CHECKING:
    from asyncio import Future

HEAD_BYTES_MAX: Final = 64 * 1024
"""Read before the connection is closed. What stayed in the socket would make that a reset, which can overtake the answer."""


async def was_turned_away(raw: socket.socket, seconds: float) -> bool:
    """Whether this connection speaks plain HTTP; then it was answered and closed. Raises OSError, also if nothing comes in
    `seconds`, and closes it then."""
    try:
        first = await _first_bytes(raw, seconds)
    except BaseException:
        raw.close()
        raise
    if not looks_like_http(first):
        return False
    with raw, contextlib.suppress(OSError):  # it may be gone already
        raw.recv(HEAD_BYTES_MAX)
        raw.send(_answer())
    return True


async def _first_bytes(raw: socket.socket, seconds: float) -> bytes:
    loop = asyncio.get_running_loop()
    there: Future[None] = loop.create_future()
    loop.add_reader(raw, _tell, there)
    try:
        async with asyncio.timeout(seconds):
            await there
    finally:
        loop.remove_reader(raw)
    return raw.recv(4, socket.MSG_PEEK)


def _tell(there: Future[None]) -> None:
    if not there.done():
        there.set_result(None)


def _answer() -> bytes:
    problem = bad_request("address", "begins with http, and this port speaks TLS; write https://")
    headers = f"Content-Type: {wire.MEDIA_PROBLEM}\r\nConnection: close\r\n"
    return sent(problem.status, headers.encode(), problem_responses.body_of(problem))
