"""An adapter that lets a simulated node take requests and return responses as the bytes of the HTTP API, without a socket.

The product's own code does all encoding and validation. A request is a frame of the WebSocket protocol
(`connection.stream_frames`, `http.stream.frames`), or a plain HTTP body.
"""

from __future__ import annotations

import json
from types import SimpleNamespace
from typing import TYPE_CHECKING, Any, Final, cast

import msgspec

from holdfast import wire
from holdfast.protocol import bodies, views
from holdfast.protocol import operations as requests
from holdfast.protocol.calls import CALLS
from holdfast.protocol.problems import Problem, bad_request
from holdfast.protocol.routes import PATHS
from holdfast.table.outcomes import Passed
from holdfast_coordinator.access import UNRESTRICTED_IDENTITY
from holdfast_coordinator.http.routes.handler_context import HandlerContext
from holdfast_coordinator.http.stream import frames as stream_frames

if TYPE_CHECKING:
    from collections.abc import Mapping

    from holdfast.protocol.requests import Request
    from holdfast.table.limits.definitions import Limits
    from holdfast.table.machine import Machine
    from holdfast.table.operations import Operation
    from holdfast.table.outcomes import TableOutcome
    from holdfast_coordinator.node.node import Node
    from holdfast_coordinator.node.types import Unknown

CALL_ID = 1
"""The call id in every stream frame, because a simulated frame carries only one call."""
HTTP_OK = 200
CLOSED_KEYS_PATH: Final = PATHS[bodies.ListClosedKeysBody].encode()

_SUCCESS_TYPES: Final = frozenset({Passed, *(call.success for call in CALLS.values())})
_CALLS_BY_SUCCESS: Final[Mapping[type, Any]] = {call.success: call for call in CALLS.values()}
_DECODERS: Final = {path: bodies.Decoder(call.body) for path, call in CALLS.items()}


def encode_plain_request(kind: type[Request], fields: Mapping[str, Any]) -> bytes:
    """Encode a plain HTTP request: its JSON body, after its path unless it is an acquire."""
    path = "" if kind is bodies.AcquireBody else PATHS[kind]
    return (path + json.dumps(fields)).encode()


class HttpAdapter:
    """Decodes client requests and encodes responses for one node process, with the product's HTTP code."""

    def __init__(self, node: Node, limits: Limits) -> None:
        # The calls made here use neither metrics nor server limits. The context only stores the clock of the metrics.
        unused: Any = SimpleNamespace(now=None)
        self._context = HandlerContext(node, unused, limits, unused, _no_new_session)
        self._limits = limits

    async def read_barrier(self) -> Machine:
        """Wait for a linearizable read, and return the state machine, which may be read until the next `await`.

        Raises:
            Problem: The node cannot serve a linearizable read.
        """
        return await self._context.wait_for_linearizable_read()

    async def list_closed_keys(self, request: bytes) -> bytes:
        """Serve a request that starts with `CLOSED_KEYS_PATH`, and return the JSON array `[status, body]`."""
        try:
            body = bodies.decode_closed(request.removeprefix(CLOSED_KEYS_PATH), msgpack=False)
            read = requests.parse_closed_keys_request(body, wire.LIST_LIMIT_MAX)
            machine = await self.read_barrier()
        except Problem as problem:
            return encode_problem(problem, is_frame=False)
        closed, following = machine.closures(read.prefix, read.by, read.after, read.limit)
        page = views.ClosedPage([views.build_closed_key_view(each) for each in closed], following)
        return msgspec.json.encode([HTTP_OK, page])

    def decode_request(self, request: bytes, *, is_frame: bool) -> Operation:
        """Decode a WebSocket frame, or else a plain HTTP request, into an operation for the state machine.

        Raises:
            Problem: The request is invalid.
        """
        if not is_frame and request.startswith(b"/"):
            path = request[: request.index(b"{")].decode()
            if path not in CALLS:
                raise bad_request("path", f"{path} needs a run on simulated sockets")
            fields = _DECODERS[path].decode(request[len(path) :], msgpack=False)
            return CALLS[path].operation(fields, _no_new_session, self._limits)
        if not is_frame:
            body = bodies.decode_acquire(request, msgpack=False)
            return requests.parse_acquire_request(body, _no_new_session, self._limits)
        [entry] = stream_frames.decode_frame(request)
        if isinstance(entry, stream_frames.InvalidEntry):
            raise entry.problem
        return stream_frames.build_operation(cast("Any", entry), self._limits)

    def encode_response(
        self, operation: Operation, outcome: TableOutcome | Unknown, *, is_frame: bool
    ) -> bytes:
        """Encode an operation's outcome as a WebSocket frame, or for plain HTTP as the JSON array `[status, body]`."""
        if is_frame:
            entry = stream_frames.build_success_response(CALL_ID, outcome, operation)
            if entry is not None:
                return stream_frames.encode_frame([entry])
        elif (call := _CALLS_BY_SUCCESS.get(type(outcome))) is not None:
            return msgspec.json.encode([call.status, call.answer(outcome)])
        if type(outcome) in _SUCCESS_TYPES:
            raise AssertionError(f"a request got the outcome of another kind of request: {outcome}")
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
