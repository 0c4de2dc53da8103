"""The feed of a watch on the stream, the connection that also carries the calls of the client.

Rule: flow control by credit. A node sends only as many events as the client has granted, and the client grants more when events
were read. So a slow reader does not block the connection, what is buffered here is limited, and the rest stays in the event log
of the node.
"""

from __future__ import annotations

import asyncio
from typing import TYPE_CHECKING, Any

from holdfast.connection.attempts import NoAnswer
from holdfast.connection.requester import refusal
from holdfast.connection.stream_frames import answer_of
from holdfast.protocol import stream_wire
from holdfast.results.records import record_of

if TYPE_CHECKING:
    from holdfast.connection.stream_connection import StreamConnection
    from holdfast.connection.stream_frames import Entry
    from holdfast.results.records import Record
    from holdfast.runtime.clock import Clock


class StreamFeed:
    """See `streams.Feed`. Made by `open_stream_feed`."""

    def __init__(self, connection: StreamConnection, clock: Clock, endpoint: str) -> None:
        """Raises `NotSent`: the connection is over."""
        self.revision: int = 0
        self._connection = connection
        self._clock = clock
        self._endpoint = endpoint
        self._number = connection.listen(self)
        self._events: list[dict[str, Any]] = []
        self._told = 0  # up to which revision the node has said everything
        self._taken = 0  # events, since the node was given room for the last time
        self._end: Exception | None = None
        self._heard = asyncio.Event()

    async def begin(self, prefix: str, after: int | None, seconds: float) -> None:
        """Return when the node has said after which revision it begins."""
        window = stream_wire.EVENTS_WINDOW_MAX
        try:
            self._connection.say([stream_wire.WATCH, self._number, prefix, after, window])
            await self._next(seconds)
        except BaseException:
            self.close()
            raise

    async def read(self, seconds: float) -> list[Record]:
        # By halves, so that there is always room while somebody waits here, and few words are made of it.
        if self._taken >= stream_wire.EVENTS_WINDOW_MAX // 2:
            self._connection.say([stream_wire.EVENTS, self._number, self._taken])
            self._taken = 0
        if self.revision == self._told:
            await self._next(seconds)
        events, self._events = self._events, []
        self.revision = self._told
        self._taken += len(events)
        try:
            return [record_of(each) for each in events]
        except (ValueError, LookupError, TypeError) as error:
            raise NoAnswer(f"{self._endpoint}: an event that cannot be read") from error

    def close(self) -> None:
        self._connection.listen_no_more(self._number)

    def hear(self, entry: Entry | None) -> None:
        """What the node says of this watch; None: the connection is over."""
        if entry is None:
            self._end = NoAnswer(f"the stream to {self._endpoint} ended")
        elif entry[0] == stream_wire.WATCH:
            self.revision = self._told = int(entry[2])
        elif entry[0] == stream_wire.EVENTS:
            self._events += entry[2]
            self._told = int(entry[3])
        elif entry[0] == stream_wire.REFUSED:
            answer = answer_of(entry, None, self._clock.now(), self._endpoint)
            self._end = refusal(answer)
        self._heard.set()

    async def _next(self, seconds: float) -> None:
        """Return when something more is said. Raises `NoAnswer`, `Refused`: it is over."""
        since = self._clock.now()
        self._heard.clear()
        try:
            async with self._clock.timeout(seconds):
                while self._end is None and not self._heard.is_set():
                    await self._heard.wait()
        except TimeoutError as error:
            self._connection.waited_in_vain(since)
            raise NoAnswer(f"{self._endpoint} said nothing for {seconds:.3g} s") from error
        if self._end is not None:
            raise self._end
