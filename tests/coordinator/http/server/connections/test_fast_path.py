"""Tests of the HTTP fast path, which answers common calls without creating an aiohttp request object.

The fast path must give the same responses as the general path, in order and exactly once. An overloaded node refuses
plain acquires before decoding them, but never refuses a request that it would admit.
"""

from __future__ import annotations

import asyncio
import dataclasses
import json
from typing import TYPE_CHECKING, Any

import msgspec
import pytest
from aiohttp import web

from holdfast.protocol import calls
from holdfast.table.outcomes import Granted
from holdfast_coordinator.http.server import connections
from holdfast_coordinator.node.types import overload_refusal

from ...access import (
    access_of,
    credential,
    grant,
    identity,
)

if TYPE_CHECKING:
    from collections.abc import AsyncIterator

    from holdfast_coordinator.node.types import Submission

ACQUIRE = "/v1/locks/acquire"
BODY = {"key": "k", "ttl_ms": 10_000}


def request(path: str, body: Any, *headers: str) -> bytes:
    data = body if isinstance(body, bytes) else json.dumps(body).encode()
    lines = [f"POST {path} HTTP/1.1", "Host: here", f"Content-Length: {len(data)}", *headers]
    return "\r\n".join([*lines, "", ""]).encode() + data


class Wire:
    """A keep-alive HTTP connection on which a test sends and reads raw bytes."""

    def __init__(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        self._reader = reader
        self.writer = writer

    async def raw(self) -> tuple[int, dict[str, str], bytes]:
        head = (await self._reader.readuntil(b"\r\n\r\n")).decode().split("\r\n")
        headers = dict(line.split(": ", 1) for line in head[1:] if line)
        body = await self._reader.readexactly(int(headers["Content-Length"]))
        return int(head[0].split()[1]), headers, body

    async def answer(self) -> tuple[int, dict[str, str], Any]:
        status, headers, body = await self.raw()
        return status, headers, json.loads(body)

    async def post(self, path: str, body: Any, *headers: str) -> tuple[int, dict[str, str], Any]:
        self.writer.write(request(path, body, *headers))
        return await self.answer()


async def opened(port: int, *headers: str) -> Wire:
    """Open a connection and complete one request on it."""
    wire = Wire(*await asyncio.open_connection("127.0.0.1", port))
    assert (await wire.post(ACQUIRE, {"key": "first", "ttl_ms": 10_000}, *headers))[0] == 200
    return wire


@pytest.fixture
async def wire(caller) -> AsyncIterator[Wire]:
    wire = await opened(caller.port)
    yield wire
    wire.writer.close()


async def test_fast_path_and_general_path_send_the_same_overload_response(wire, node):
    node.answers = [overload_refusal(1_234)]
    status, headers, body = await wire.post(ACQUIRE, BODY)
    asked = len(node.submitted)
    node.is_full = True
    early_status, early_headers, early_body = await wire.post(ACQUIRE, BODY)
    assert (early_status, early_body) == (status, body) == (503, body)
    assert early_body["retry_after_ms"] == 1_234
    assert headers.items() >= early_headers.items()
    assert early_headers["Retry-After"] == "2"
    assert len(node.submitted) == asked


async def test_connection_stays_usable_after_overload_refusal(wire, node):
    node.is_full = True
    for _ in range(100):
        assert (await wire.post(ACQUIRE, BODY))[0] == 503
    node.is_full = False
    assert (await wire.post(ACQUIRE, BODY))[0] == 200


async def test_overloaded_node_still_serves_release(wire, node):
    _, _, grant = await wire.post(ACQUIRE, BODY)
    node.is_full = True
    released = {"session": grant["session"], "token": grant["token"]}
    assert (await wire.post("/v1/locks/release", released))[0] == 200


@pytest.mark.parametrize("wait_ms", [0, 500, 60_000])
@pytest.mark.parametrize("kind", ["json", "msgpack"])
async def test_retry_after_never_exceeds_requests_wait(wire, node, wait_ms, kind):
    node.is_full = True
    body = getattr(msgspec, kind).encode(BODY | {"wait_ms": wait_ms})
    _, _, refused = await wire.post(ACQUIRE, body, f"Content-Type: application/{kind}")
    assert refused["retry_after_ms"] == min(1_234, wait_ms or 1_234)


async def test_pipelined_requests_are_answered_in_their_order(wire, node):
    node.is_full = True
    read = request("/v1/locks/read", {"key": "k"})
    wire.writer.write(read + request(ACQUIRE, BODY) + read)
    wire.writer.write(request(ACQUIRE, BODY))
    # The node under this connection answers acquires that get that far.
    assert [(await wire.answer())[0] for _ in range(4)] == [200, 200, 200, 409]


async def test_request_body_resembling_acquire_is_not_parsed_as_request(caller, wire, node):
    """An HTTP body that arrives in its own packet and looks like an acquire request must not be executed as one."""
    inner = request(ACQUIRE, BODY)
    node.is_full = True
    whole = request("/v1/locks/read", inner)
    wire.writer.write(whole.removesuffix(inner))
    await caller.get("/healthz")  # by then the node has read the head
    wire.writer.write(inner)
    assert (await wire.answer())[2]["code"] == "bad_request"
    assert (await wire.post(ACQUIRE, BODY))[0] == 503


async def test_fragmented_acquire_is_answered(caller, wire, node):
    node.is_full = True
    for cut in (50, -5):
        data = request(ACQUIRE, BODY | {"key": f"cut/{cut}"})
        wire.writer.write(data[:cut])
        await caller.get("/healthz")  # by then the node has read the first piece
        wire.writer.write(data[cut:])
        assert (await wire.answer())[0] == 200
    assert (await wire.post(ACQUIRE, BODY))[0] == 503


async def test_fast_path_overload_response_honours_the_connection_close_header(wire, node):
    node.is_full = True
    node.answers = [overload_refusal(7)]
    status, headers, _ = await wire.post(ACQUIRE, BODY, "Connection: close")
    assert (status, headers["Connection"]) == (503, "close")


async def test_fast_path_overload_responses_are_counted_in_metrics(caller, wire, node):
    node.is_full = True
    for _ in range(3):
        await wire.post(ACQUIRE, BODY)
    told = (await caller.get("/metrics")).raw.decode()
    assert 'holdfast_rejected_total{reason="overloaded"} 3.0' in told
    assert 'holdfast_acquire_wait_seconds_count{outcome="overloaded"} 3.0' in told
    route = 'method="POST",route="/v1/locks/acquire",status="503"'
    assert f"holdfast_http_request_duration_seconds_count{{{route}}} 3.0" in told


# -- beside the ordinary way -----------------------------------------------------------------------------------------------


SESSION = "s" * 32
CALLS = (
    ("/v1/sessions", {"session": SESSION, "ttl_ms": 10_000}),
    ("/v1/sessions", {"session": "short", "ttl_ms": 10_000}),
    ("/v1/sessions/renew", {"session": SESSION}),
    ("/v1/locks/acquire", {"key": "k", "session": SESSION, "request_id": 1}),
    ("/v1/locks/acquire", {"key": "k", "session": SESSION, "request_id": 2}),
    ("/v1/locks/acquire", {"key": "k", "ttl_ms": 10_000, "wait_ms": 1}),
    ("/v1/locks/acquire", {"keys": ["a", "b"], "ttl_ms": 10_000, "mode": "shared", "limit": 2}),
    ("/v1/locks/acquire", {"key": "k", "ttl_ms": "soon"}),
    ("/v1/locks/acquire", {"key": "of others", "ttl_ms": 10_000}),
    ("/v1/locks/checkpoint", {"session": SESSION, "token": 1, "value": "page 7"}),
    ("/v1/locks/complete", {"session": SESSION, "token": 1, "result": "r", "retain_ms": 9_000}),
    ("/v1/locks/release", {"session": SESSION, "token": 1}),
    ("/v1/locks/cancel", {"session": SESSION, "request_id": 7}),
    ("/v1/sessions/close", {"session": SESSION}),
    ("/v1/sessions/renew", {"session": SESSION}),
)


@pytest.mark.slow
@pytest.mark.parametrize("kind", ["json", "msgpack"])
@pytest.mark.parametrize("with_access", [False, True])
async def test_fast_and_general_path_give_same_responses_and_metrics(
    serve, make_node, monkeypatch, kind, with_access
):
    access = access_of(identity("worker", grant("acquire", "k", "a", "b"))) if with_access else None
    told = []
    for is_direct in (True, False):
        monkeypatch.setattr(connections, "can_use_fast_path", lambda it=is_direct: it)
        node = make_node(waits_end_at_once=True)
        caller = await serve(node, access=access, new_session=lambda: "n" * 32)
        wire = Wire(*await asyncio.open_connection("127.0.0.1", caller.port))
        headers = [f"{name}: application/{kind}" for name in ("Content-Type", "Accept")]
        if with_access:
            headers.append(f"Authorization: Bearer {credential('worker')}")
        answers = []
        for path, body in CALLS:
            wire.writer.write(request(path, getattr(msgspec, kind).encode(body), *headers))
            status, got, data = await wire.raw()
            answers.append((path, status, {**got, "Date": ""}, data))
        wire.writer.close()
        counted = caller.server.metrics.render("")[0].decode().splitlines()
        told.append((answers, [line for line in counted if _is_count_of_calls(line)]))
    assert told[0] == told[1]
    assert {status for _, status, _, _ in told[0][0]} >= {200, 201, 400, 409}


def _is_count_of_calls(line: str) -> bool:
    names = ("holdfast_http_request_duration_seconds_count", "holdfast_acquire_wait_seconds_count")
    return line.startswith((*names, "holdfast_rejected_total", "holdfast_limit_reached_total"))


async def test_fast_path_requests_bypass_the_aiohttp_request_handler(wire, node, monkeypatch):
    async def ordinary(*_: Any) -> None:
        pytest.fail("a request object was made")

    monkeypatch.setattr(web.RequestHandler, "_handle_request", ordinary)
    for _ in range(3):
        _, _, granted = await wire.post(ACQUIRE, BODY)
        released = {"session": granted["session"], "token": granted["token"]}
        assert (await wire.post("/v1/locks/release", released))[0] == 200


async def test_request_that_sets_a_newly_added_body_field_bypasses_the_fast_path(
    serve, node, monkeypatch
):
    path = "/v1/sessions"
    definition = calls.CALLS[path]
    extended = msgspec.defstruct("Extended", [("priority", int, 0)], bases=(definition.body,))
    monkeypatch.setitem(calls.CALLS, path, dataclasses.replace(definition, body=extended))
    wire = await opened((await serve(node)).port)
    general = []
    monkeypatch.setattr(
        connections.HttpConnection, "on_request_started", lambda _: general.append(path)
    )
    for fields, expected in (({}, []), ({"priority": 0}, []), ({"priority": 1}, [path])):
        assert (await wire.post(path, {"ttl_ms": 10_000, **fields}))[0] == 201
        assert general == expected
    wire.writer.close()


@pytest.mark.parametrize(
    ("path", "fields", "is_general"),
    [
        (ACQUIRE, {"attempt": {"digest": "d", "recover": True}}, False),
        (ACQUIRE, {"attempt": {"digest": "d", "verify": True}}, False),
        (ACQUIRE, {"attempt": {"digest": "d", "arguments": ""}}, True),
        (ACQUIRE, {"attempt": {"digest": "d", "lookup": True}}, True),
        (ACQUIRE, {"attempt": {"digest": "d", "any_digest": True}}, True),
        ("/v1/locks/release", {"outcome": "failed"}, False),
        ("/v1/locks/release", {"outcome": "failed", "error": "Timeout"}, True),
        ("/v1/locks/mark", {"mark": "body"}, True),
    ],
)
async def test_details_of_an_attempt_take_the_general_path(
    wire, monkeypatch, path, fields, is_general
):
    general = []
    monkeypatch.setattr(
        connections.HttpConnection, "on_request_started", lambda _: general.append(path)
    )
    body = BODY if path == ACQUIRE else {"session": SESSION, "token": 1}
    assert (await wire.post(path, body | fields))[0] != 400
    assert bool(general) == is_general


class _Pensive:
    """A wrapper around the fake node that holds back each outcome until the test calls `decide`."""

    def __init__(self, node: Any) -> None:
        self._node = node
        self.asked: asyncio.Queue[Submission] = asyncio.Queue()
        self.abandoned: asyncio.Queue[Submission] = asyncio.Queue()

    def __getattr__(self, name: str) -> Any:
        return getattr(self._node, name)

    def submit_all(self, submissions: Any, tenant: str = "") -> None:
        for each in submissions:
            self.asked.put_nowait(each)

    def abandon(self, submission: Submission) -> None:
        self.abandoned.put_nowait(submission)

    def decide(self, submission: Submission) -> None:
        self._node.submit_all([submission])


async def test_request_sent_before_pending_response_is_answered_after_it(serve, node):
    pensive = _Pensive(node)
    caller = await serve(pensive)
    wire = Wire(*await asyncio.open_connection("127.0.0.1", caller.port))
    read = request("/v1/locks/read", {"key": "k"})
    for number in range(3):
        wire.writer.write(request(ACQUIRE, BODY | {"key": f"k/{number}"}))
        submission = await pensive.asked.get()
        wire.writer.write(read[:70])
        await caller.get("/healthz")  # by then the node has what was sent
        wire.writer.write(read[70:] + read)
        await caller.get("/healthz")
        pensive.decide(submission)
        bodies = [(await wire.answer())[2] for _ in range(3)]
        assert ["token" in body for body in bodies] == [True, False, False]
    wire.writer.close()


async def test_disconnected_callers_request_is_abandoned(serve, node):
    pensive = _Pensive(node)
    caller = await serve(pensive)
    _, writer = await asyncio.open_connection("127.0.0.1", caller.port)
    writer.write(request(ACQUIRE, BODY))
    submission = await pensive.asked.get()
    writer.close()
    assert await pensive.abandoned.get() is submission
    assert submission.is_answered
    assert submission.delivered_outcome is None
    counted = caller.server.metrics.render("")[0].decode()
    assert 'holdfast_acquire_wait_seconds_count{outcome="cancelled"} 1.0' in counted


async def test_grant_for_closing_connection_is_abandoned(serve, node, monkeypatch):
    """If a lock is granted while its client's HTTP connection is closing, the node must give the lock up again.

    time 0: the node aborts the connection of a client that has requested a lock.
    time 1: the lock is granted.
    time 2: only now does the event loop report that the connection is lost.
    """
    pensive = _Pensive(node)
    caller = await serve(pensive)
    made = []
    connection_made = connections.HttpConnection.connection_made

    def remember(connection: Any, transport: Any) -> None:
        made.append(transport)
        connection_made(connection, transport)

    monkeypatch.setattr(connections.HttpConnection, "connection_made", remember)
    _, writer = await asyncio.open_connection("127.0.0.1", caller.port)
    writer.write(request(ACQUIRE, BODY))
    submission = await pensive.asked.get()
    made[0].abort()
    pensive.decide(submission)
    assert await pensive.abandoned.get() is submission
    assert isinstance(submission.delivered_outcome, Granted)
    writer.close()


async def test_stopping_node_answers_pending_request(serve, node):
    pensive = _Pensive(node)
    caller = await serve(pensive, shutdown_grace_seconds=10.0)
    wire = Wire(*await asyncio.open_connection("127.0.0.1", caller.port))
    wire.writer.write(request(ACQUIRE, BODY))
    submission = await pensive.asked.get()
    closing = asyncio.ensure_future(caller.server.close())
    asyncio.get_running_loop().call_later(0.05, pensive.decide, submission)
    assert (await wire.answer())[0] == 200
    await closing
    wire.writer.close()


class _Parser:
    def message_consumed(self) -> None: ...


@pytest.mark.parametrize(
    ("handler", "parser", "version"),
    [
        (web.RequestHandler, object, "3.14.0"),
        (object, _Parser, "3.14.5"),
        (web.RequestHandler, _Parser, "3.15.0"),
        (web.RequestHandler, _Parser, "4.0.0"),
    ],
)
def test_fast_path_is_disabled_on_unknown_aiohttp_version(handler, parser, version):
    assert connections.can_use_fast_path(web.RequestHandler, _Parser, "3.14.5")
    assert not connections.can_use_fast_path(handler, parser, version)


async def test_overload_is_still_refused_without_fast_path(serve, node, monkeypatch):
    monkeypatch.setattr(connections, "can_use_fast_path", lambda: False)
    caller = await serve(node)
    wire = await opened(caller.port)
    node.is_full = True
    node.answers = [overload_refusal(7), overload_refusal(8)]
    refused = [(await wire.post(ACQUIRE, BODY))[2]["retry_after_ms"] for _ in range(2)]
    assert refused == [7, 8]
    assert (await wire.post(ACQUIRE, BODY))[0] == 200
    wire.writer.close()


async def test_overload_refuses_only_the_busy_identity_and_bad_credential_still_gets_401(
    serve, node
):
    access = access_of(*(identity(name, grant("acquire")) for name in ("crowd", "other")))
    caller = await serve(node, access=access)
    shown = {name: f"Authorization: Bearer {credential(name)}" for name in ("crowd", "other", "x")}
    wire = await opened(caller.port, shown["crowd"])
    node.is_full, node.with_room = True, {"other"}
    told = [(await wire.post(ACQUIRE, BODY, shown[name]))[0] for name in ("crowd", "other", "x")]
    assert told == [503, 200, 401]
    wire.writer.close()
