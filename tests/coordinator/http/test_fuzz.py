"""Fuzz tests of the HTTP API: any input gets a success, a 4xx response or a closed connection, never a server error."""

from __future__ import annotations

import asyncio
import contextlib
import inspect
import random
from typing import TYPE_CHECKING, Any

import msgspec
import pytest
from hypothesis import HealthCheck, example, given, settings
from hypothesis import strategies as st
from structlog.testing import capture_logs

from holdfast import wire
from holdfast.protocol import bodies, queries, record_calls
from holdfast.protocol import operations as requests
from holdfast.protocol.calls import CALLS
from holdfast.protocol.problems import Problem
from holdfast.table.formats.codec import encode_operation
from holdfast.table.limits.definitions import Limits
from holdfast_coordinator.config import HttpLimits
from holdfast_coordinator.http.auth import authentication
from holdfast_coordinator.http.routes import handler_context
from holdfast_coordinator.http.server import problem_responses
from holdfast_jepsen.doubles.entries import decode_operation

from .access import access_of, identity

if TYPE_CHECKING:
    from collections.abc import Callable

    from .conftest import Caller

pytestmark = pytest.mark.slow

fuzz = settings(max_examples=150, deadline=None, suppress_health_check=list(HealthCheck))

LIMITS = Limits()
READS: dict[type[msgspec.Struct], Callable[[Any], Any]] = {
    bodies.ReplaceDataDirectoryBody: lambda body: None,
    bodies.AddMemberBody: lambda body: None,
    bodies.RemoveMemberBody: lambda body: None,
    bodies.ReadLocksBody: lambda body: requests.parse_read_locks_request(body, 1_000),
    bodies.ExplainBody: requests.parse_explain_request,
    bodies.StaleWriteReportBody: requests.validate_stale_write_report,
    bodies.ListClosedKeysBody: lambda body: requests.parse_closed_keys_request(body, 1_000),
    bodies.HistoryBody: lambda body: requests.parse_history_request(body, 1_000),
    bodies.TopLocksBody: lambda body: requests.parse_top_locks_request(body, 1_000),
    bodies.ListSessionsBody: lambda body: requests.parse_sessions_request(body, 1_000),
    bodies.ReadRecordsBody: record_calls.parse_records_request,
    bodies.StepDownBody: requests.parse_step_down_request,
}
"""What becomes of a body that changes no lock. The others stand in `CALLS`."""
TO_REQUESTS: dict[str, tuple[type[msgspec.Struct], Callable[[Any], Any]]] = {
    **{
        path: (call.body, lambda body, call=call: call.operation(body, lambda: "s" * 32, LIMITS))
        for path, call in CALLS.items()
    },
    **{body.__name__: (body, read) for body, read in READS.items()},
    "attempt": (
        bodies.OnceAttemptBody,
        lambda attempt: requests.parse_acquire_request(
            bodies.AcquireBody(key="k", ttl_ms=1_000, attempt=attempt), lambda: "s" * 32, LIMITS
        ),
    ),
}
OPEN, ACQUIRE = "/v1/sessions", "/v1/locks/acquire"

fields = st.sampled_from(
    sorted(
        {
            field
            for struct in vars(bodies).values()
            if inspect.isclass(struct) and issubclass(struct, msgspec.Struct)
            for field in struct.__struct_fields__
        }
    )
)
text = st.text(max_size=40)
values = st.recursive(
    st.one_of(
        st.none(),
        st.booleans(),
        st.integers(-(2**63), 2**64 - 1),
        st.integers(0, 100_000),
        st.floats(allow_nan=False, allow_infinity=False),
        text,
        st.sampled_from(["shared", "exclusive", "delay", "in_doubt", "k", "s" * 32]),
    ),
    lambda inner: st.one_of(st.lists(inner, max_size=4), st.dictionaries(text, inner, max_size=3)),
    max_leaves=12,
)
structured = st.one_of(values, st.dictionaries(fields, values, max_size=8))


def test_fuzz_tests_cover_every_request_body_type() -> None:
    known = {name for name in vars(bodies) if name.endswith("Body")}
    fuzzed = {base for body, _ in TO_REQUESTS.values() for base in body.__mro__}
    assert {body.__name__ for body in fuzzed if body.__module__ == bodies.__name__} == known


def understood(name: str, data: bytes, *, msgpack: bool) -> Any:
    """Decode a body into its operation or read request, or return None if it is refused as a bad request."""
    body, to_request = TO_REQUESTS[name]
    try:
        return to_request(bodies.Decoder(body).decode(data, msgpack=msgpack))
    except Problem as raised:
        problem = raised
    assert problem.code is wire.Code.BAD_REQUEST
    assert problem.field is not None
    assert len(problem_responses.build_error_response(problem).body or b"") < 4_000  # type: ignore[arg-type]
    return None


def machine_takes(operation: Any) -> None:
    """Assert that a lock table operation survives encoding and decoding unchanged. Ignore any other value."""
    if type(operation).__module__ != "holdfast.table.operations":
        return
    assert decode_operation(encode_operation(operation)) == operation


@fuzz
@given(name=st.sampled_from(sorted(TO_REQUESTS)), value=structured)
@example("attempt", {"digest": "d", "recover": True})
def test_random_structured_body_never_crashes_decoder_or_state_machine(
    name: str, value: Any
) -> None:
    for msgpack in (False, True):
        encode = msgspec.msgpack.encode if msgpack else msgspec.json.encode
        machine_takes(understood(name, encode(value), msgpack=msgpack))


@fuzz
@given(
    name=st.sampled_from(sorted(TO_REQUESTS)), data=st.binary(max_size=300), msgpack=st.booleans()
)
@example(OPEN, b"[" * 100_000, False)
@example(OPEN, b"\x91" * 100_000, True)
@example(OPEN, b'{"ttl_ms":' + b"9" * 5_000 + b"}", False)
@example(OPEN, b'{"ttl_ms":1e400}', False)
@example(OPEN, b'{"ttl_ms":1,"session":"\\ud800"}', False)
@example(ACQUIRE, b"\xdf\xff\xff\xff\xff", True)
@example(ACQUIRE, b"\xdd\xff\xff\xff\xff", True)
@example(ACQUIRE, b"\xc6\xff\xff\xff\xff", True)
def test_random_bytes_as_body_never_crash_decoder(name: str, data: bytes, msgpack: bool) -> None:
    machine_takes(understood(name, data, msgpack=msgpack))


GOOD = {
    "keys": ["a", "b"],
    "session": "s" * 32,
    "wait_ms": 5,
    "mode": "shared",
    "limit": 3,
    "request_id": 7,
    "settled": 6,
    "owner": "o",
    "context": "c",
}


@fuzz
@given(
    msgpack=st.booleans(),
    seed=st.integers(0, 2**32),
    edits=st.integers(1, 4),
)
def test_mutated_valid_body_never_crashes_decoder(msgpack: bool, seed: int, edits: int) -> None:
    encode = msgspec.msgpack.encode if msgpack else msgspec.json.encode
    data, chance = bytearray(encode(GOOD)), random.Random(seed)  # noqa: S311
    for _ in range(edits):
        place = chance.randrange(len(data))
        match chance.randrange(3):
            case 0:
                data[place] = chance.randrange(256)
            case 1:
                del data[place]
            case 2:
                data[place:place] = bytes([chance.randrange(256)])
    machine_takes(understood(ACQUIRE, bytes(data), msgpack=msgpack))


@fuzz
@given(raw=st.one_of(text, st.text("key=&%+;0123456789abcdefABCDEF\ud800", max_size=60)))
def test_random_query_string_never_causes_an_error_other_than_400(raw: str) -> None:
    for read in (
        queries.parse_locks_query,
        queries.parse_token_check_query,
        queries.parse_closed_keys_query,
        queries.parse_history_query,
    ):
        status = 400
        try:
            values = queries.parse_query_string(
                raw,
                queries.LOCKS_PARAMETERS
                | queries.CHECK_PARAMETERS
                | queries.CLOSED_PARAMETERS
                | queries.HISTORY_PARAMETERS,
            )
            read(values)
            queries.parse_consistency(values)
        except Problem as problem:
            status = problem.status
        assert status == 400


@fuzz
@given(st.lists(st.one_of(text, text.map(lambda t: f"Bearer {t}")), max_size=3))
def test_random_authorization_header_matches_no_identity(written: list[str]) -> None:
    access = access_of(identity("a"))
    assert authentication.find_identity(access, written, None) is None
    assert (
        authentication.find_identity(
            access, written, {"subjectAltName": (("DNS", "x"), ("URI", "y"))}
        )
        is None
    )


# -- over the wire ---------------------------------------------------------------------------------------------------------

PARTS = [
    *(
        b"GET ",
        b"POST ",
        b"PRI * HTTP/2.0",
        b"/v1/locks/acquire",
        b"/healthz",
        b"?key=%zz",
        b" HTTP/1.1",
    ),
    *(
        b"\r\n",
        b"\n",
        b"\r\n\r\n",
        b"\0",
        b"\xff",
        b" ",
        b":",
        b"Host: n",
        b"Content-Length: ",
        b"-1",
    ),
    *(b"5", b"99999999999999999999", b"Transfer-Encoding: chunked", b"ffffffff\r\n", b"0\r\n\r\n"),
    *(
        b"Expect: 100-continue",
        b"Connection: Upgrade",
        b"Upgrade: websocket",
        b"Authorization: Bearer x",
    ),
    *(
        b"Content-Type: application/msgpack",
        b"Content-Encoding: gzip",
        b"{}",
        b"\x80",
        b'{"key":"k"}',
    ),
]
BEGINNINGS = [
    b"",
    b"GET /healthz HTTP/1.1\r\nHost: n\r\n",
    b"POST /v1/locks/acquire HTTP/1.1\r\nHost: n\r\n",
]
STREAMS = 150


async def test_random_bytes_on_connection_never_cause_5xx(
    serve: Callable[..., Any], node: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(handler_context, "BODY_READ_SECONDS_MAX", 0.1)
    caller: Caller = await serve(node, http_limits=HttpLimits(head_read_ms_max=100))
    chance = random.Random(2)  # noqa: S311
    answered = 0
    with capture_logs() as logs:
        for _ in range(STREAMS):
            between = chance.choice([b"", b"\r\n"])
            said = between.join(chance.choice(PARTS) for _ in range(chance.randrange(1, 12)))
            said = (
                chance.choice(BEGINNINGS) + said + chance.choice([b"", b"\r\n\r\n", b"\r\n\r\n{}"])
            )
            answer = await _say(caller.port, said)
            answered += answer.startswith((b"HTTP/1.0 4", b"HTTP/1.1 "))
            assert b"HTTP/1.0 5" not in answer, said
            assert b"HTTP/1.1 5" not in answer, said
    assert not [line for line in logs if line["event"] == "request_failed"]
    assert answered > STREAMS / 2
    assert (await caller.get("/healthz")).status == 200


async def _say(port: int, said: bytes) -> bytes:
    reader, writer = await asyncio.open_connection("127.0.0.1", port)
    writer.write(said)
    answer = bytearray()
    with contextlib.suppress(ConnectionError):
        while piece := await reader.read(65_536):
            answer += piece
            if not answer.startswith(b"HTTP/1.1 100"):
                writer.close()  # or it would be kept for the next request
    writer.close()
    return bytes(answer)


@pytest.mark.parametrize("name", sorted(TO_REQUESTS))
def test_empty_body_is_refused(name: str) -> None:
    assert understood(name, b"", msgpack=False) is None
