"""Tests of the HTTP transport: endpoint parsing, encodings, and the errors of a single request."""

from __future__ import annotations

import socket
from typing import TYPE_CHECKING, Any

import pytest

import holdfast
from holdfast.protocol.requests import StatusBody
from holdfast.stores.connection.endpoints import Endpoints, parse_endpoints
from holdfast.stores.connection.http import HttpTransport
from holdfast.stores.connection.transport import NoResponse, NotSent

if TYPE_CHECKING:
    from collections.abc import Callable

CLUSTER = StatusBody()


def test_parse_endpoints_accepts_only_address_strings_or_sequences() -> None:
    assert parse_endpoints("http://a:1/, b:2 ,a:1") == ("http://a:1", "http://b:2")
    assert parse_endpoints(["https://a"]) == ("https://a",)
    assert parse_endpoints("http://a:1/ui/,ui:2,http://a:1/ui/#/locks") == (
        "http://a:1",
        "http://ui:2",
    )
    wrong: str | list[str]
    for wrong in ("", " , ", "ftp://a", [], "http://a:1;http://b:2", "http://a:1 http://b:2"):
        with pytest.raises(ValueError, match="endpoint"):
            parse_endpoints(wrong)


def test_a_client_stays_with_an_endpoint_until_it_fails() -> None:
    """A client picks one node at random, and moves to the next in its list only when that node fails.

    If two requests report the failure of the same node, the client must move on once, not twice.
    """
    endpoints = Endpoints(("a", "b", "c"), draw=lambda: 0.99)
    assert endpoints.current == "c"
    endpoints.fail_over_from("c")
    endpoints.fail_over_from("c")
    assert endpoints.current == "a"
    assert endpoints.next_after("c") == "a"


@pytest.mark.parametrize(
    "wrong",
    [
        {"ttl": 0},
        {"ttl": float("nan")},
        {"ttl": 1e9},
        {"timeout": 0},
        {"timeout": float("inf")},
        {"encoding": "xml"},
    ],
)
def test_invalid_client_argument_raises_value_error_naming_it(wrong: dict[str, Any]) -> None:
    with pytest.raises(ValueError, match=next(iter(wrong))):
        holdfast.connect("http://a", **wrong)


async def test_invalid_lock_arguments_raise_before_any_request(kit: Any) -> None:
    client = kit.client()
    calls: tuple[Callable[[], object], ...] = (
        lambda: client.lock([]),
        lambda: client.lock("k", wait=-1),
        lambda: client.lock("k", ttl=-1),
    )
    for call in calls:
        with pytest.raises(ValueError, match=r"key|wait|ttl"):
            call()
    assert kit.cluster.seen == []


async def test_client_calls_work_with_msgpack_encoding(kit: Any) -> None:
    client = kit.client(encoding="msgpack", token="secret-of-mine")  # noqa: S106
    assert await client.acquire_lock("k")
    with pytest.raises(holdfast.NotAcquired):
        async with kit.client(encoding="msgpack").lock("k"):
            pytest.fail("entered")
    assert await client.release_lock("k")
    headers = kit.cluster.calls("locks/acquire")[0].headers
    assert headers["Content-Type"] == "application/msgpack"
    assert headers["Authorization"] == "Bearer secret-of-mine"
    assert "secret-of-mine" not in repr(client._settings)


async def test_connection_failure_raises_not_sent(
    clock: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    def no_such_name(*_: object, **__: object) -> None:
        raise socket.gaierror(socket.EAI_NONAME, "Name or service not known")

    monkeypatch.setattr(socket, "getaddrinfo", no_such_name)
    transport = HttpTransport(clock=clock)
    for endpoint in ("http://127.0.0.1:1", "http://[", "http://no-such-host.invalid"):
        with pytest.raises(NotSent):
            await transport.send_once(endpoint, CLUSTER, seconds=10.0)
    await transport.aclose()


@pytest.mark.parametrize("kind", ["text", "list", "garbage", "huge"])
async def test_malformed_or_oversized_http_response_raises_no_response_error(
    cluster: Any, clock: Any, step: Any, kind: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    """If a node's HTTP response is malformed or too large, the client must treat the request as unanswered.

    Such a response does not tell whether the request took effect.
    """
    from aiohttp import web

    monkeypatch.setattr("holdfast.stores.connection.http.RESPONSE_BYTES_MAX", 100)
    raw = {
        "text": web.Response(text="<html>"),
        "list": web.json_response([1]),
        "garbage": web.Response(body=b"{", content_type="application/json"),
        "huge": web.json_response({"a": "b" * 200}),
    }[kind]
    cluster.script("cluster", step(raw=raw))
    transport = HttpTransport(clock=clock)
    with pytest.raises(NoResponse):
        await transport.send_once(cluster.urls[0], CLUSTER, seconds=10.0)
    await transport.aclose()


async def test_a_closed_transport_opens_no_connection(clock: Any) -> None:
    transport = HttpTransport(clock=clock)
    await transport.aclose()
    with pytest.raises(holdfast.ClientClosed):
        await transport.send_once("http://127.0.0.1:1", CLUSTER, seconds=1.0)
