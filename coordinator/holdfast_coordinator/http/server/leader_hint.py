"""The response header in which a follower names the leader's URL, so that a client can save the forwarding hop.

As on the stream, only an authenticated caller learns the URL. The leader sends no header, and neither does a node that knows none.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from holdfast import wire
from holdfast_coordinator.http.auth.authentication import IDENTITY_REQUEST_KEY, get_route_name
from holdfast_coordinator.http.auth.rights import ROUTE_ACCESS_RULES, AccessScope

if TYPE_CHECKING:
    from aiohttp import web

    from holdfast_coordinator.node.types import NodePort


class LeaderHint:
    """The header of one node. It is rebuilt only when the leader or the members have changed."""

    def __init__(self, node: NodePort) -> None:
        self._node = node
        self._leader: str | None = None
        self._members_revision = -1
        self._url: str | None = None
        self._line = b""

    def encode_line(self) -> bytes:
        """Return the header as a line of a response on the fast path, or empty bytes if there is none."""
        if (
            self._node.leader != self._leader
            or self._node.members_revision != self._members_revision
        ):
            self._rebuild()
        return self._line

    async def add_to_response(self, request: web.Request, response: web.StreamResponse) -> None:
        """Add the header to a response of the general path, if the request is an authenticated call of the API."""
        if self.encode_line() and self._url is not None and _is_authenticated_call(request):
            response.headers[wire.HEADER_LEADER] = self._url

    def _rebuild(self) -> None:
        status = self._node.status()
        self._leader, self._members_revision = status.leader, self._node.members_revision
        self._url, self._line = None, b""
        for member in status.nodes:
            fits_header = member.http.isascii() and member.http.isprintable()
            if member.name == status.leader != status.node and fits_header:
                self._url = member.http
                self._line = f"{wire.HEADER_LEADER}: {member.http}\r\n".encode()


def _is_authenticated_call(request: web.Request) -> bool:
    """Return whether a request has passed authentication. Public routes and an open `/metrics` do so without a credential."""
    if IDENTITY_REQUEST_KEY not in request or not request.path.startswith(wire.API_PREFIX):
        return False
    return ROUTE_ACCESS_RULES[get_route_name(request) or ""].scope is not AccessScope.NOBODY
