"""Tests that `openapi.yaml` is valid and complete, and that a running server's responses conform to it."""

from __future__ import annotations

import asyncio
import threading
import unicodedata
from concurrent.futures import Future
from typing import TYPE_CHECKING, Any, get_args

import msgspec
import pytest
import requests
import schemathesis
from hypothesis import HealthCheck, Phase, settings
from openapi_spec_validator import OpenAPIV31SpecValidator
from schemathesis.checks import load_all_checks
from schemathesis.pytest.lazy import get_all_tests
from schemathesis.specs.openapi.checks import positive_data_acceptance

from holdfast import wire
from holdfast.runtime.text.spelling import find_invisible_character
from holdfast.table.event_log import EventRecord, Kind
from holdfast.table.limits.definitions import Limits
from holdfast.table.operations import Mode, OnUnclean, ReleaseOutcome
from holdfast_coordinator.config import HttpLimits
from holdfast_coordinator.http import create_app, read_openapi_document, start_http

from .openapi import DOCUMENT, PUBLISHED, SCHEMAS

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator

EXAMPLES_MAX = 6
"""For each call and way of generating. The edges of every bound come first, so that few are needed."""


@pytest.mark.slow
def test_openapi_document_is_valid_3_1():
    OpenAPIV31SpecValidator(PUBLISHED).validate()


async def test_openapi_document_is_served_unchanged(caller):
    served = await caller.get("/v1/openapi.yaml")
    assert served.headers["Content-Type"].startswith("application/yaml")
    assert served.raw == read_openapi_document()


async def test_openapi_document_lists_exactly_the_routes_of_the_server(node):
    routes = {
        (route.resource.canonical, route.method.lower())
        for route in create_app(node).router.routes()
        if route.method != "HEAD" and route.resource is not None
    }
    described = {(path, method) for path, item in DOCUMENT["paths"].items() for method in item}
    assert routes == described


def test_openapi_bounds_match_default_limits():
    limits = Limits()
    assert SCHEMAS["Ttl"]["minimum"] == limits.ttl_ms_min
    assert SCHEMAS["Ttl"]["maximum"] == limits.ttl_ms_max
    assert SCHEMAS["AcquireRequest"]["properties"]["wait_ms"]["maximum"] == limits.wait_ms_max
    keys = SCHEMAS["AcquireRequest"]["properties"]["keys"]
    assert keys["maxItems"] == limits.keys_per_acquire_max
    session = SCHEMAS["SessionRows"]["properties"]["sessions"]["items"]["properties"]
    assert (
        session["holds"]["maxItems"]
        == session["waits"]["maxItems"]
        == HttpLimits().waiters_shown_max
    )
    assert SCHEMAS["Value"]["maxLength"] == wire.CHECKPOINT_BYTES_MAX


def test_openapi_enums_match_state_machine():
    assert set(SCHEMAS["Mode"]["enum"]) == set(get_args(Mode))
    assert set(SCHEMAS["OnUnclean"]["enum"]) == set(get_args(OnUnclean))
    outcomes = SCHEMAS["ReleaseRequest"]["properties"]["outcome"]["enum"]
    assert set(outcomes) == {*get_args(ReleaseOutcome), None}
    assert list(SCHEMAS["Record"]["properties"]) == [
        *("revision", "kind", "cluster_ms", "wall_ms", "token", "keys"),
        *EventRecord._fields[6:],
        *("result_before", "result_after"),
    ]
    assert set(SCHEMAS["Event"]["properties"]["event"]["enum"]) == {*get_args(Kind), "at", "gone"}


# -- generated requests ----------------------------------------------------------------------------------------------------


@schemathesis.serializer(wire.MEDIA_MSGPACK)
def _pack(context: Any, value: Any) -> bytes:
    try:
        return msgspec.msgpack.encode(value)
    except TypeError, OverflowError, UnicodeEncodeError:
        # What msgpack cannot carry is sent as something that is no msgpack: as negative as it was meant to be.
        return b"\xc1"


@pytest.fixture(scope="module")
def base_url(make_node: Callable[..., Any]) -> Iterator[str]:
    """Run a server on its own thread and yield its URL, because a blocking client sends the generated requests."""
    started: Future[tuple[str, asyncio.AbstractEventLoop, asyncio.Event]] = Future()

    async def serve() -> None:
        stop = asyncio.Event()
        server = await start_http(make_node(waits_end_at_once=True), "127.0.0.1", 0)
        started.set_result((f"http://127.0.0.1:{server.port}", asyncio.get_running_loop(), stop))
        await stop.wait()
        await server.close()

    thread = threading.Thread(target=asyncio.run, args=(serve(),))
    thread.start()
    url, loop, stop = started.result(timeout=50)
    yield url
    loop.call_soon_threadsafe(stop.set)
    thread.join(timeout=50)


@pytest.fixture(scope="module")
def http() -> Iterator[requests.Session]:
    with requests.Session() as session:
        yield session


# A well-formed request may still be refused for the state it meets: 409, 410 and the like; but never as malformed.
schema = schemathesis.openapi.from_dict(
    DOCUMENT,
    config=schemathesis.Config.from_dict(
        {
            "max-stream-events": 1,  # a stream of events does not end by itself; `test_events` reads on
            "checks": {
                "positive_data_acceptance": {
                    "expected-statuses": ["2xx", "307", "404", "409", "410", "429"],
                },
            },
        }
    ),
)


@schema.hook
def map_body(context: Any, body: Any) -> Any:
    """Convert whole floats such as 5.0 to integers in a generated body.

    JSON Schema counts 5.0 as an integer, but the server rejects it and real clients do not send it.
    """
    if isinstance(body, float) and body.is_integer():
        return int(body)
    if isinstance(body, dict):
        return {name: map_body(context, value) for name, value in body.items()}
    if isinstance(body, list):
        return [map_body(context, value) for value in body]
    return body


# OpenAPI cannot say that `key` goes with no other parameter of a query, that one number is not above another (or above the last
# revision), nor which nodes a cluster has; the server does.
NOT_EXPRESSIBLE = {
    "GET /v1/locks": [positive_data_acceptance],
    "GET /v1/history": [positive_data_acceptance],
    "POST /v1/history/read": [positive_data_acceptance],
    "POST /v1/locks/late-write": [positive_data_acceptance],
    "POST /v1/records/import": [positive_data_acceptance],  # distinct keys below the prefix
    "GET /v1/events": [positive_data_acceptance],
    "GET /v1/stream": [positive_data_acceptance],  # a WebSocket; `test_stream` speaks one
    "POST /v1/cluster/replace-node": [positive_data_acceptance],
    "POST /v1/cluster/members/add": [positive_data_acceptance],  # what a host and port may be
    "POST /v1/cluster/limits": [positive_data_acceptance],  # the names and bounds of cluster.yml
    "POST /v1/cluster/limits/preview": [positive_data_acceptance],
}


@settings(
    max_examples=EXAMPLES_MAX,
    deadline=None,
    derandomize=True,
    phases=[Phase.explicit, Phase.generate],
    suppress_health_check=list(HealthCheck),
)
def _is_answered_as_described(
    case: schemathesis.Case, base_url: str, http: requests.Session
) -> None:
    excluded = NOT_EXPRESSIBLE.get(case.operation.label, [])
    if _has_misspelled_key(case.body) or any(map(_has_two_filters, (case.body, case.query))):
        excluded = [positive_data_acceptance]
    case.call_and_validate(base_url=base_url, session=http, excluded_checks=excluded)


def _has_two_filters(fields: Any) -> bool:
    """Return whether a listing request has both `by` and `due`, which `openapi.yaml` forbids only in prose."""
    return isinstance(fields, dict) and bool(fields.get("by") and fields.get("due"))


def _has_misspelled_key(body: Any) -> bool:
    """Return whether one of the body's `keys` breaks the Unicode rules that `openapi.yaml` states only in prose."""
    keys = body.get("keys") if isinstance(body, dict) else None
    return isinstance(keys, list) and any(
        find_invisible_character(key) or key != unicodedata.normalize("NFC", key).strip()
        for key in keys
        if isinstance(key, str)
    )


@pytest.mark.release
@pytest.mark.parametrize(
    ("method", "path"),
    [(method.upper(), path) for path, item in DOCUMENT["paths"].items() for method in item],
)
def test_responses_to_generated_requests_conform_to_openapi(
    method: str, path: str, base_url: str, http: requests.Session
):
    # `schema.parametrize` would make the requests of all calls in every process that collects tests: five seconds for each.
    load_all_checks()
    one = schema.include(method=method, path=path)
    [found] = get_all_tests(
        schema=one, test_func=_is_answered_as_described, settings=None, given_kwargs={}
    )
    _, sends_all = found.ok()
    sends_all(base_url=base_url, http=http)
