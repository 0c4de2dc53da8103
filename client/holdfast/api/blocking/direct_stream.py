"""A blocking WebSocket connection that lets an application thread send a request and read the response itself.

This saves two thread switches per call. The connection never reconnects or retries: after any error it closes, and the event loop
takes the request over.

The `websockets` library makes and parses the handshake and the frames. One fast path bypasses it for the two or four header
bytes of a short binary frame, because the library would take almost a third of a lock cycle's CPU time.
"""

from __future__ import annotations

import functools
import logging
import os
import random
import socket
import ssl
import weakref
from typing import TYPE_CHECKING, Final

import msgspec
from websockets.client import ClientProtocol
from websockets.exceptions import WebSocketException
from websockets.frames import Frame, Opcode
from websockets.protocol import State
from websockets.uri import parse_uri

from holdfast.protocol import stream_wire
from holdfast.runtime.forks import SocketCutoff
from holdfast.runtime.logs import log
from holdfast.runtime.posix import HAS_POSIX
from holdfast.runtime.signals import is_from_signal_handler
from holdfast.stores.connection.credentials import build_authorization
from holdfast.stores.connection.stream.stream_frames import decode_frame

try:
    from websockets.speedups import apply_mask
except ImportError:  # installed without its C extension
    from websockets.utils import apply_mask

if TYPE_CHECKING:
    from holdfast.locks.settings import Settings
    from holdfast.runtime.clock import Clock
    from holdfast.stores.connection.stream.stream_connection import StreamConnection
    from holdfast.stores.connection.stream.stream_frames import Entry


RECEIVE_BYTES: Final = 16 * 1024
"""The size of one read, which is the largest TLS record."""
RESPONSE_BYTES_MAX: Final = 1024 * 1024
"""The largest frame that is accepted: twice a grant of 64 keys that all have a checkpoint."""

FINAL_BINARY_FRAME: Final = 0x82
"""The first byte of an unfragmented binary frame (RFC 6455, 5.2)."""
SHORT_PAYLOAD_BYTES_MAX: Final = 125
"""The longest payload whose length fits the second byte of a frame."""

STREAM_ERRORS: Final = (OSError, WebSocketException, ValueError, LookupError, TypeError)
"""The errors of a broken connection or a malformed frame."""

_SILENT_LOGGER: Final = logging.Logger("holdfast.websocket", logging.CRITICAL)
"""A muted logger for `websockets`, whose debug messages would show the credential."""

# A frame mask is sent in the clear and protects no secret; aiohttp also draws it from `random`.
_random_bits: Final = random.Random().getrandbits  # noqa: S311 - frame masks  # nosec B311
_pack: Final = msgspec.msgpack.encode


class DirectStream:
    """A blocking WebSocket connection for one thread, to the same node as the event loop's connection, `parent`.

    The constructor connects, and raises one of `STREAM_ERRORS` on failure. `seconds` is the timeout of each step of connecting.
    """

    def __init__(
        self, parent: StreamConnection, settings: Settings, clock: Clock, seconds: float
    ) -> None:
        self.parent: Final = parent
        """The event loop's connection. This stream is valid only while the client uses that connection."""
        self.sent_at: float = clock.now()
        """The time at which the last request was sent."""
        self._now = clock.now
        self._seconds = seconds
        self._number = 0
        self._is_between_frames = False
        """Whether the library has parsed all bytes so far, so that the next read begins with a frame."""
        uri = parse_uri("ws" + parent.endpoint.removeprefix("http") + stream_wire.STREAM_PATH)
        self._protocol = ClientProtocol(uri, max_size=RESPONSE_BYTES_MAX, logger=_SILENT_LOGGER)
        tls = (settings.tls or _default_tls_context()) if uri.secure else None
        self._socket = _connect(parent.peer_address, tls, uri.host, seconds)
        # On Windows a socket's number is no file descriptor, so `os.write` could reach an unrelated file.
        self._descriptor = self._socket.fileno() if tls is None and HAS_POSIX else None
        self.close: Final = weakref.finalize(self, self._socket.close)
        """A function that closes the socket. It also runs when the stream is dropped, as at the end of its thread."""
        self.close.atexit = False
        try:
            self._fork_cutoff = SocketCutoff(self._socket.fileno()) if HAS_POSIX else None
            self._upgrade(settings.token)
        except BaseException:
            self.close()
            raise

    def exchange(self, entry: Entry) -> Entry | None:
        """Send a request and return its response, or None if none arrives in time. The stream is unusable after None."""
        entry.call = self._number = number = self._number + 1
        frame = encode_frame(_pack([entry]))
        self.sent_at = self._now()
        try:
            # A socket with a timeout would poll first, although its buffer is empty after the last response.
            written = 0 if self._descriptor is None else os.write(self._descriptor, frame)
            if written < len(frame):
                self._socket.sendall(frame[written:])
            while True:
                data = self._socket.recv(RECEIVE_BYTES)
                size = len(data) - 2
                if (
                    0 < size <= SHORT_PAYLOAD_BYTES_MAX
                    and data[1] == size
                    and data[0] == FINAL_BINARY_FRAME
                    and self._is_between_frames
                ):
                    entries = decode_frame(data[2:])
                else:
                    entries = self._parse_frames(data)
                # The event loop's connection gets the same notifications, so they are skipped here.
                for each in entries:
                    if each.call == number:
                        return each
                self._raise_if_closed_or_overdue()
        except STREAM_ERRORS as error:
            if is_from_signal_handler(error):
                raise
            log.debug("no response on the calling thread's stream: %r", error)
            return None

    def _parse_frames(self, data: bytes) -> list[Entry]:
        """Parse `data` as WebSocket frames, reply to any ping, and return the messages in all complete frames."""
        self._feed(data)
        entries: list[Entry] = []
        self._is_between_frames = False
        for event in self._protocol.events_received():
            if isinstance(event, Frame) and event.opcode is Opcode.BINARY:
                entries += decode_frame(event.data)
                # A response is unique by its call number, so nothing can follow it if it ends the bytes.
                is_response = bool(entries) and entries[-1].call == self._number
                self._is_between_frames = is_response and data.endswith(event.data)
        self._send_pending()
        return entries

    def _upgrade(self, token: str | None) -> None:
        protocol = self._protocol
        request = protocol.connect()
        request.headers.update(build_authorization(token))
        protocol.send_request(request)
        self._send_pending()
        while protocol.state is not State.OPEN:
            self._raise_if_closed_or_overdue()
            self._feed(self._socket.recv(RECEIVE_BYTES))
            if protocol.handshake_exc is not None:
                raise protocol.handshake_exc

    def _feed(self, data: bytes) -> None:
        if not data:
            raise ConnectionError("the node closed the connection")
        self._protocol.receive_data(data)

    def _send_pending(self) -> None:
        if data := b"".join(self._protocol.data_to_send()):
            self._socket.sendall(data)

    def _raise_if_closed_or_overdue(self) -> None:
        if self._protocol.close_expected():
            raise ConnectionError("the node closed the stream")
        if self._now() >= self.sent_at + self._seconds:
            raise TimeoutError("timed out")


def encode_frame(payload: bytes) -> bytes:
    """Encode a client's binary frame, with a new random mask."""
    size = len(payload)
    if size >= 1 << 16:
        return Frame(Opcode.BINARY, payload).serialize(mask=True)
    mask = _random_bits(32).to_bytes(4)
    if size <= SHORT_PAYLOAD_BYTES_MAX:
        return b"\x82%c%b%b" % (0x80 | size, mask, apply_mask(payload, mask))
    return b"\x82\xfe%b%b%b" % (size.to_bytes(2), mask, apply_mask(payload, mask))


def _connect(
    address: tuple[str, int], tls: ssl.SSLContext | None, host: str, seconds: float
) -> socket.socket:
    """Connect to a numeric address, which needs no name lookup, and verify `host` if there is a TLS context."""
    connection = socket.create_connection(address, timeout=seconds)
    try:
        connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        return connection if tls is None else tls.wrap_socket(connection, server_hostname=host)
    except BaseException:
        connection.close()
        raise


@functools.cache
def _default_tls_context() -> ssl.SSLContext:
    return ssl.create_default_context()
