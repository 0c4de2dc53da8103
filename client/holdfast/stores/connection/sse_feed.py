"""An event feed over server-sent events, the fallback that every node and proxy supports.

Only the events of the last chunk are buffered. They are delivered before the end of the stream is reported.
"""

from __future__ import annotations

import json
import math
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any, Final

from holdfast import wire
from holdfast.errors import NoLongerKept
from holdfast.protocol.decoding import decode_response
from holdfast.protocol.history.history_views import StreamEndEvent, StreamStartEvent
from holdfast.results.history import parse_event_record
from holdfast.stores.connection.silence import SilenceTimer
from holdfast.stores.connection.transport import NoResponse

if TYPE_CHECKING:
    from holdfast.results.records import Record
    from holdfast.runtime.clock import Clock
    from holdfast.stores.connection.transport import ByteStream

EVENT_BYTES_MAX: Final = 1024 * 1024
"""The maximum size of a server-sent event; over four times the largest that a node can produce."""


@dataclass(frozen=True, slots=True)
class SseEvent:
    """One server-sent event. A heartbeat has an id but no data."""

    id: str | None
    event: str
    data: str | None


class MalformedEventStream(ValueError):
    """The server-sent event stream is not UTF-8, or has an oversized event."""


class SseParser:
    """An incremental parser for server-sent events (WHATWG HTML, section 9.2). An event without its blank line is dropped."""

    def __init__(self) -> None:
        self._partial_line = b""
        self._lines: list[bytes] = []
        self._size = 0

    def feed(self, chunk: bytes) -> list[SseEvent]:
        """Parse a chunk and return the events that it completes, or raise `MalformedEventStream`."""
        *lines, self._partial_line = (self._partial_line + chunk).split(b"\n")
        frames: list[SseEvent] = []
        for line in (each.removesuffix(b"\r") for each in lines):
            self._size += len(line)
            if line:
                self._lines.append(line)
            elif self._lines:
                frames.append(_parse_event(self._lines))
            if not line:
                self._lines, self._size = [], 0
            self._check_size(self._size)
        self._check_size(self._size + len(self._partial_line))
        return frames

    def _check_size(self, size: int) -> None:
        if size > EVENT_BYTES_MAX:
            raise MalformedEventStream(f"an event is longer than {EVENT_BYTES_MAX} bytes")


def _parse_event(lines: list[bytes]) -> SseEvent:
    fields: dict[str, list[str]] = {}
    for line in lines:
        try:
            name, _, value = line.decode().partition(":")
        except UnicodeDecodeError as error:
            raise MalformedEventStream("the event stream is not UTF-8") from error
        fields.setdefault(name, []).append(value.removeprefix(" "))
    data = fields.get("data")
    return SseEvent(
        id=fields["id"][-1] if "id" in fields else None,
        event=fields.get("event", ["message"])[-1],
        data=None if data is None else "\n".join(data),
    )


class SseFeed:
    """An event feed that reads server-sent events from an HTTP response."""

    def __init__(self, stream: ByteStream, clock: Clock) -> None:
        self.revision: int = -1
        self._stream = stream
        self._silence = SilenceTimer(clock)
        self._parser = SseParser()
        self._records: list[Record] = []
        self._received_revision = 0
        self._error: Exception | None = None

    async def wait_until_started(self, seconds: float) -> None:
        """Wait until the node reports the revision at which the feed starts."""
        while self.revision < 0:
            await self._read_chunk(seconds)

    async def read(self, seconds: float) -> list[Record]:
        """Return the buffered events, reading one more chunk if there is nothing new."""
        if self.revision == self._received_revision:
            await self._read_chunk(seconds)
        records, self._records = self._records, []
        self.revision = self._received_revision
        return records

    def close(self) -> None:
        """Close the HTTP response that carries the events."""
        self._stream.close()

    async def _read_chunk(self, seconds: float) -> None:
        if self._error is not None:
            raise self._error
        try:
            chunk = await self._silence.wait_for(lambda: self._stream.read(math.inf), seconds)
        except TimeoutError as error:
            raise NoResponse("the node sent no event or heartbeat in time") from error
        if not chunk:
            raise NoResponse("the node ended the stream")
        try:
            frames = self._parser.feed(chunk)
        except MalformedEventStream as error:
            raise NoResponse(str(error)) from error
        for frame in frames:
            self._handle_event(frame)

    def _handle_event(self, frame: SseEvent) -> None:
        if frame.data is not None:
            data: dict[str, Any] = json.loads(frame.data)
            if frame.event == "gone":
                self._error = _error_from_gone_event(decode_response(data, StreamEndEvent))
            elif frame.event == "at":
                start = decode_response(data, StreamStartEvent)
                self.revision = self._received_revision = start.revision
                self._silence.heartbeat_ms = start.heartbeat_ms
            else:
                self._records.append(parse_event_record(data))
        if frame.id is not None and frame.id.isdecimal():
            self._received_revision = int(frame.id)


def _error_from_gone_event(gone: StreamEndEvent) -> Exception:
    """Convert the node's final `gone` event to `NoLongerKept`, or to `NoResponse` if the watch can resume elsewhere."""
    if gone.reason == wire.Code.NO_LONGER_KEPT:
        return NoLongerKept(gone.detail, detail=gone.detail, first_revision=gone.first_revision)
    return NoResponse(f"the node ended the stream: {gone.detail}")
