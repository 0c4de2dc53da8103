"""Endpoints that add nodes to a running cluster and remove them.

Only the syntax of names and addresses is checked here. The leader decides whether a change is safe (`raft.membership`),
and the response gives its reason for a refusal.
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
    """HTTP handlers that change the cluster's membership."""

    def __init__(self, calls: Calls) -> None:
        self._calls = calls

    def routes(self) -> list[web.RouteDef]:
        """Return the HTTP routes for membership changes."""
        return [
            post("/v1/cluster/members/add", self.add),
            post("/v1/cluster/members/remove", self.remove),
        ]

    async def add(self, request: web.Request) -> web.Response:
        """Validate a new node's name and addresses, and add the node to the cluster."""
        body = await body_of(request, bodies.decode_add_member)
        if not is_name(body.node):
            raise bad_request("node", f"is not a valid node name: {NAME_RULE}")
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
        """Remove the named node from the cluster."""
        body = await body_of(request, bodies.decode_remove_member)
        if not is_name(body.node):
            raise bad_request("node", f"is not a valid node name: {NAME_RULE}")
        audit_of(request).update(node=body.node)
        with translate_admin_refusal():
            await self._calls.node.remove_member(body.node)
        return answer(request, views.MemberRemoved(body.node))


def _url(written: str) -> str:
    """Normalize a node's URL, raising `Problem` unless it has exactly a scheme, a host and a port."""
    scheme, _, rest = written.partition("://")
    try:
        address = parse_address(rest)
    except ValueError as error:
        raise bad_request(
            "http", f"must be a URL such as http://10.0.0.4:7601, but the address {error}"
        ) from None
    if scheme not in ("http", "https") or urlsplit(written).netloc != rest:
        raise bad_request("http", "must be a URL such as http://10.0.0.4:7601")
    return f"{scheme}://{address}"
