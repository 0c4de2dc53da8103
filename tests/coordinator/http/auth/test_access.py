"""Tests of access control: every route of openapi.yaml with every kind of identity, and that refusals leak no state."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

import aiohttp
import pytest

from holdfast.protocol.problems import Problem
from holdfast.protocol.stream_wire import STREAM_PATH
from holdfast_coordinator.access import UNRESTRICTED_IDENTITY, Right
from holdfast_coordinator.http import create_app
from holdfast_coordinator.http.auth import rights

from ..access import EVERYTHING, access_of, bearer, grant, identity
from ..openapi import DOCUMENT

if TYPE_CHECKING:
    from collections.abc import Callable

    from .conftest import Caller, Reply

pytestmark = pytest.mark.slow

SESSION = "session-of-the-worker"
ACCESS = access_of(
    identity("worker", grant("acquire", "mine/")),
    identity("reader", grant("read", "mine/")),
    identity("forcer", grant("force", "mine/")),
    identity("admin", grant("admin")),
    identity("auditor", grant("read")),
    identity("backup", grant("admin"), grant("read")),
    identity(
        "neighbour", grant("acquire", "other/"), grant("read", "other/"), grant("force", "other/")
    ),
    identity("nothing"),
    identity("everything", *EVERYTHING),
)
ALL = frozenset(each.name for each in ACCESS.identities)
WORKERS = {"worker", "neighbour", "everything"}
"""Those who may lock something. A session that is not theirs does not exist for them."""
READERS = {"reader", "auditor", "backup", "everything"}
ADMINS = {"admin", "backup", "everything"}

OPEN = object()
LOCK = {"key": "mine/held"}
HOLD = {"session": SESSION, "token": 1}
SAID = {"reason": "it hangs", "operator": "Ada"}

# For each call of openapi.yaml: who may make it with this body or query, and how. Written down a second time on purpose: a change
# of `rights.ROUTE_ACCESS_RULES` that nobody meant fails here.
WHO: dict[str, tuple[Any, dict[str, Any]]] = {
    "POST /v1/sessions": (WORKERS, {"json": {"ttl_ms": 10_000}}),
    "POST /v1/sessions/renew": ({"worker"}, {"json": {"session": SESSION}}),
    "POST /v1/sessions/close": ({"worker"}, {"json": {"session": SESSION}}),
    "POST /v1/locks/acquire": (
        {"worker", "everything"},
        {"json": {"keys": ["mine/free", "mine/too"], "ttl_ms": 10_000}},
    ),
    "POST /v1/locks/release": ({"worker"}, {"json": HOLD}),
    "POST /v1/locks/complete": ({"worker"}, {"json": HOLD | {"result": "r", "retain_ms": 1_000}}),
    "POST /v1/locks/checkpoint": ({"worker"}, {"json": HOLD | {"value": "v"}}),
    "POST /v1/locks/mark": ({"worker"}, {"json": HOLD | {"mark": "body"}}),
    "POST /v1/locks/cancel": ({"worker"}, {"json": {"session": SESSION, "request_id": 1}}),
    "POST /v1/locks/late-write": (
        {"worker", "everything"},
        {"json": LOCK | {"fence": 1, "highest": 2}},
    ),
    "POST /v1/locks/force-release": ({"forcer", "everything"}, {"json": LOCK | SAID}),
    "POST /v1/locks/resolve": ({"forcer", "everything"}, {"json": LOCK | SAID | {"token": 1}}),
    "POST /v1/locks/read": (READERS, {"json": LOCK}),
    "POST /v1/locks/top": (READERS, {"json": {"prefix": "mine/"}}),
    "POST /v1/locks/wait-chain": (READERS, {"json": LOCK}),
    "POST /v1/sessions/read": (READERS | {"neighbour"}, {"json": {}}),
    "GET /v1/locks": (READERS, {"params": LOCK}),
    "GET /v1/locks/check": (READERS, {"params": LOCK | {"token": "1"}}),
    "GET /v1/locks/explain": (READERS, {"params": LOCK}),
    "POST /v1/locks/explain": (READERS, {"json": LOCK}),
    "GET /v1/closed": (READERS, {"params": {"prefix": "mine/"}}),
    "POST /v1/closed/read": (READERS, {"json": {"prefix": "mine/"}}),
    "GET /v1/verification": (READERS | {"neighbour"}, {}),
    "POST /v1/verification": (
        {"forcer", "everything"},
        {"json": SAID | {"action": "start", "prefix": "mine/"}},
    ),
    "POST /v1/records/read": ({"backup", "everything"}, {"json": {"prefix": "mine/"}}),
    "POST /v1/records/import": (
        {"everything"},
        {"json": {"records": [], "floor": 0, "operator": "Ada", "prefix": "mine/"}},
    ),
    "GET /v1/move": (ALL, {}),
    "POST /v1/move": (
        {"everything"},
        {"json": {"new": {"id": "a", "stage": "called_off", "other": "b", "operator": "Ada"}}},
    ),
    "GET /v1/history": (READERS, {"params": LOCK}),
    "POST /v1/history/read": (READERS, {"json": LOCK}),
    "GET /v1/history/export": ({"auditor", "backup", "everything"}, {}),
    "GET /v1/events": (READERS, {"params": {"prefix": "mine/"}}),
    "GET /v1/cluster": (ALL, {}),
    "POST /v1/cluster/step-down": (ADMINS, {}),
    "POST /v1/cluster/replace-node": (ADMINS, {"json": {"node": "n2"}}),
    "GET /v1/cluster/founding": (ADMINS, {}),
    "POST /v1/cluster/founding": (ADMINS, {}),
    "POST /v1/cluster/members/add": (
        ADMINS,
        {"json": {"node": "n4", "raft": "n4:7701", "http": "http://n4:7601"}},
    ),
    "POST /v1/cluster/members/remove": (ADMINS, {"json": {"node": "n2"}}),
    "GET /v1/cluster/node": (ALL, {}),
    "GET /v1/cluster/findings": (ALL, {}),
    "POST /v1/cluster/backup/confirm": ({"backup", "everything"}, {}),
    "POST /v1/cluster/backup": ({"backup", "everything"}, {}),
    "GET /v1/cluster/limits": (ADMINS, {}),
    "POST /v1/cluster/limits/preview": (ADMINS, {"json": {"limits": {"done_max": 7}}}),
    "POST /v1/cluster/limits": (ADMINS, {"json": {"revision": 0, "limits": {"done_max": 7}}}),
    "POST /v1/cluster/reload": (ADMINS, {}),
    "GET /v1/stream": (ALL, {}),  # what is asked on it: test_stream_access.py
    "GET /v1/openapi.yaml": (ALL, {}),
    "GET /": (OPEN, {}),
    "GET /ui": (OPEN, {}),
    "GET /ui/": (OPEN, {}),
    "GET /ui/{file}": (OPEN, {}),
    "GET /healthz": (OPEN, {}),
    "GET /readyz": (OPEN, {}),
    "GET /metrics": (ALL, {}),
}
DESCRIBED = [
    f"{method.upper()} {path}" for path, item in DOCUMENT["paths"].items() for method in item
]
UPGRADE = {
    "Connection": "Upgrade",
    "Upgrade": "websocket",
    "Sec-WebSocket-Version": "13",
    "Sec-WebSocket-Key": "AAAAAAAAAAAAAAAAAAAAAA==",
}
NOT_ITS_OWN = {"POST /v1/sessions/renew", "POST /v1/sessions/close", "POST /v1/locks/release"} | {
    f"POST /v1/locks/{what}" for what in ("complete", "checkpoint", "mark", "cancel")
}
"""Calls that name a session: 404 and the like for another who may lock, never a success."""


@pytest.fixture
async def guarded(serve: Callable[..., Any], node: Any) -> Caller:
    """Serve a node with access control, on which the identity `worker` holds `mine/held` with token 1."""
    caller: Caller = await serve(node, access=ACCESS)
    await send(caller, "POST", "/v1/sessions", "worker", json={"session": SESSION, "ttl_ms": 9_000})
    body = LOCK | {"session": SESSION, "request_id": 1, "attempt": {"digest": "d"}}
    granted = await send(caller, "POST", "/v1/locks/acquire", "worker", json=body)
    assert granted.body["token"] == 1
    assert granted.body["session"] == SESSION
    return caller


async def send(caller: Caller, method: str, path: str, who: str | None, **how: Any) -> Reply:
    headers = {} if who is None else bearer(who)
    return await caller.send(method, path, headers=headers, **how)


async def status(caller: Caller, call: str, headers: dict[str, str], **how: Any) -> int:
    """Send a request and return its status without reading the body, which never ends for a stream."""
    method, path = call.replace("{file}", "icon.svg").split()
    if path == STREAM_PATH:
        headers = headers | UPGRADE
    async with caller.http.request(method, caller.url + path, headers=headers, **how) as response:
        return response.status


def test_every_route_has_an_access_rule_and_a_test_case():
    assert set(DESCRIBED) == set(WHO)
    assert set(DESCRIBED) <= set(rights.ROUTE_ACCESS_RULES)


def test_route_without_access_rule_fails_startup(
    node: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.delitem(rights.ROUTE_ACCESS_RULES, "GET /v1/history")
    with pytest.raises(RuntimeError, match="/v1/history"):
        create_app(node)


@pytest.mark.parametrize("call", DESCRIBED)
async def test_each_route_refuses_callers_lacking_a_credential_permission_or_key_prefix(
    guarded: Caller, call: str
) -> None:
    who, how = WHO[call]
    wrong = [
        {},
        bearer("nobody"),
        {"Authorization": "Basic bm9ib2R5"},
        {"Authorization": "Bearer "},
    ]
    for headers in wrong:
        expected = range(200, 300) if who is OPEN else (401,)
        assert await status(guarded, call, headers, **how) in expected, headers
    if who is OPEN:
        return
    for name in sorted(ALL - who):
        expected = (403,)
        if call in NOT_ITS_OWN and name in WORKERS:
            # Cancel makes no difference: there is nothing of this name, and never will be.
            expected = (404, 409, 410)
        assert await status(guarded, call, bearer(name), **how) in expected, name
    for name in sorted(who):
        code = await status(guarded, call, bearer(name), **how)
        # What the first one ended, the next finds ended; the table has let both in.
        may_conflict = name != min(who) or call.endswith("/founding")
        assert code in (101, *range(200, 300)) or (code == 409 and may_conflict), name


async def test_401_names_auth_scheme_and_403_leaks_no_state(guarded: Caller) -> None:
    stranger = await send(guarded, "GET", "/v1/locks", None, params=LOCK)
    assert stranger.code == "unauthenticated"
    assert stranger.headers["WWW-Authenticate"] == 'Bearer realm="holdfast"'
    assert (await send(guarded, "GET", "/v1/locks", "nobody", params=LOCK)).raw == stranger.raw
    refusals = set()
    for key in ("mine/held", "mine/free", "other", "x" * 512):
        named = f"the key {rights.quote_key(key)}".encode()
        for body in ({"key": key, "ttl_ms": 1_000}, {"keys": ["other/1", key], "ttl_ms": 1_000}):
            refused = await send(guarded, "POST", "/v1/locks/acquire", "neighbour", json=body)
            assert refused.code == "forbidden"
            refusals.add(refused.raw.replace(named, b"KEY"))
        for path, what in (("read", {}), ("force-release", SAID)):
            body = {"key": key} | what
            refused = await send(guarded, "POST", f"/v1/locks/{path}", "neighbour", json=body)
            assert refused.code == "forbidden"
            refusals.add(refused.raw.replace(named, b"KEY"))
    assert len(refusals) == 3  # one for each right


async def test_multi_key_acquire_is_forbidden_unless_caller_has_permission_for_every_key(
    guarded: Caller, node: Any
) -> None:
    before = len(node.submitted)
    body = {"keys": ["mine/1", "mine/2", "other/3"], "ttl_ms": 1_000}
    refused = await send(guarded, "POST", "/v1/locks/acquire", "worker", json=body)
    assert refused.code == "forbidden"
    assert len(node.submitted) == before
    body["keys"] = ["mine/1", "mine/2", "mine/3"]
    assert (await send(guarded, "POST", "/v1/locks/acquire", "worker", json=body)).status == 200


async def test_unauthorized_request_is_refused_before_body_is_parsed(guarded: Caller) -> None:
    for who, code in ((None, "unauthenticated"), ("reader", "forbidden")):
        refused = await send(guarded, "POST", "/v1/locks/acquire", who, data=b"{")
        assert refused.code == code


async def test_duplicate_authorization_headers_are_refused(guarded: Caller) -> None:
    """A node must refuse a request with two Authorization headers, because a proxy might have checked the other one."""
    path, params = "/v1/locks", LOCK
    both = [*bearer("nobody").items(), *bearer("auditor").items()]
    for headers in (both, both[::-1], [("authorization", "Bearer " + "x" * 10_000)]):
        reply = await guarded.send("GET", path, params=params, headers=headers[:2])
        assert reply.status in (400, 401)


async def test_cross_origin_request_is_forbidden(serve: Callable[..., Any], node: Any) -> None:
    """Even without access control, a foreign web page must not be able to call a local node through the user's browser."""
    caller: Caller = await serve(node)
    await caller.acquire("k")
    body = {"key": "k"} | SAID
    for origin in ("http://evil.example", "null", f"http://localhost:{caller.port}"):
        refused = await caller.send(
            "POST", "/v1/locks/force-release", json=body, headers={"Origin": origin}
        )
        assert refused.code == "forbidden"
    own = {"Origin": caller.url}
    allowed = await caller.send("POST", "/v1/locks/force-release", json=body, headers=own)
    assert allowed.status == 200


async def test_open_metrics_setting_exposes_only_metrics_route(
    serve: Callable[..., Any], node: Any
) -> None:
    caller: Caller = await serve(node, access=access_of(identity("a"), metrics_open=True))
    assert (await caller.get("/metrics")).status == 200
    assert (await caller.get("/v1/cluster")).status == 401


async def test_state_hash_requires_admin_right(guarded: Caller) -> None:
    """Only administrators may request a hash of a node's entire lock state, because computing it blocks the node."""
    params = {"state_hash": "true"}
    assert (await send(guarded, "GET", "/v1/cluster", "auditor", params=params)).status == 403
    assert (await send(guarded, "GET", "/v1/cluster", "admin", params=params)).status == 200


def test_every_route_and_key_is_permitted_when_access_control_is_off():
    for call in rights.ROUTE_ACCESS_RULES:
        rights.authorize(UNRESTRICTED_IDENTITY, call, ["any key"])
    assert UNRESTRICTED_IDENTITY.permitted_prefixes(Right.READ, "p") == ("p",)


def test_authorization_of_an_unknown_route_fails_with_403():
    with pytest.raises(Problem) as refused:
        rights.authorize(UNRESTRICTED_IDENTITY, "DELETE /v1/everything")
    assert refused.value.status == 403


async def test_unknown_path_stays_404_under_access_control(guarded: Caller) -> None:
    """A request for an unknown URL path gets a 404 even without credentials.

    That reveals nothing, because the public API description, openapi.yaml, lists all paths.
    """
    assert (await guarded.get("/v1/nothing")).code == "not_found"
    assert (await guarded.send("PUT", "/v1/locks")).code == "method_not_allowed"


async def test_head_request_requires_the_same_permission_as_get(guarded: Caller) -> None:
    async with aiohttp.ClientSession() as http:
        for headers, expected in (({}, 401), (bearer("nothing"), 403), (bearer("reader"), 200)):
            async with http.head(
                f"{guarded.url}/v1/locks", params=LOCK, headers=headers
            ) as response:
                assert response.status == expected
