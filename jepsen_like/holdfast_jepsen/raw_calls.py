"""Helpers that send one request over any client transport and return the result as an HTTP status and body.

They let the same API contract tests run against a Holdfast cluster and against the client's other storage back ends.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, Final, NamedTuple

import msgspec

from holdfast.protocol.bodies import Decoder
from holdfast.protocol.calls import CALLS
from holdfast.protocol.problems import Problem
from holdfast.protocol.routes import PATHS
from holdfast.stores.connection.error_responses import http_status_of_error
from holdfast.wire import API_PREFIX

if TYPE_CHECKING:
    from collections.abc import Mapping

    from holdfast.protocol.requests import Request
    from holdfast.stores.connection.transport import Transport

_TYPES: Final = {path: request_type for request_type, path in PATHS.items()}


class RawResponse(NamedTuple):
    """The body of a response from any transport, with the status code that the HTTP API would use for that response."""

    status: int
    body: Mapping[str, Any]


def build_request(path: str, body: Mapping[str, Any]) -> Request:
    """Build the typed request for a full URL path, without validating its values."""
    return _TYPES[path](**body)


async def raw_call(
    transport: Transport, endpoint: str, path: str, body: Mapping[str, Any], seconds: float
) -> RawResponse:
    """Send one request without retries, and return its HTTP status and body.

    `path` omits the API prefix, and `seconds` is the timeout.
    """
    path = API_PREFIX + path
    try:
        request = build_request(path, body)
    except TypeError:
        # A typed request cannot have a missing or unknown field. Use a node's decoder to get the error for such a body.
        try:
            request = Decoder(_TYPES[path]).decode(msgspec.json.encode(body), msgpack=False)
        except Problem as problem:
            return RawResponse(problem.status, msgspec.to_builtins(problem.body()))
    response = await transport.send_once(endpoint, request, seconds=seconds)
    if response.code is not None:
        return RawResponse(http_status_of_error(response), response.body)
    return RawResponse(CALLS[path].status if path in CALLS else 200, dict(response.body))
