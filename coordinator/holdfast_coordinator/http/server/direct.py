"""The HTTP fast path: serves common lock and session requests without an aiohttp request object or task.

Eligible requests are valid POSTs that arrived in one piece and set only `SUPPORTED_FIELDS`. All others take the general
path (`routes`) with their body unread. Both paths use the definitions in `holdfast.protocol.calls`, and a differential
test holds their responses and metrics equal. The fast path makes a third of the function calls and uses a tenth of the
memory per pending request.

While the node is overloaded, an acquire is rejected before its body is validated, so a 503 may replace a 400 or 403.
Credentials are still checked first, because each tenant has its own share of the node's capacity.
"""

from __future__ import annotations

from http import HTTPStatus
from typing import TYPE_CHECKING, Any, Final, NamedTuple, Protocol

import msgspec
from aiohttp import HttpVersion11, hdrs
from aiohttp.helpers import rfc822_formatted_time
from aiohttp.http import SERVER_SOFTWARE
from aiohttp.http_parser import RawRequestMessage

from holdfast import wire
from holdfast.protocol.bodies import Decoder
from holdfast.protocol.calls import CALLS
from holdfast.protocol.calls import Call as Definition
from holdfast.protocol.problems import Problem
from holdfast.table.operations import Acquire
from holdfast.wire import Code
from holdfast_coordinator.access import EVERYBODY, Identity
from holdfast_coordinator.http.auth.authentication import find
from holdfast_coordinator.http.auth.ownership import owned, shown
from holdfast_coordinator.http.auth.rights import authorize
from holdfast_coordinator.http.routes.holds import PATHS
from holdfast_coordinator.http.server import media, problem_responses
from holdfast_coordinator.node.types import Submission, Unknown, overloaded

if TYPE_CHECKING:
    import asyncio
    from collections.abc import Callable

    from aiohttp import StreamReader

    from holdfast.table.operations import Operation
    from holdfast.table.outcomes import Outcome
    from holdfast_coordinator.access import Access
    from holdfast_coordinator.http.routes.calls import Calls
    from holdfast_coordinator.http.server.rate_limits import Rates

ACQUIRE: Final = f"{wire.API_PREFIX}/locks/acquire"
_PATHS: Final = (ACQUIRE, *(wire.API_PREFIX + path for path in PATHS))
HEADS_BEGIN: Final = tuple(f"POST {path} HTTP/1.1\r\n".encode() for path in _PATHS)
"""HTTP request lines of the requests that may take the fast path."""

SUPPORTED_FIELDS: Final = frozenset(
    {
        *("session", "ttl_ms", "owner", "context", "request_id", "settled", "key", "keys"),
        *("mode", "limit", "on_unclean", "delay_ms", "require_clean", "attempt"),
        *("token", "outcome", "result", "retain_ms", "value", "number"),
    }
)
"""Request body fields that the fast path accepts.

A request that sets any other field of its body type, such as `wait_ms` or a newly added field, takes the general path.
"""

CLIENT_CLOSED_STATUS: Final = 499
"""Status recorded in metrics when the client disconnects before the response; never sent."""


class InProgress:
    """The number of HTTP requests in progress on a node, and the maximum allowed."""

    def __init__(self, count_max: int) -> None:
        self.count = 0
        self.count_max = count_max


class Answering(Protocol):
    """The connection on which a fast-path request sends its response."""

    transport: asyncio.Transport | None

    def send_response(self, response: bytes) -> None:
        """Send the encoded response that completes the current request."""


class _Kind(NamedTuple):
    path: str
    name: str
    """The method and path under which the route is listed in `ROUTE_ACCESS_RULES`."""
    definition: Definition
    decode: Callable[..., Any]
    unsupported_defaults: tuple[tuple[str, object], ...]
    """Name and default value of each body field outside `SUPPORTED_FIELDS`."""


def _build_route(path: str) -> _Kind:
    """Derive a route's decoder and fast-path guard from its request body type."""
    definition = CALLS[path]
    unsupported = tuple(
        (field.name, field.default)
        for field in msgspec.structs.fields(definition.body)
        if field.name not in SUPPORTED_FIELDS
    )
    return _Kind(path, f"POST {path}", definition, Decoder(definition.body).decode, unsupported)


_Told = tuple[str, int, bytes]
"""A finished request's outcome label for metrics, HTTP status and encoded response."""


class _Patience(msgspec.Struct):
    """The `wait_ms` field of a rejected acquire request, which caps the suggested retry delay."""

    wait_ms: int | None = None


_OVERLOADED: Final = Code.OVERLOADED.value
_OVERLOADED_STATUS: Final = wire.HTTP_STATUS[Code.OVERLOADED]
_patience_of_json = msgspec.json.Decoder(_Patience).decode
_patience_of_msgpack = msgspec.msgpack.Decoder(_Patience).decode
_encode_json = msgspec.json.Encoder().encode
_encode_msgpack = msgspec.msgpack.Encoder().encode
_RESPONSE: Final = (
    b"HTTP/1.1 %%b\r\n%%bContent-Length: %%d\r\nDate: %%b\r\nServer: %b\r\n\r\n%%b"
    % SERVER_SOFTWARE.encode()
)
_JSON: Final = b"Content-Type: application/json\r\nCache-Control: no-store\r\n"
_MSGPACK: Final = b"Content-Type: application/msgpack\r\nCache-Control: no-store\r\n"
_STATUS_LINES: Final = {each.value: f"{each.value} {each.phrase}".encode() for each in HTTPStatus}
_REFUSAL: Final = msgspec.json.encode(
    Problem(Code.OVERLOADED, overloaded(0).detail, retry_after_ms=0).body()
).removesuffix(b"0}")


class Direct:
    """The selector and decoder of HTTP requests that can bypass aiohttp's handlers."""

    def __init__(
        self, calls: Calls, access: Access | None, rates: Rates, in_progress: InProgress
    ) -> None:
        self.calls = calls
        self.in_progress = in_progress
        self._access = access
        self._has_rates = bool(rates)
        self._kinds = {path: _build_route(path) for path in _PATHS}

    def call_of(
        self, message: object, body: StreamReader, connection: Answering
    ) -> DirectCall | bytes | None:
        """Prepare a parsed HTTP request for the fast path, if the request is eligible.

        `message` is the output of aiohttp's parser, which may be a parse error.

        Returns:
            A request to submit, an encoded 503 response if the node is overloaded, or None to use the general path.
        """
        transport = connection.transport
        if (
            not isinstance(message, RawRequestMessage)
            or (kind := self._kinds.get(message.path)) is None
            or message.method != hdrs.METH_POST
            or message.version != HttpVersion11
            or message.should_close
            or message.upgrade
            or transport is None
            or not body.is_eof()
            or not body.total_bytes
            or self.in_progress.count >= self.in_progress.count_max
        ):
            return None
        headers = message.headers
        if hdrs.ORIGIN in headers or hdrs.EXPECT in headers or hdrs.CONTENT_ENCODING in headers:
            return None
        identity = EVERYBODY
        if self._access is not None:
            written = headers.getall(hdrs.AUTHORIZATION, [])
            found = find(self._access, written, transport.get_extra_info("peercert"))
            if found is None:
                return None
            identity = found
        chunks = body._buffer  # `read_nowait` would consume the general path's body
        if len(chunks) != 1 or len(chunks[0]) > self.calls.limits.body_bytes_max:
            return None
        node = self.calls.node
        try:
            is_msgpack = media.body_is_msgpack(headers.get(hdrs.CONTENT_TYPE))
            if kind.path == ACQUIRE and node.is_full:
                after_ms = node.turn_away(identity.name or "")
                if after_ms is not None:
                    return self._turned_away(after_ms, chunks[0], is_msgpack=is_msgpack)
            decoded = kind.decode(chunks[0], msgpack=is_msgpack)
            for name, default in kind.unsupported_defaults:
                if getattr(decoded, name) != default:
                    return None
            operation = kind.definition.operation(
                decoded, self.calls.new_session, self.calls.machine_limits
            )
            keys = operation.keys if type(operation) is Acquire else None
            if keys is not None and self._has_rates:
                return None
            if identity is not EVERYBODY:
                authorize(identity, kind.name, keys)
        except Problem:
            return None  # the general path reports the same error
        wants_msgpack = media.wants_msgpack(headers.get(hdrs.ACCEPT))
        return DirectCall(self, connection, kind, identity, operation, wants_msgpack=wants_msgpack)

    def _turned_away(self, after_ms: int, data: bytes, *, is_msgpack: bool) -> bytes:
        try:
            wait_ms = (_patience_of_msgpack if is_msgpack else _patience_of_json)(data).wait_ms
        except msgspec.MsgspecError:
            wait_ms = None  # an invalid body is reported once the node has capacity
        if wait_ms:
            after_ms = min(after_ms, wait_ms)
        metrics = self.calls.metrics
        metrics.count_rejected(_OVERLOADED)
        metrics.observe_acquire(_OVERLOADED, 0.0)
        metrics.observe_request(ACQUIRE, hdrs.METH_POST, _OVERLOADED_STATUS, 0.0)
        return refusal(after_ms)


class DirectCall(Submission):
    """An HTTP request on the fast path, pending until the node delivers an outcome or the client disconnects."""

    __slots__ = (
        "_began",
        "_connection",
        "_direct",
        "_identity",
        "_kind",
        "_outcome",
        "_own",
        "_wants_msgpack",
        "is_answered",
    )

    def __init__(
        self,
        direct: Direct,
        connection: Answering,
        kind: _Kind,
        identity: Identity,
        operation: Operation,
        *,
        wants_msgpack: bool,
    ) -> None:
        super().__init__(owned(identity, operation))
        self.is_answered = False
        self._own = operation
        self._direct = direct
        self._connection = connection
        self._kind = kind
        self._identity = identity
        self._wants_msgpack = wants_msgpack
        self._outcome: Outcome | Unknown | None = None
        self._began = direct.calls.metrics.now()

    def begin(self) -> None:
        """Submit the request's operation to the node."""
        self._direct.in_progress.count += 1
        try:
            self._direct.calls.node.submit_all((self,), self._identity.name or "")
        except Exception as error:
            if self.is_answered:
                raise
            self.is_answered = True
            self._end(*self._failed(error))

    @property
    def taken(self) -> Outcome | Unknown | None:
        """The outcome that the node has delivered for this request, or None while pending."""
        return self._outcome

    def answer(self, outcome: Outcome | Unknown) -> None:
        """Send the operation's outcome to the client as an HTTP response."""
        self.is_answered = True
        self._outcome = outcome
        connection = self._connection
        if connection.transport is None or connection.transport.is_closing():
            return  # `on_disconnect` follows and releases any grant
        try:
            told = self._told(outcome)
        except Exception as error:  # noqa: BLE001 - a bug must fail only this request
            told = self._failed(error)
        self._end(*told)

    def lost(self) -> None:
        """Abandon the request because the client has disconnected."""
        self.is_answered = True
        self._count("cancelled", CLIENT_CLOSED_STATUS)
        self._direct.calls.node.abandon(self)

    def _told(self, outcome: Outcome | Unknown) -> _Told:
        definition = self._kind.definition
        if not isinstance(outcome, definition.success):
            return self._refused(self._direct.calls.problem_of(self._identity, outcome))
        if self._identity is not EVERYBODY:
            outcome = shown(self._identity, self._own, outcome)
        body, status = definition.answer(outcome), definition.status
        if self._wants_msgpack:
            return "granted", status, sent(status, _MSGPACK, _encode_msgpack(body))
        return "granted", status, sent(status, _JSON, _encode_json(body))

    def _refused(self, problem: Problem) -> _Told:
        code, status = problem.code.value, problem.status
        self._direct.calls.metrics.count_rejected(code, problem.limit)
        lines = [
            f"{name}: {value}\r\n" for name, value in problem_responses.headers_of(problem).items()
        ]
        return (
            code,
            status,
            sent(status, "".join(lines).encode(), problem_responses.body_of(problem)),
        )

    def _failed(self, error: Exception) -> _Told:
        problem_responses.log_fault(error, route=self._kind.path, method=hdrs.METH_POST)
        return self._refused(problem_responses.internal())

    def _end(self, outcome: str, status: int, response: bytes) -> None:
        self._count(outcome, status)
        self._connection.send_response(response)

    def _count(self, outcome: str, status: int) -> None:
        self._direct.in_progress.count -= 1
        metrics, path = self._direct.calls.metrics, self._kind.path
        seconds = metrics.now() - self._began
        if path == ACQUIRE:
            metrics.observe_acquire(outcome, seconds)
        metrics.observe_request(path, hdrs.METH_POST, status, seconds)


def sent(status: int, headers: bytes, body: bytes) -> bytes:
    """Encode an HTTP/1.1 response, adding Content-Length, Date and Server to `headers`."""
    date = rfc822_formatted_time().encode()
    length = len(body)
    return _RESPONSE % (_STATUS_LINES[status], headers, length, date, body)


def refusal(retry_after_ms: int) -> bytes:
    """Encode the 503 response of an overloaded node from a precomputed template."""
    problem = b"%b%d}" % (_REFUSAL, retry_after_ms)
    return (
        b"HTTP/1.1 503 Service Unavailable\r\n"
        b"Content-Type: application/problem+json\r\n"
        b"Cache-Control: no-store\r\n"
        b"Retry-After: %d\r\n"
        b"Content-Length: %d\r\n\r\n%b"
    ) % (-(-retry_after_ms // 1000), len(problem), problem)
