"""Endpoints that change the client's own session or held locks, generated from `holdfast.protocol.calls`.

These requests are authorized by session, not by key: the identity that owns a session may end its holds even after
losing the right to their keys. Endpoints that authorize keys or are audited are in `locks`.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from holdfast import wire
from holdfast.protocol.bodies import Decoder
from holdfast.protocol.calls import CALLS
from holdfast_coordinator.http.auth.authentication import identity_of
from holdfast_coordinator.http.routes.calls import answer, body_of, post

if TYPE_CHECKING:
    from aiohttp import web

    from holdfast_coordinator.http.routes.calls import Calls, Handler

PATHS: Final = (
    "/sessions",
    "/sessions/renew",
    "/sessions/close",
    "/locks/release",
    "/locks/complete",
    "/locks/checkpoint",
    "/locks/cancel",
)


class ChangeCalls:
    """HTTP handlers that open, renew and close sessions, and release, complete, checkpoint and cancel locks."""

    def __init__(self, calls: Calls) -> None:
        self._calls = calls

    def routes(self) -> list[web.RouteDef]:
        """Return the HTTP routes that change the client's own session or held locks."""
        return [
            post(wire.API_PREFIX + path, self._handler(wire.API_PREFIX + path)) for path in PATHS
        ]

    def _handler(self, path: str) -> Handler:
        calls, call = self._calls, CALLS[path]
        decode = Decoder(call.body).decode

        async def handle(request: web.Request) -> web.Response:
            body = await body_of(request, decode)
            operation = call.operation(body, calls.new_session, calls.machine_limits)
            outcome = await calls.submit(identity_of(request), operation, call.success)
            return answer(request, call.answer(outcome), call.status)

        return handle
