"""The routes of a store's console: the page's files, and the calls that the page makes. Each call is a POST with the token."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, Final

import msgspec
from aiohttp import hdrs, web

from holdfast.cli.store_console.access import refuse_other_sites
from holdfast.cli.store_console.calls import StoreUnavailable
from holdfast.cli.store_console.overviews import Chain, Overview, Ranking
from holdfast.monitoring.console import ConsoleHandlers
from holdfast.payments.description import add_payment, name_decision
from holdfast.protocol import bodies, operations, views
from holdfast.protocol.problems import Problem, bad_request
from holdfast.protocol.requests import ListPeriodsBody, ReadMoveBody, StatusBody
from holdfast.runtime.logs import log
from holdfast.runtime.text.spelling import strip_invisible
from holdfast.stores.connection.transport import NoResponse
from holdfast.table.portable import describe_seal
from holdfast.wire import API_PREFIX, LIST_LIMIT_MAX, MS_PER_SECOND, Code

if TYPE_CHECKING:
    from collections.abc import Awaitable, Callable, Mapping

    from holdfast.cli.store_console.access import Access
    from holdfast.cli.store_console.calls import StoreCalls


PAGE_KEYS: Final = 200
"""The keys that one query or script lists. That blocks Redis for a few milliseconds if each key has one holder.

Up to 100 holders of each key are read, so a page of full semaphores takes about 200 milliseconds.
"""
PAGES_MAX: Final = 5
"""The pages that a ranking or a wait chain reads."""
DOUBTS_COUNTED_MAX: Final = 100
"""The keys in doubt that the menu counts."""
BODY_BYTES_MAX: Final = 65_536
"""Room for the largest request, which is a result in which every character is escaped."""

STORE_UNAVAILABLE: Final = "store_unavailable"
"""The code of a call that had no effect because the store did not serve it. A node has no such code."""

_HEADERS: Final = {
    "Cache-Control": "no-store",
    "Cross-Origin-Resource-Policy": "same-origin",
    "X-Content-Type-Options": "nosniff",
}


def create_app(store: StoreCalls, access: Access, *, can_change: bool) -> web.Application:
    """Create the web application of the console for `store`."""
    api = _Api(store, access, can_change=can_change)
    app = web.Application(middlewares=[refuse_other_sites], client_max_size=BODY_BYTES_MAX)
    app.add_routes([web.get("/ui/store.js", api.serve_description)])  # in place of the node's file
    app.add_routes(ConsoleHandlers(nodes=tuple).routes())
    app.add_routes([web.post(API_PREFIX + "/{call:.*}", api.serve_call)])
    return app


class _Api:
    """The handlers of the page's calls."""

    def __init__(self, store: StoreCalls, access: Access, *, can_change: bool) -> None:
        self._store = store
        self._access = access
        self._can_change = can_change
        self._handlers: dict[str, Callable[[web.Request], Awaitable[object]]] = {
            "console/enter": self._reveal_token,
            "console/status": self._read_status,
            "console/pause": self._read_pause,
            "locks/read": self._read_locks,
            "locks/top": self._rank_locks,
            "locks/wait-chain": self._trace_chain,
            "locks/force-release": self._force_release,
        }
        if store.has_records:
            self._handlers |= {
                "closed/read": self._list_closed_keys,
                "locks/resolve": self._resolve,
            }

    async def serve_description(self, request: web.Request) -> web.Response:
        """Serve the module that tells the page what exists. It needs no token, so it does not name the store."""
        description = {
            "kind": self._store.kind,
            "hasRecords": self._store.has_records,
            "canChange": self._can_change,
        }
        source = b"export const store = " + msgspec.json.encode(description)
        return web.Response(body=source, content_type="text/javascript", headers=_HEADERS)

    async def serve_call(self, request: web.Request) -> web.Response:
        """Check the token, and answer one call."""
        call = request.match_info["call"]
        try:
            self._authenticate(call, request.headers.get(hdrs.AUTHORIZATION, ""))
            if call not in self._handlers:
                raise Problem(Code.NOT_FOUND, "the console of this store has no such call")
            return _respond(200, await self._handlers[call](request))
        except Problem as problem:
            return _respond(problem.status, problem.body())
        except StoreUnavailable as error:
            return _respond(503, {"code": STORE_UNAVAILABLE, "detail": str(error)})

    def _authenticate(self, call: str, authorization: str) -> None:
        if self._access.accepts(authorization):
            return
        if call != "console/enter" or not self._access.redeem_launch_code(authorization):
            raise Problem(Code.UNAUTHENTICATED, "open the link that holdfast ui has printed")

    # -- reads

    async def _reveal_token(self, request: web.Request) -> dict[str, str]:
        return {"token": self._access.token}

    async def _read_status(self, request: web.Request) -> dict[str, object]:
        if not self._store.has_records:
            await self._store.read(StatusBody())
            return {"name": self._store.name, "locks": {}, "periods": []}
        listing = bodies.ListClosedKeysBody(by="in_doubt", limit=DOUBTS_COUNTED_MAX)
        doubts = msgspec.convert(await self._store.read(listing), views.ClosedPage)
        periods = msgspec.convert(await self._store.read(ListPeriodsBody()), views.PeriodsView)
        locks = {"in_doubt": len(doubts.closed), "has_more": doubts.next is not None}
        move = msgspec.convert(await self._store.read(ReadMoveBody()), views.MoveView).move
        seal = describe_seal(move) if move is not None and move.is_sealed else None
        return {"name": self._store.name, "locks": locks, "periods": periods.periods, "seal": seal}

    async def _read_pause(self, request: web.Request) -> dict[str, object]:
        if (pause := await self._store.read_pause()) is None:
            return {"pause": None}
        left_ms = round(pause.remaining * MS_PER_SECOND)
        view = {"left_ms": left_ms, "reason": pause.reason, "is_after_loss": pause.is_after_loss}
        return {"pause": view}

    async def _read_locks(self, request: web.Request) -> Mapping[str, Any]:
        body = await _decode(request, bodies.ReadLocksBody)
        answer = await self._store.read(body, may_reuse=_is_poll(request))
        if answer.get("closed") is None:
            return answer
        return {**answer, "closed": _describe_closed_key(answer["closed"])}

    async def _list_closed_keys(self, request: web.Request) -> Mapping[str, Any]:
        body = await _decode(request, bodies.ListClosedKeysBody)
        if body.due is not None:  # that listing also writes
            raise bad_request("due", "is only for reconcilers")
        answer = await self._store.read(body, may_reuse=_is_poll(request))
        return {**answer, "closed": list(map(_describe_closed_key, answer["closed"]))}

    async def _rank_locks(self, request: web.Request) -> Ranking:
        body = await _decode(request, bodies.TopLocksBody)
        query = operations.parse_top_locks_request(body, LIST_LIMIT_MAX)
        return (await self._read_overview(query.prefix)).rank(query.by, query.limit)

    async def _trace_chain(self, request: web.Request) -> Chain:
        body = await _decode(request, bodies.ReadLocksBody)
        if body.key is None:
            raise bad_request("key", "is required")
        lock = msgspec.convert(await self._store.read(body), views.LockState)
        if not lock.holders:
            return Chain([], cycle=False, is_partial=False)
        return (await self._read_overview("")).trace_chain(lock)

    async def _read_overview(self, prefix: str) -> Overview:
        locks: list[views.LockState] = []
        after = None
        for _ in range(PAGES_MAX):
            listing = bodies.ReadLocksBody(prefix=prefix, after=after, limit=PAGE_KEYS)
            page = msgspec.convert(await self._store.read(listing), views.LockPage)
            locks += page.locks
            if (after := page.next) is None:
                break
        return Overview(locks, is_partial=after is not None)

    # -- changes, which are logged because a store has no history

    async def _force_release(self, request: web.Request) -> Mapping[str, Any]:
        self._require_changes_allowed()
        body = await _decode(request, bodies.ForceReleaseBody)
        if body.token is None:
            raise bad_request("token", "is required, so that no later holder loses the lock")
        if body.alone:
            raise bad_request("alone", "needs a cluster")
        return await self._change(body, "force")  # the store's transport logs a success

    async def _resolve(self, request: web.Request) -> Mapping[str, Any]:
        self._require_changes_allowed()
        body = await _decode(request, bodies.ResolveClosedKeyBody)
        if body.result is not None and not strip_invisible(body.result):
            raise bad_request("result", "is blank; give the work's result, or null for None")
        answer = await self._change(body, "resolve")
        if msgspec.convert(answer, views.ResolvedView).resolved:
            log.warning(
                "%r resolved %r (token %d) as %s: %r",
                *(body.operator, body.key, body.token, name_decision(body.result), body.reason),
            )
        return answer

    def _require_changes_allowed(self) -> None:
        if not self._can_change:
            raise Problem(
                Code.FORBIDDEN, "this console only reads; restart holdfast ui with --allow-changes"
            )

    async def _change(
        self, body: bodies.ForceReleaseBody | bodies.ResolveClosedKeyBody, verb: str
    ) -> Mapping[str, Any]:
        try:
            return await self._store.change(body)
        except NoResponse as error:
            log.warning(
                "%r tried to %s %r (token %d), with an unknown outcome: %r",
                *(body.operator, verb, body.key, body.token, body.reason),
            )
            raise Problem(Code.UNKNOWN_OUTCOME, str(error)) from error


async def _decode[Body: msgspec.Struct](request: web.Request, body_type: type[Body]) -> Body:
    return bodies.Decoder(body_type).decode(await request.read(), msgpack=False)


def _describe_closed_key(closed: Mapping[str, Any]) -> views.ClosedKeyView:
    """Add the description of a payment, as a node does. Without it, the page would discard a recorded outcome unasked."""
    return add_payment(msgspec.convert(closed, views.ClosedKeyView))


def _is_poll(request: web.Request) -> bool:
    """Return whether the page accepts an answer that is slightly old. Before and after a change, it does not."""
    return request.query.get("consistency") == "local"


def _respond(status: int, body: object) -> web.Response:
    return web.Response(
        status=status,
        body=msgspec.json.encode(body),
        content_type="application/json",
        headers=_HEADERS,
    )
