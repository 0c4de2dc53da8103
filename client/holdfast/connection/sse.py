"""An incremental parser for server-sent events (WHATWG HTML, section 9.2).

An event is complete at its blank line, and a truncated one is dropped. The buffer is bounded.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import Final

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
    """An incremental parser that turns byte chunks into server-sent events."""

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
