"""Endpoints that create a new cluster, add nodes and remove nodes.

Only the syntax of names and addresses is checked here. The leader decides whether a change is safe (`raft.membership`),
and the response gives its reason for a refusal.
"""

from __future__ import annotations

from typing import TYPE_CHECKING
from urllib.parse import urlsplit

from aiohttp import web

from holdfast.protocol import bodies, queries, views
from holdfast.protocol.problems import Problem, bad_request
from holdfast.wire import Code
from holdfast_coordinator.config import parse_address
from holdfast_coordinator.config.types import NAME_RULE, is_valid_name
from holdfast_coordinator.http.auth.authentication import get_audit_fields
from holdfast_coordinator.http.routes.handler_context import (
    HandlerContext,
    build_response,
    define_post_route,
    parse_query,
    read_body_rejecting_query,
)
from holdfast_coordinator.http.server.problem_responses import translate_admin_refusal

if TYPE_CHECKING:
    from holdfast_coordinator.node.founding import Founder


class MembershipHandlers:
    """HTTP handlers that change the cluster's membership."""

    def __init__(self, context: HandlerContext, founder: Founder | None) -> None:
        self._founder = founder
        self._context = context

    def routes(self) -> list[web.RouteDef]:
        """Return the HTTP routes for membership changes."""
        return [
            web.get("/v1/cluster/founding", self.serve_founding),
            define_post_route("/v1/cluster/founding", self.serve_founding),
            define_post_route("/v1/cluster/members/add", self.add_member),
            define_post_route("/v1/cluster/members/remove", self.remove_member),
        ]

    async def serve_founding(self, request: web.Request) -> web.Response:
        """Report whether this node can take part in creating a new cluster. A POST first tells the node to begin doing so."""
        parse_query(request, queries.NO_PARAMETERS)
        if self._founder is None:
            raise Problem(Code.CONFLICT, "cannot found a cluster: this node has no data directory")
        if request.method == "POST":
            with translate_admin_refusal():
                self._founder.begin()
        return build_response(request, self._founder.read_status())

    async def add_member(self, request: web.Request) -> web.Response:
        """Validate a new node's name and addresses, and add the node to the cluster."""
        body = await read_body_rejecting_query(request, bodies.decode_add_member)
        if not is_valid_name(body.node):
            raise bad_request("node", f"is not a valid node name: {NAME_RULE}")
        try:
            raft = parse_address(body.raft)
        except ValueError as error:
            raise bad_request("raft", str(error)) from None
        http = _normalize_node_url(body.http)
        get_audit_fields(request).update(node=body.node, raft=str(raft), http=http)
        with translate_admin_refusal():
            await self._context.node.add_member(body.node, (raft.host, raft.port), http)
        return build_response(request, views.MemberAdded(body.node))

    async def remove_member(self, request: web.Request) -> web.Response:
        """Remove the named node from the cluster."""
        body = await read_body_rejecting_query(request, bodies.decode_remove_member)
        if not is_valid_name(body.node):
            raise bad_request("node", f"is not a valid node name: {NAME_RULE}")
        get_audit_fields(request).update(node=body.node)
        with translate_admin_refusal():
            await self._context.node.remove_member(body.node)
        return build_response(request, views.MemberRemoved(body.node))


def _normalize_node_url(url: str) -> str:
    """Normalize a node's URL, raising `Problem` unless it has exactly a scheme, a host and a port."""
    scheme, _, rest = url.partition("://")
    try:
        address = parse_address(rest)
    except ValueError as error:
        raise bad_request(
            "http", f"must be a URL such as http://10.0.0.4:7601, but the address {error}"
        ) from None
    if scheme not in ("http", "https") or urlsplit(url).netloc != rest:
        raise bad_request("http", "must be a URL such as http://10.0.0.4:7601")
    return f"{scheme}://{address}"
