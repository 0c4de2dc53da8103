"""Chunked HTTP responses with backpressure and a timeout for slow readers.

At most one chunk plus the connection's 64 KiB buffer is in flight per client. A client that reads nothing within the
timeout gets a final message and one more timeout to read the rest, and is then disconnected.
"""

from __future__ import annotations

import asyncio
import socket
from dataclasses import dataclass, replace
from socket import IPPROTO_TCP
from typing import TYPE_CHECKING, Final

from aiohttp import web

if TYPE_CHECKING:
    from collections.abc import Awaitable, Mapping

TCP_USER_TIMEOUT: Final[int | None] = getattr(socket, "TCP_USER_TIMEOUT", None)
"""Linux socket option that drops a connection after so many milliseconds without a TCP acknowledgement."""

TCP_ACK_TIMEOUT_FACTOR: Final = 3
"""The TCP acknowledgement timeout as a multiple of the slow-reader timeout.

Without this timeout, a client whose machine lost power would stay connected for about 15 minutes.
"""

WRITE_CHUNK_BYTES: Final = 32 * 1024
"""Bytes per socket write, below the 64 KiB at which aiohttp waits for the reader without a timeout."""

WATCHERS_PER_HEARTBEAT_PERIOD: Final = 3_000
"""The idle watches whose heartbeats take about a tenth of a node's time. A node that allows more has a longer period."""

HEARTBEAT_SECONDS_MAX: Final = 10.0
"""The longest period, which proxies expect."""


@dataclass(frozen=True, slots=True)
class StreamTimeouts:
    """Heartbeat interval and slow-reader timeout of streaming responses; only tests override them."""

    heartbeat_seconds: float = 1.5
    """Idle time before a heartbeat is sent. A client leaves a frozen node when one is late, which must take under 5 s."""
    slow_reader_seconds: float = 10.0
    """Time allowed for a client to read pending data, and again to read the final error message."""

    def scale_to(self, watchers_max: int) -> StreamTimeouts:
        """Return these timeouts with a heartbeat period that a node with `watchers_max` idle watches can afford."""
        seconds = self.heartbeat_seconds * watchers_max / WATCHERS_PER_HEARTBEAT_PERIOD
        seconds = max(self.heartbeat_seconds, min(seconds, HEARTBEAT_SECONDS_MAX))
        return replace(self, heartbeat_seconds=seconds)


class SlowReaderError(Exception):
    """A timeout while waiting for the client to read a streamed response.

    The handler must then call `ChunkedResponse.send_last_chunk` or `ChunkedResponse.abort`.
    """


class ChunkedResponse:
    """A streamed HTTP response whose writes time out if the client stops reading."""

    def __init__(
        self, request: web.Request, headers: Mapping[str, str], timeout_seconds: float
    ) -> None:
        self._request = request
        self._timeout_seconds = timeout_seconds
        self._stalled_write: asyncio.Future[None] | None = None
        self.response = web.StreamResponse(headers=headers)

    async def send_headers(self) -> None:
        """Set the TCP acknowledgement timeout and send the response headers."""
        transport = self._request.transport
        connection = None if transport is None else transport.get_extra_info("socket")
        if connection is not None and TCP_USER_TIMEOUT is not None:
            timeout_ms = int(TCP_ACK_TIMEOUT_FACTOR * self._timeout_seconds * 1000)
            connection.setsockopt(IPPROTO_TCP, TCP_USER_TIMEOUT, timeout_ms)
        await self.response.prepare(self._request)

    async def send(self, data: bytes) -> None:
        """Send `data` in chunks, raising `SlowReaderError` if the client does not keep up."""
        request = self._request
        for start in range(0, len(data), WRITE_CHUNK_BYTES):
            await self._write_chunk(data[start : start + WRITE_CHUNK_BYTES])
            if request.protocol.writing_paused and not await self._wait_with_timeout(
                request.writer.drain()
            ):
                raise SlowReaderError

    async def send_last_chunk(self, last: bytes) -> None:
        """Send a short final chunk and end the response, aborting the connection if the client does not read in time."""
        if not await self._wait_with_timeout(self._write_last_chunk(last, self._stalled_write)):
            self.abort()

    def abort(self) -> None:
        """Abort the connection and discard buffered data, so that the client sees a truncated response."""
        if self._stalled_write is not None:
            self._stalled_write.cancel()
        if self._request.transport is not None:
            self._request.transport.abort()

    async def _write_chunk(self, chunk: bytes) -> None:
        # Reset aiohttp's byte count: above 64 KiB, `write` would wait for the reader without a timeout.
        self._request.writer.buffer_size = 0
        await self.response.write(chunk)

    async def _write_last_chunk(
        self, last: bytes, stalled_write: asyncio.Future[None] | None
    ) -> None:
        await self._write_chunk(last)
        if stalled_write is not None:
            await stalled_write
        await self.response.write_eof()

    async def _wait_with_timeout(self, waiting: Awaitable[None]) -> bool:
        # Do not cancel the task on timeout. aiohttp shares one drain future per connection, so cancelling
        # that future would also cancel the next writer.
        task = asyncio.ensure_future(waiting)
        try:
            done, _ = await asyncio.wait({task}, timeout=self._timeout_seconds)
        except asyncio.CancelledError:
            task.cancel()
            raise
        if not done:
            self._stalled_write = task
            return False
        task.result()
        return True
