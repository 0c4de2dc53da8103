"""Endpoints that change the client's own session or held locks, generated from `holdfast.protocol.calls`.

These requests are authorized by session, not by key: the identity that owns a session may end its holds even after
losing the right to their keys. Endpoints that authorize keys or are audited are in `locks`.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from holdfast import wire
from holdfast.protocol.bodies import Decoder
from holdfast.protocol.calls import CALLS
from holdfast_coordinator.http.auth.authentication import get_identity
from holdfast_coordinator.http.routes.handler_context import (
    build_response,
    define_post_route,
    read_body_rejecting_query,
)

if TYPE_CHECKING:
    from aiohttp import web

    from holdfast_coordinator.http.routes.handler_context import Handler, HandlerContext

SESSION_AND_HOLD_PATHS: Final = (
    "/sessions",
    "/sessions/renew",
    "/sessions/close",
    "/locks/release",
    "/locks/complete",
    "/locks/checkpoint",
    "/locks/mark",
    "/locks/cancel",
)


class SessionAndHoldHandlers:
    """HTTP handlers that open, renew and close sessions, and release, complete, checkpoint, mark and cancel locks."""

    def __init__(self, context: HandlerContext) -> None:
        self._context = context

    def routes(self) -> list[web.RouteDef]:
        """Return the HTTP routes that change the client's own session or held locks."""
        return [
            define_post_route(wire.API_PREFIX + path, self._create_handler(wire.API_PREFIX + path))
            for path in SESSION_AND_HOLD_PATHS
        ]

    def _create_handler(self, path: str) -> Handler:
        context, call = self._context, CALLS[path]
        decode = Decoder(call.body).decode

        async def handle(request: web.Request) -> web.Response:
            body = await read_body_rejecting_query(request, decode)
            operation = context.build_operation(call.operation, body)
            outcome = await context.submit(get_identity(request), operation, call.success)
            return build_response(request, call.answer(outcome), call.status)

        return handle
