"""The error response to an HTTP request that arrives on a node's Raft or Redis port.

It is a regular problem response, so that clients show it immediately instead of retrying until they time out.
"""

from __future__ import annotations

from typing import Final

import msgspec

from holdfast import wire
from holdfast.protocol.problems import Problem
from holdfast.wire import Code

_METHODS: Final = frozenset({b"GET ", b"POST", b"PUT ", b"HEAD", b"DELE", b"OPTI", b"PATC"})
"""The first four bytes of each HTTP request method."""


def looks_like_http(head: bytes) -> bool:
    """Return whether the first bytes of a connection are the start of an HTTP request."""
    return head[:4] in _METHODS


def wrong_port_response(purpose: str) -> bytes:
    """Build the raw HTTP 400 response that says the port is for `purpose` and points to the HTTP port."""
    detail = f"this port is for {purpose}; send HTTP requests to the `http` address in cluster.yml (default port 7601)"
    body = msgspec.json.encode(Problem(Code.BAD_REQUEST, detail).body())
    return (
        b"HTTP/1.1 400 Bad Request\r\nContent-Type: %b\r\nContent-Length: %d\r\nConnection: close\r\n\r\n%b"
        % (wire.MEDIA_PROBLEM.encode(), len(body), body)
    )
