"""The calls that add a node to the cluster, and remove one, while it serves.

Rule: only the form of an address is checked here. The leader decides whether a change is safe (`raft.membership`), and the response
contains its reason for a refusal.
"""

from __future__ import annotations

from typing import TYPE_CHECKING
from urllib.parse import urlsplit

from holdfast.protocol import bodies, views
from holdfast.protocol.problems import bad_request
from holdfast_coordinator.config import parse_address
from holdfast_coordinator.config.types import NAME_RULE, is_name
from holdfast_coordinator.http.auth.authentication import audit_of
from holdfast_coordinator.http.routes.calls import Calls, answer, body_of, post
from holdfast_coordinator.http.server.problem_responses import translate_admin_refusal

if TYPE_CHECKING:
    from aiohttp import web


class MemberCalls:
    def __init__(self, calls: Calls) -> None:
        self._calls = calls

    def routes(self) -> list[web.RouteDef]:
        return [
            post("/v1/cluster/members/add", self.add),
            post("/v1/cluster/members/remove", self.remove),
        ]

    async def add(self, request: web.Request) -> web.Response:
        body = await body_of(request, bodies.decode_add_member)
        if not is_name(body.node):
            raise bad_request("node", f"is not a name: {NAME_RULE}")
        try:
            raft = parse_address(body.raft)
        except ValueError as error:
            raise bad_request("raft", str(error)) from None
        http = _url(body.http)
        audit_of(request).update(node=body.node, raft=str(raft), http=http)
        with translate_admin_refusal():
            await self._calls.node.add_member(body.node, (raft.host, raft.port), http)
        return answer(request, views.MemberAdded(body.node))

    async def remove(self, request: web.Request) -> web.Response:
        body = await body_of(request, bodies.decode_remove_member)
        if not is_name(body.node):
            raise bad_request("node", f"is not a name: {NAME_RULE}")
        audit_of(request).update(node=body.node)
        with translate_admin_refusal():
            await self._calls.node.remove_member(body.node)
        return answer(request, views.MemberRemoved(body.node))


def _url(written: str) -> str:
    """Where callers find a node: a scheme, a host and a port, and nothing else. Raises `Problem`."""
    scheme, _, rest = written.partition("://")
    try:
        address = parse_address(rest)
    except ValueError as error:
        raise bad_request("http", f"is no URL such as http://10.0.0.4:7601: it {error}") from None
    if scheme not in ("http", "https") or urlsplit(written).netloc != rest:
        raise bad_request("http", "is no URL such as http://10.0.0.4:7601")
    return f"{scheme}://{address}"
