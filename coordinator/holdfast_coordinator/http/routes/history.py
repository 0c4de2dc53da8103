"""Endpoints that return a lock's history, explain its current state and export the event log."""

from __future__ import annotations

from contextlib import contextmanager
from typing import TYPE_CHECKING, Final

from aiohttp import web
from msgspec import UNSET
from msgspec.structs import replace

from holdfast.protocol import bodies, operations, queries
from holdfast.protocol.history import history_views
from holdfast.protocol.history.export import export_event_log
from holdfast.protocol.history.history_details import ExplanationSearch
from holdfast.protocol.history.history_search import HistorySearch
from holdfast.protocol.problems import Problem
from holdfast.table.event_log import ArchiveDamaged, NoLongerKept
from holdfast.wire import HEADER_EXPORT_FORMAT, Code
from holdfast_coordinator.http.auth.authentication import get_identity
from holdfast_coordinator.http.auth.rights import authorize
from holdfast_coordinator.http.auth.visibility import (
    build_read_check,
    filter_readable_keys,
    redact_explanation,
)
from holdfast_coordinator.http.routes.handler_context import (
    HandlerContext,
    build_response,
    define_post_route,
    fit_page,
    parse_query,
    read_query_or_body,
)
from holdfast_coordinator.http.server.chunked_response import ChunkedResponse, SlowReaderError

if TYPE_CHECKING:
    from collections.abc import Iterator

    from holdfast.protocol.history.history_search import IncrementalSearch
    from holdfast.table.event_log import EventLog
    from holdfast.table.machine import Machine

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
        """Return who holds a key, what blocks each waiter, and who held it last."""
        body, consistency = await read_query_or_body(
            request, queries.EXPLAIN_PARAMETERS, _parse_explain_query, bodies.decode_explain
        )
        context = self._context
        node, shown_max = context.node, context.limits.waiters_shown_max
        key = operations.parse_explain_request(body)
        identity = get_identity(request)
        authorize(identity, "GET /v1/locks/explain", (key,))

        def explain(machine: Machine) -> ExplanationSearch:
            found = machine.explain(key, shown_max, permits=build_read_check(identity))
            view = history_views.explanation_view(found, node.session_ref, shown_max)
            return ExplanationSearch(view, machine.event_log.last_revision)

        if consistency == "linearizable":
            await context.wait_for_linearizable_read()
        search = await context.run_in_time_slice(explain)
        await run_history_search(context, search)
        late = context.late_writes.find_recent(lambda each: each.key == key)
        view = redact_explanation(identity, replace(search.view, late_writes=late))
        if view.last_end is not None:
            keys = filter_readable_keys(identity, view.last_end.keys)
            view = replace(view, last_end=replace(view.last_end, keys=keys))
        return build_response(request, context.add_lag_if_local_read(view, consistency))

    async def read_history(self, request: web.Request) -> web.Response:
        """Return a page of the events of one key."""
        body, consistency = await read_query_or_body(
            request, queries.HISTORY_PARAMETERS, queries.parse_history_query, bodies.decode_history
        )
        context = self._context
        read = operations.parse_history_request(body, context.limits.list_limit_max)
        identity = get_identity(request)
        authorize(identity, "GET /v1/history", (read.key,))
        if consistency == "linearizable":
            await context.wait_for_linearizable_read()
        search = HistorySearch.for_request(read)
        event_log = await run_history_search(context, search)
        records = fit_page(
            history_views.build_event_view(each, filter_readable_keys(identity, each.keys))
            for each in search.found
        )
        following = records[-1].revision if len(records) < len(search.found) else search.following
        late = context.late_writes.find_recent(
            lambda each: each.key == read.key and read.includes_time(each.wall_ms)
        )
        page = history_views.build_history_page(read.key, records, following, event_log)
        gaps = [gap for gap in event_log.gaps if search.query.overlaps_gap(gap)]
        page = replace(page, late_writes=late, gaps=gaps or UNSET)
        return build_response(request, context.add_lag_if_local_read(page, consistency))

    async def export_event_log(self, request: web.Request) -> web.StreamResponse:
        """Stream a consistent copy of the event log as JSON Lines.

        The handler yields to the event loop after each block, because writes to a fast reader never pause. If a block is damaged,
        or is pruned before a slow reader gets it, the response breaks off without its end line.
        """
        after = queries.parse_after_revision(parse_query(request, queries.EXPORT_PARAMETERS)) or 0
        node = self._context.node
        readable_format = request.headers.get(HEADER_EXPORT_FORMAT, "1")
        with _refusing_on_damage():
            pieces = export_event_log(
                (await self._context.wait_for_linearizable_read()).event_log,
                node.status().cluster,
                after,
                across_restores=readable_format != "1",
                across_gaps=readable_format not in ("1", "2"),
                get_archive=lambda: node.machine.event_log.archive,
            )
        stream = ChunkedResponse(request, _EXPORT_HEADERS, self._slow_reader_seconds)
        await stream.send_headers()
        try:
            while (
                piece := await self._context.run_in_time_slice(lambda _: next(pieces, None))
            ) is not None:
                await stream.send(piece)
            await stream.send_last_chunk(b"")
        except SlowReaderError, NoLongerKept, ArchiveDamaged:
            stream.abort()
        return stream.response


async def run_history_search(context: HandlerContext, search: IncrementalSearch) -> EventLog:
    """Run `search` to its end in short steps, and return the event log. The log is valid only until the next `await`."""

    def step(machine: Machine) -> EventLog | None:
        return machine.event_log if search.scan_blocks(machine.event_log) else None

    with _refusing_on_damage():
        while (event_log := await context.run_in_time_slice(step)) is None:
            pass
    return event_log


@contextmanager
def _refusing_on_damage() -> Iterator[None]:
    """Convert `ArchiveDamaged` to a `NO_LEADER` error, which makes clients try another node. The error omits file paths."""
    try:
        yield
    except ArchiveDamaged as damage:
        detail = "this node's history is damaged and is being salvaged; ask another node, or retry shortly"
        raise Problem(Code.NO_LEADER, detail) from damage


def _parse_explain_query(values: dict[str, str]) -> bodies.ExplainBody:
    return bodies.ExplainBody(queries.require_parameter(values, "key"))
