"""The `GET /v1/events` endpoint, which streams lock events as server-sent events (WHATWG HTML, section 9.2).

    id: 1041
    event: granted
    data: {"revision":1041,"kind":"granted",...}

The id is the revision after which `Last-Event-ID` resumes. Events arrive in log order without gaps; if a gap is
unavoidable, the stream sends `gone` and ends. The node stores only a revision per client, and disconnects clients that
stop reading.
"""

from __future__ import annotations

import asyncio
import contextlib
from typing import TYPE_CHECKING, Final

import msgspec
from aiohttp import web

from holdfast.protocol import fields, queries
from holdfast.protocol.history_views import AtEvent, GoneEvent
from holdfast.protocol.watching import begin_after, events_under
from holdfast.table.event_log import NoLongerKept
from holdfast_coordinator.http.auth.authentication import identity_of
from holdfast_coordinator.http.auth.rights import readable
from holdfast_coordinator.http.routes.calls import Calls, query
from holdfast_coordinator.http.server.chunked_response import (
    PIECE_BYTES,
    Patience,
    SlowReader,
    Stream,
)

if TYPE_CHECKING:
    from collections.abc import Iterable, Iterator

    from holdfast.table.event_log import Record
    from holdfast_coordinator.http.stream.watchers import Watchers

MEDIA_EVENTS: Final = "text/event-stream"

_HEADERS: Final = {
    "Content-Type": MEDIA_EVENTS,
    "Cache-Control": "no-store",
    "X-Accel-Buffering": "no",  # stops nginx from buffering events
}
_encode = msgspec.json.Encoder().encode


class EventCalls:
    """The HTTP handler that streams lock events as server-sent events."""

    def __init__(self, calls: Calls, watchers: Watchers, patience: Patience) -> None:
        self._calls = calls
        self._node = calls.node
        self._watchers = watchers
        self._patience = patience

    def routes(self) -> list[web.RouteDef]:
        """Return the HTTP route for server-sent events."""
        return [web.get("/v1/events", self.events, allow_head=False)]

    async def events(self, request: web.Request) -> web.StreamResponse:
        """Stream the lock events under a key prefix, resuming after `Last-Event-ID` if present."""
        values = query(request, queries.EVENTS)
        prefixes = readable(identity_of(request), fields.prefix(values.get("prefix")))
        after = queries.revision(values)
        resumed = queries.last_event_id(request.headers.get(queries.LAST_EVENT_ID))
        # A reconnecting client repeats its original URL, so Last-Event-ID takes precedence.
        after = await start_after(self._calls, after if resumed is None else resumed)
        watchers = self._watchers
        watchers.enter(self._calls.limits.watchers_max)
        try:
            return await self._follow(request, prefixes, after)
        finally:
            watchers.leave()

    async def _follow(
        self, request: web.Request, prefixes: tuple[str, ...], after: int
    ) -> web.StreamResponse:
        stream = Stream(request, _HEADERS, self._patience.slow_reader_seconds)
        await stream.begin()
        event_log = (await self._node.whole()).event_log
        at = AtEvent(after, event_log.first_revision, self._node.status().node)
        try:
            await stream.send(event("at", at, after))
            gone = await self._send_what_comes(stream, prefixes, after)
        except SlowReader:
            gone = await self._gone(
                "slow_reader", "the client read events too slowly; reconnect with Last-Event-ID"
            )
        await stream.end(event("gone", gone, None))
        return stream.response

    async def _send_what_comes(
        self, stream: Stream, prefixes: tuple[str, ...], after: int
    ) -> GoneEvent:
        """Send events and heartbeats until the stream must end, and return the final event that gives the reason.

        Raises:
            SlowReaderError: The client stopped reading.
        """
        watchers, loop = self._watchers, asyncio.get_running_loop()
        heartbeat_seconds = self._patience.heartbeat_seconds
        quiet_until = loop.time() + heartbeat_seconds
        while not watchers.stopping:
            try:
                records = await watchers.read(after)
            except NoLongerKept:
                detail = "unread events were dropped from the event log; read the locks again and start a new watch"
                return await self._gone("no_longer_kept", detail)
            if records:
                after = records[-1].revision
                for data in _pieces(records, prefixes):
                    await stream.send(data)
                    quiet_until = loop.time() + heartbeat_seconds
            if loop.time() >= quiet_until:
                # The id lets the client resume from here even if no event matched its prefix.
                await stream.send(b": alive\nid: %d\n\n" % after)
                quiet_until = loop.time() + heartbeat_seconds
            else:
                with contextlib.suppress(TimeoutError):
                    async with asyncio.timeout_at(quiet_until):
                        await watchers.grown(after)
        return await self._gone("stopping", "this node is stopping: use another one")

    async def _gone(self, reason: str, detail: str) -> GoneEvent:
        self._calls.metrics.count_watch_ended(reason)
        return GoneEvent(reason, detail, (await self._node.whole()).event_log.first_revision)


async def start_after(calls: Calls, after: int | None) -> int:
    """Return the revision after which an event watch starts.

    Raises:
        Problem: The events following `after` were dropped, or the revision is not from this cluster.
    """
    event_log = (await calls.node.whole()).event_log
    if after is not None and after > event_log.last_revision:
        # Either this node lags behind the client's previous node, or the revision is from another cluster.
        event_log = (await calls.barrier()).event_log
    return begin_after(event_log, after)


def event(kind: str, data: msgspec.Struct, revision: int | None) -> bytes:
    """Encode one server-sent event, with its JSON data on a single line."""
    head = b"" if revision is None else b"id: %d\n" % revision
    return b"%sevent: %s\ndata: %s\n\n" % (head, kind.encode(), _encode(data))


def _pieces(records: Iterable[Record], prefixes: tuple[str, ...]) -> Iterator[bytes]:
    """Yield the encoded events that match the key prefixes, in chunks of bounded size."""
    piece = bytearray()
    for each in events_under(prefixes, records):
        piece += event(each.kind, each, each.revision)
        if len(piece) >= PIECE_BYTES:
            yield bytes(piece)
            piece.clear()
    if piece:
        yield bytes(piece)
