"""Endpoints that return a lock's history, explain its current state and export the event log."""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

import msgspec
from aiohttp import web

from holdfast.protocol import bodies, history_views, operations, queries
from holdfast.protocol.export import export_event_log
from holdfast.protocol.history_search import HistorySearch
from holdfast.protocol.problems import Problem
from holdfast.wire import Code
from holdfast_coordinator.http.auth.authentication import get_identity
from holdfast_coordinator.http.auth.rights import authorize
from holdfast_coordinator.http.auth.visibility import filter_readable_keys, redact_explanation
from holdfast_coordinator.http.routes.handler_context import (
    HandlerContext,
    build_response,
    define_post_route,
    parse_query,
    read_query_or_body,
)
from holdfast_coordinator.http.server.chunked_response import ChunkedResponse, SlowReaderError

if TYPE_CHECKING:
    from holdfast.table import Machine

MEDIA_JSON_LINES: Final = "application/jsonl"

_EXPORT_HEADERS: Final = {
    "Content-Type": MEDIA_JSON_LINES,
    "Cache-Control": "no-store",
    "Content-Disposition": 'attachment; filename="holdfast-history.jsonl"',
}


class HistoryHandlers:
    """HTTP handlers for lock history, lock explanations and event log export."""

    def __init__(self, context: HandlerContext, slow_reader_seconds: float) -> None:
        self._context = context
        self._slow_reader_seconds = slow_reader_seconds

    def routes(self) -> list[web.RouteDef]:
        """Return the HTTP routes for lock history, explanations and export."""
        return [
            web.get("/v1/locks/explain", self.explain_lock),
            define_post_route("/v1/locks/explain", self.explain_lock),
            web.get("/v1/history", self.read_history),
            define_post_route("/v1/history/read", self.read_history),
            web.get("/v1/history/export", self.export_event_log, allow_head=False),
        ]

    async def explain_lock(self, request: web.Request) -> web.Response:
        """Return who holds a key, and what blocks each waiter."""
        body, consistency = await read_query_or_body(
            request, queries.EXPLAIN_PARAMETERS, _parse_explain_query, bodies.decode_explain
        )
        context = self._context
        node, shown_max = context.node, context.limits.waiters_shown_max
        key = operations.parse_explain_request(body)
        identity = get_identity(request)
        authorize(identity, "GET /v1/locks/explain", (key,))

        def explanation(machine: Machine) -> history_views.ExplanationView:
            found = machine.explain(key, shown_max)
            view = history_views.explanation_view(found, node.session_ref, shown_max)
            late = context.late_writes.find_recent(lambda each: each.key == key)
            view = msgspec.structs.replace(view, late_writes=late)
            return redact_explanation(identity, view)

        if consistency == "linearizable":
            await context.wait_for_linearizable_read()
        found = await context.run_in_time_slice(explanation)
        return build_response(request, context.add_lag_if_local_read(found, consistency))

    async def read_history(self, request: web.Request) -> web.Response:
        """Return a page of the events of one key."""
        body, consistency = await read_query_or_body(
            request, queries.HISTORY_PARAMETERS, queries.parse_history_query, bodies.decode_history
        )
        context, node = self._context, self._context.node
        read = operations.parse_history_request(body, context.limits.list_limit_max)
        identity = get_identity(request)
        authorize(identity, "GET /v1/history", (read.key,))
        if consistency == "linearizable":
            await context.wait_for_linearizable_read()
        search = HistorySearch(read)
        while not await context.run_in_time_slice(
            lambda machine: search.scan_blocks(machine.event_log)
        ):
            pass
        event_log = (await node.readable_table()).event_log
        first, last = event_log.first_revision, event_log.last_revision
        records = [
            history_views.build_event_view(each, filter_readable_keys(identity, each.keys))
            for each in search.found
        ]
        late = context.late_writes.find_recent(
            lambda each: each.key == read.key and read.includes_time(each.wall_ms)
        )
        page = history_views.HistoryPage(read.key, records, search.following, first, last, late)
        return build_response(request, context.add_lag_if_local_read(page, consistency))

    async def export_event_log(self, request: web.Request) -> web.StreamResponse:
        """Stream a consistent copy of the event log as JSON Lines.

        Blocks are immutable, so those dropped during the export are still sent. Each block gets its own time slice,
        because a fast reader causes no pauses and converting a full log takes about one election timeout.
        """
        after = queries.parse_after_revision(parse_query(request, queries.EXPORT_PARAMETERS)) or 0
        event_log = (await self._context.wait_for_linearizable_read()).event_log
        if after + 1 < event_log.first_revision and after > 0:
            detail = f"the requested records were dropped; the oldest retained revision is {event_log.first_revision}"
            raise Problem(Code.NO_LONGER_KEPT, detail, first_revision=event_log.first_revision)
        stream = ChunkedResponse(request, _EXPORT_HEADERS, self._slow_reader_seconds)
        pieces = export_event_log(event_log, self._context.node.status().cluster, after)
        await stream.send_headers()
        try:
            while (
                piece := await self._context.run_in_time_slice(lambda _: next(pieces, None))
            ) is not None:
                await stream.send(piece)
            await stream.send_last_chunk(b"")
        except SlowReaderError:
            stream.abort()
        return stream.response


def _parse_explain_query(values: dict[str, str]) -> bodies.ExplainBody:
    return bodies.ExplainBody(queries.require_parameter(values, "key"))
