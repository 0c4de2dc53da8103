"""An event feed over server-sent events, the fallback that every node and proxy supports.

Only the events of the last chunk are buffered. They are delivered before the end of the stream is reported.
"""

from __future__ import annotations

import json
from typing import TYPE_CHECKING, Any

from holdfast import wire
from holdfast.connection.attempts import NoAnswer
from holdfast.connection.sse import Malformed, Parser
from holdfast.errors import NoLongerKept
from holdfast.results.records import record_of

if TYPE_CHECKING:
    from holdfast.connection.attempts import Stream
    from holdfast.connection.sse import Frame
    from holdfast.results.records import Record


class SseFeed:
    """An event feed that reads server-sent events from an HTTP response."""

    def __init__(self, stream: Stream) -> None:
        self.revision: int = -1
        self._stream = stream
        self._parser = Parser()
        self._records: list[Record] = []
        self._told = 0
        self._end: Exception | None = None

    async def begin(self, seconds: float) -> None:
        """Wait until the node reports the revision at which the feed starts."""
        while self.revision < 0:
            await self._take_piece(seconds)

    async def read(self, seconds: float) -> list[Record]:
        """Return the buffered events, reading one more chunk if there is nothing new."""
        if self.revision == self._told:
            await self._take_piece(seconds)
        records, self._records = self._records, []
        self.revision = self._told
        return records

    def close(self) -> None:
        """Close the HTTP response that carries the events."""
        self._stream.close()

    async def _take_piece(self, seconds: float) -> None:
        if self._end is not None:
            raise self._end
        piece = await self._stream.read(seconds)
        if not piece:
            raise NoAnswer("the node ended the stream")
        try:
            frames = self._parser.feed(piece)
        except Malformed as error:
            raise NoAnswer(str(error)) from error
        for frame in frames:
            self._take(frame)

    def _take(self, frame: Frame) -> None:
        if frame.data is not None:
            data: dict[str, Any] = json.loads(frame.data)
            if frame.event == "gone":
                self._end = _end_of(data)
            elif frame.event == "at":
                self.revision = self._told = int(data["revision"])
            else:
                self._records.append(record_of(data))
        if frame.id is not None and frame.id.isdecimal():
            self._told = int(frame.id)


def _end_of(gone: dict[str, Any]) -> Exception:
    """Convert the node's final `gone` event to `NoLongerKept`, or to `NoResponse` if the watch can resume elsewhere."""
    detail = str(gone.get("detail", ""))
    if gone.get("reason") == wire.Code.NO_LONGER_KEPT:
        first_revision = int(gone.get("first_revision") or 0)
        return NoLongerKept(detail, detail=detail, first_revision=first_revision)
    return NoAnswer(f"the node ended the stream: {detail}")
