"""What stands between a client and a simulated node where there is HTTP in front of a real one: the same bytes, without a socket.

Rule: nothing is made up here. Requests and answers are encoded and checked by the code of both sides of the stream
(`connection.stream_frames`, `http.stream_frames`); what has no place in a frame, by that of the plain call.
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

NUMBER = 1
"""Of the call in its frame: each frame has one."""
HTTP_OK = 200


class Front:
    """Of one life of one node."""

    def __init__(self, node: Node, limits: Limits) -> None:
        nothing = cast("Any", None)  # neither metrics nor bounds of a server are asked for here
        self._calls = HandlerContext(node, nothing, limits, nothing, _no_new_session)
        self._limits = limits

    async def barrier(self) -> Machine:
        """As every linearizable read: what may be read before the next `await`. Raises `Problem`."""
        return await self._calls.wait_for_linearizable_read()

    def operation_of(self, request: bytes, *, is_frame: bool) -> Operation:
        """What the node is asked. Raises `Problem`."""
        if not is_frame:
            body = bodies.decode_acquire(request, msgpack=False)
            return requests.parse_acquire_request(body, _no_new_session, self._limits)
        [entry] = stream_frames.decode_frame(request)
        if isinstance(entry, stream_frames.InvalidEntry):
            raise entry.problem
        return stream_frames.build_operation(cast("Any", entry), self._limits)

    def answer_of(self, outcome: Outcome | Unknown, *, is_frame: bool) -> bytes:
        """The frame that tells the outcome; or, of a plain call, the JSON of [status, body]."""
        if is_frame:
            entry = stream_frames.build_success_response(NUMBER, outcome)
            if entry is not None:
                return stream_frames.encode_frame([entry])
        elif isinstance(outcome, Granted):
            return msgspec.json.encode([HTTP_OK, views.grant_view(outcome)])
        return refused(
            self._calls.convert_to_problem(UNRESTRICTED_IDENTITY, outcome),
            is_frame=is_frame,
        )


def refused(problem: Problem, *, is_frame: bool) -> bytes:
    """The same for what a node does not do."""
    if is_frame:
        return stream_frames.encode_frame([stream_frames.build_error_entry(NUMBER, problem)])
    return msgspec.json.encode([problem.status, problem.body()])


def _no_new_session() -> str:
    raise AssertionError("a request brings its session")
