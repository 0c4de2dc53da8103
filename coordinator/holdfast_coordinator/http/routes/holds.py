"""The calls that change a caller's own session or hold. Each of them is its entry in `holdfast.protocol.calls`: the body, the
operation that it becomes, and the response. Calls that also need keys to be authorized, or an audit, are in `locks`.

Rule: these calls name a session and no key. A hold was granted to the identity that owns the session, which may end it whatever
its present rights are.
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
    def __init__(self, calls: Calls) -> None:
        self._calls = calls

    def routes(self) -> list[web.RouteDef]:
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
