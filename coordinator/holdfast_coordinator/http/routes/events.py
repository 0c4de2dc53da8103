"""The `GET /v1/events` endpoint, which streams lock events as server-sent events (WHATWG HTML, section 9.2).

    id: 1041
    event: granted
    data: {"revision":1041,"kind":"granted",...}

The id is the revision after which `Last-Event-ID` resumes. Events arrive in log order without gaps; if a gap is
unavoidable, or the node no longer follows the log, the stream sends `gone` and ends. The node stores only a revision per
client, and disconnects clients that stop reading.
"""

from __future__ import annotations

import asyncio
import contextlib
from typing import TYPE_CHECKING, Final

import msgspec
from aiohttp import web

from holdfast.protocol import fields, queries
from holdfast.protocol.history.history_views import StreamEndEvent, StreamStartEvent
from holdfast.protocol.history.watching import filter_events_by_prefix, validate_start_revision
from holdfast.protocol.problems import Problem
from holdfast.table.event_log import NoLongerKept
from holdfast_coordinator.http.auth.authentication import get_identity
from holdfast_coordinator.http.auth.rights import ReadableKeys, select_readable_keys
from holdfast_coordinator.http.routes.handler_context import HandlerContext, parse_query
from holdfast_coordinator.http.server.chunked_response import (
    WRITE_CHUNK_BYTES,
    ChunkedResponse,
    SlowReaderError,
    StreamTimeouts,
)

if TYPE_CHECKING:
    from collections.abc import Iterable, Iterator

    from holdfast.table.event_log import EventRecord
    from holdfast_coordinator.http.stream.watchers import WatcherRegistry

EVENT_STREAM_MEDIA_TYPE: Final = "text/event-stream"

_RESPONSE_HEADERS: Final = {
    "Content-Type": EVENT_STREAM_MEDIA_TYPE,
    "Cache-Control": "no-store",
    "X-Accel-Buffering": "no",  # stops nginx from buffering events
}
_encode_json = msgspec.json.Encoder().encode


class EventHandlers:
    """The HTTP handler that streams lock events as server-sent events."""

    def __init__(
        self, context: HandlerContext, watchers: WatcherRegistry, timeouts: StreamTimeouts
    ) -> None:
        self._context = context
        self._node = context.node
        self._watchers = watchers
        self._timeouts = timeouts

    def routes(self) -> list[web.RouteDef]:
        """Return the HTTP route for server-sent events."""
        return [web.get("/v1/events", self.watch_events, allow_head=False)]

    async def watch_events(self, request: web.Request) -> web.StreamResponse:
        """Stream the lock events under a key prefix, resuming after `Last-Event-ID` if present."""
        values = parse_query(request, queries.EVENTS_PARAMETERS)
        readable = select_readable_keys(
            get_identity(request), fields.validate_prefix(values.get("prefix"))
        )
        after = queries.parse_after_revision(values)
        resumed = queries.parse_last_event_id(request.headers.get(queries.LAST_EVENT_ID))
        watchers = self._watchers
        watchers.register(self._context.limits.watchers_max)
        try:
            # A reconnecting client repeats its original URL, so Last-Event-ID takes precedence.
            after = await resolve_start_revision(
                self._context, after if resumed is None else resumed
            )
            return await self._serve_event_stream(request, readable, after)
        finally:
            watchers.unregister()

    async def _serve_event_stream(
        self, request: web.Request, readable: ReadableKeys, after: int
    ) -> web.StreamResponse:
        stream = ChunkedResponse(request, _RESPONSE_HEADERS, self._timeouts.slow_reader_seconds)
        await stream.send_headers()
        event_log = (await self._node.readable_table()).event_log
        heartbeat_ms = round(self._timeouts.heartbeat_seconds * 1000)
        at = StreamStartEvent(
            after, event_log.first_revision, self._node.status().node, heartbeat_ms
        )
        try:
            await stream.send(encode_event("at", at, after))
            gone = await self._send_events(stream, readable, after)
        except SlowReaderError:
            gone = await self._build_final_event(
                "slow_reader", "the client read events too slowly; reconnect with Last-Event-ID"
            )
        await stream.send_last_chunk(encode_event("gone", gone, None))
        return stream.response

    async def _send_events(
        self, stream: ChunkedResponse, readable: ReadableKeys, after: int
    ) -> StreamEndEvent:
        """Send events and heartbeats until the stream must end, and return the final event that gives the reason.

        Raises:
            SlowReaderError: The client stopped reading.
        """
        watchers, loop = self._watchers, asyncio.get_running_loop()
        heartbeat_seconds = self._timeouts.heartbeat_seconds
        next_heartbeat_at = loop.time() + heartbeat_seconds
        while not watchers.stopping:
            try:
                records = await watchers.read_events_after(after)
            except NoLongerKept:
                detail = "unread events were dropped from the event log; read the locks again and start a new watch"
                return await self._build_final_event("no_longer_kept", detail)
            except Problem as problem:
                return await self._build_final_event(problem.code.value, problem.detail)
            if records:
                after = records[-1].revision
                for data in _encode_chunks(records, readable):
                    await stream.send(data)
                    next_heartbeat_at = loop.time() + heartbeat_seconds
            if loop.time() >= next_heartbeat_at:
                # The id lets the client resume from here even if no event matched its prefix.
                await stream.send(b": alive\nid: %d\n\n" % after)
                next_heartbeat_at = loop.time() + heartbeat_seconds
            else:
                with contextlib.suppress(TimeoutError):
                    async with asyncio.timeout_at(next_heartbeat_at):
                        await watchers.wait_for_events(after)
        return await self._build_final_event("stopping", "this node is stopping: use another one")

    async def _build_final_event(self, reason: str, detail: str) -> StreamEndEvent:
        self._context.metrics.count_watch_ended(reason)
        return StreamEndEvent(
            reason, detail, (await self._node.readable_table()).event_log.first_revision
        )


async def resolve_start_revision(context: HandlerContext, after: int | None) -> int:
    """Return the revision after which an event watch starts.

    Raises:
        Problem: The events following `after` were dropped, or the revision is not from this cluster.
    """
    event_log = (await context.node.readable_table()).event_log
    if after is not None and after > event_log.last_revision:
        # Either this node lags behind the client's previous node, or the revision is from another cluster.
        event_log = (await context.wait_for_linearizable_read()).event_log
    return validate_start_revision(event_log, after)


def encode_event(kind: str, data: msgspec.Struct, revision: int | None) -> bytes:
    """Encode one server-sent event, with its JSON data on a single line."""
    head = b"" if revision is None else b"id: %d\n" % revision
    return b"%sevent: %s\ndata: %s\n\n" % (head, kind.encode(), _encode_json(data))


def _encode_chunks(records: Iterable[EventRecord], readable: ReadableKeys) -> Iterator[bytes]:
    """Yield the encoded events of the readable keys, in chunks of bounded size."""
    piece = bytearray()
    for each in filter_events_by_prefix(readable.prefixes, records, readable.permits):
        piece += encode_event(each.kind, each, each.revision)
        if len(piece) >= WRITE_CHUNK_BYTES:
            yield bytes(piece)
            piece.clear()
    if piece:
        yield bytes(piece)
