"""Endpoints that return a lock's history, explain its current state and export the event log."""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

import msgspec
from aiohttp import web

from holdfast.protocol import bodies, operations, queries
from holdfast.protocol.export import export
from holdfast.protocol.history_search import HistorySearch
from holdfast.protocol.history_views import (
    ExplanationView,
    HistoryPage,
    explanation_view,
    record_view,
)
from holdfast.protocol.problems import Problem
from holdfast.protocol.views import aged
from holdfast.wire import Code
from holdfast_coordinator.http.auth.authentication import identity_of
from holdfast_coordinator.http.auth.rights import authorize
from holdfast_coordinator.http.auth.visibility import explanation_shown, keys_shown
from holdfast_coordinator.http.routes.calls import Calls, answer, decoded, post, query
from holdfast_coordinator.http.server.chunked_response import SlowReader, Stream

if TYPE_CHECKING:
    from holdfast.table import Machine

MEDIA_JSON_LINES: Final = "application/jsonl"

_EXPORT_HEADERS: Final = {
    "Content-Type": MEDIA_JSON_LINES,
    "Cache-Control": "no-store",
    "Content-Disposition": 'attachment; filename="holdfast-history.jsonl"',
}


class HistoryCalls:
    """HTTP handlers for lock history, lock explanations and event log export."""

    def __init__(self, calls: Calls, slow_reader_seconds: float) -> None:
        self._calls = calls
        self._slow_reader_seconds = slow_reader_seconds

    def routes(self) -> list[web.RouteDef]:
        """Return the HTTP routes for lock history, explanations and export."""
        return [
            web.get("/v1/locks/explain", self.explain_from_query),
            post("/v1/locks/explain", self.read_explain),
            web.get("/v1/history", self.get_history),
            post("/v1/history/read", self.read_history),
            web.get("/v1/history/export", self.export, allow_head=False),
        ]

    async def explain_from_query(self, request: web.Request) -> web.Response:
        """Explain the current state of the lock named in the query string."""
        values = query(request, queries.EXPLAIN)
        consistency = queries.consistency(values)
        wanted = bodies.ExplainBody(queries.required(values, "key"))
        return await self._explain(request, wanted, consistency)

    async def read_explain(self, request: web.Request) -> web.Response:
        """Explain the current state of the lock named in the request body."""
        consistency = queries.consistency(query(request, queries.CONSISTENCY))
        wanted = await decoded(request, bodies.decode_explain)
        return await self._explain(request, wanted, consistency)

    async def _explain(
        self, request: web.Request, wanted: bodies.ExplainBody, consistency: queries.Consistency
    ) -> web.Response:
        calls = self._calls
        node, shown_max = calls.node, calls.limits.waiters_shown_max
        key = operations.explain(wanted)
        identity = identity_of(request)
        authorize(identity, "GET /v1/locks/explain", (key,))

        def explanation(machine: Machine) -> ExplanationView:
            found = machine.explain(key, shown_max)
            view = explanation_view(found, node.session_ref, shown_max)
            late = calls.late_writes.latest(lambda each: each.key == key)
            view = msgspec.structs.replace(view, late_writes=late)
            return explanation_shown(identity, view)

        if consistency == "linearizable":
            await calls.barrier()
        found = await calls.look(explanation)
        return answer(request, aged(found, node.lag_ms) if consistency == "local" else found)

    async def get_history(self, request: web.Request) -> web.Response:
        """Respond with a page of history for the lock named in the query string."""
        values = query(request, queries.HISTORY)
        consistency = queries.consistency(values)
        return await self._history(request, queries.history(values), consistency)

    async def read_history(self, request: web.Request) -> web.Response:
        """Respond with a page of history for the lock named in the request body."""
        consistency = queries.consistency(query(request, queries.CONSISTENCY))
        wanted = await decoded(request, bodies.decode_history)
        return await self._history(request, wanted, consistency)

    async def _history(
        self, request: web.Request, wanted: bodies.HistoryBody, consistency: queries.Consistency
    ) -> web.Response:
        calls, node = self._calls, self._calls.node
        read = operations.read_history(wanted, calls.limits.list_limit_max)
        identity = identity_of(request)
        authorize(identity, "GET /v1/history", (read.key,))
        if consistency == "linearizable":
            await calls.barrier()
        search = HistorySearch(read)
        while not await calls.look(lambda machine: search.step(machine.event_log)):
            pass
        event_log = (await node.whole()).event_log
        first, last = event_log.first_revision, event_log.last_revision
        records = [record_view(each, keys_shown(identity, each.keys)) for each in search.found]
        late = calls.late_writes.latest(
            lambda each: (
                each.key == read.key
                and (read.from_ms or 0) <= each.wall_ms
                and (read.to_ms is None or each.wall_ms <= read.to_ms)
            )
        )
        page = HistoryPage(read.key, records, search.following, first, last, late)
        return answer(request, aged(page, node.lag_ms) if consistency == "local" else page)

    async def export(self, request: web.Request) -> web.StreamResponse:
        """Stream a consistent copy of the event log as JSON Lines.

        Blocks are immutable, so those dropped during the export are still sent. Each block gets its own time slice,
        because a fast reader causes no pauses and converting a full log takes about one election timeout.
        """
        after = queries.revision(query(request, queries.EXPORT)) or 0
        event_log = (await self._calls.barrier()).event_log
        if after + 1 < event_log.first_revision and after > 0:
            detail = f"the requested records were dropped; the oldest retained revision is {event_log.first_revision}"
            raise Problem(Code.NO_LONGER_KEPT, detail, first_revision=event_log.first_revision)
        stream = Stream(request, _EXPORT_HEADERS, self._slow_reader_seconds)
        pieces = export(event_log, self._calls.node.status().cluster, after)
        await stream.begin()
        try:
            while (piece := await self._calls.look(lambda _: next(pieces, None))) is not None:
                await stream.send(piece)
            await stream.end(b"")
        except SlowReader:
            stream.cut_off()
        return stream.response
