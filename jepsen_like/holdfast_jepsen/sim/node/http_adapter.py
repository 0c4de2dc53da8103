"""An adapter that lets a simulated node take requests and return responses as the bytes of the HTTP API, without a socket.

The product's own code does all encoding and validation. A request is a frame of the WebSocket protocol
(`connection.stream_frames`, `http.stream.frames`), or a plain HTTP body if no frame can express it.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, cast

import msgspec

from holdfast.protocol import bodies, views
from holdfast.protocol import operations as requests
from holdfast.protocol.problems import Problem
from holdfast.table.outcomes import Granted
from holdfast_coordinator.access import UNRESTRICTED_IDENTITY
from holdfast_coordinator.http.routes.handler_context import HandlerContext
from holdfast_coordinator.http.stream import frames as stream_frames

if TYPE_CHECKING:
    from holdfast.table import Limits, Machine
    from holdfast.table.operations import Operation
    from holdfast.table.outcomes import Outcome
    from holdfast_coordinator.node import Node
    from holdfast_coordinator.node.types import Unknown

CALL_ID = 1
"""The call id in every stream frame, because a simulated frame carries only one call."""
HTTP_OK = 200


class HttpAdapter:
    """Decodes client requests and encodes responses for one node process, with the product's HTTP code."""

    def __init__(self, node: Node, limits: Limits) -> None:
        unused = cast("Any", None)  # The calls made here use neither metrics nor server limits.
        self._context = HandlerContext(node, unused, limits, unused, _no_new_session)
        self._limits = limits

    async def read_barrier(self) -> Machine:
        """Wait for a linearizable read, and return the state machine, which may be read until the next `await`.

        Raises:
            Problem: The node cannot serve a linearizable read.
        """
        return await self._context.wait_for_linearizable_read()

    def decode_request(self, request: bytes, *, is_frame: bool) -> Operation:
        """Decode a WebSocket frame, or else the JSON body of an HTTP acquire request, into an operation for the state machine.

        Raises:
            Problem: The request is invalid.
        """
        if not is_frame:
            body = bodies.decode_acquire(request, msgpack=False)
            return requests.parse_acquire_request(body, _no_new_session, self._limits)
        [entry] = stream_frames.decode_frame(request)
        if isinstance(entry, stream_frames.InvalidEntry):
            raise entry.problem
        return stream_frames.build_operation(cast("Any", entry), self._limits)

    def encode_response(self, outcome: Outcome | Unknown, *, is_frame: bool) -> bytes:
        """Encode an operation's outcome as a WebSocket frame, or for plain HTTP as the JSON array `[status, body]`."""
        if is_frame:
            entry = stream_frames.build_success_response(CALL_ID, outcome)
            if entry is not None:
                return stream_frames.encode_frame([entry])
        elif isinstance(outcome, Granted):
            return msgspec.json.encode([HTTP_OK, views.grant_view(outcome)])
        return encode_problem(
            self._context.convert_to_problem(UNRESTRICTED_IDENTITY, outcome),
            is_frame=is_frame,
        )


def encode_problem(problem: Problem, *, is_frame: bool) -> bytes:
    """Encode an error response as a WebSocket frame, or for plain HTTP as the JSON array `[status, body]`."""
    if is_frame:
        return stream_frames.encode_frame([stream_frames.build_error_entry(CALL_ID, problem)])
    return msgspec.json.encode([problem.status, problem.body()])


def _no_new_session() -> str:
    raise AssertionError("a simulated request has no session id; the workload must set one")
