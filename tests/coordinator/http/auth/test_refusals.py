"""Tests that a 403 names the identity, the right and the key, and that rights apply in every Redis database."""

from __future__ import annotations

import asyncio

import msgspec
import pytest

import holdfast
from holdfast.protocol.problems import Problem
from holdfast_coordinator.access import Right
from holdfast_coordinator.http.auth import rights

from ..access import EVERYTHING, access_of, bearer, credential, grant, identity

SAID = {"reason": "it hangs", "operator": "Ada"}
ACCESS = access_of(
    identity("shop", *(grant(right, "pay/") for right in ("acquire", "read", "force"))),
    identity("reader", grant("read", "pay/")),
    identity("admin", grant("admin")),
    identity("short", grant("read", "re")),
    identity("staging", grant("read", "r", "redis-db/2/")),
    identity("everything", *EVERYTHING),
)
IDENTITIES = {each.name: each for each in ACCESS.identities}
KEYS = [
    "other/1",
    "pay/1",
    "redis-db/0/pay/1",
    "redis-db/2/other/1",
    "redis-db/2/pay/1",
    "redis-db/2/redis-db/3/pay/1",
    "redis-db/21/pay/1",
    "redis-db/3/refund",
]
READABLE = {
    "shop": ["pay/1", "redis-db/2/pay/1", "redis-db/21/pay/1"],
    "short": ["redis-db/0/pay/1", "redis-db/2/redis-db/3/pay/1", "redis-db/3/refund"],
    "staging": [*KEYS[2:6], "redis-db/3/refund"],
    "everything": KEYS,
}


@pytest.fixture
async def guarded(serve, node):
    return await serve(node, access=ACCESS)


async def post(caller, path, who, body):
    return await caller.send("POST", f"/v1/{path}", headers=bearer(who), json=body)


async def hold(caller, *keys):
    granted = await post(caller, "locks/acquire", "everything", {"keys": keys, "ttl_ms": 9_000})
    assert granted.status == 200


@pytest.mark.parametrize(
    ("who", "path", "body", "missing"),
    [
        (
            "shop",
            "locks/acquire",
            {"keys": ["pay/1", "ü/7"], "ttl_ms": 9_000},
            "'acquire' for the key 'ü/7'",
        ),
        ("reader", "locks/acquire", {"key": "pay/1"}, "'acquire' for the key 'pay/1'"),
        ("reader", "locks/acquire", {"key": 7}, "'acquire' for any key"),
        ("reader", "locks/force-release", {"key": "pay/1"}, "'force' for the key 'pay/1'"),
        ("reader", "sessions", {}, "'acquire' for any key, which POST /v1/sessions needs"),
        ("shop", "closed/read", {"prefix": "other/"}, "'read' for the keys under 'other/'"),
        ("admin", "closed/read", {"prefix": "pay/"}, "'read' for the keys under 'pay/'"),
        ("shop", "cluster/reload", None, "'admin', which POST /v1/cluster/reload needs"),
        ("admin", "cluster/backup", None, "'read' for all keys"),
        ("shop", "records/import", {}, "'admin' and the right 'force' for all keys"),
    ],
)
async def test_403_names_identity_right_and_key(guarded, who, path, body, missing):
    refused = await post(guarded, path, who, body)
    assert refused.status == 403
    assert f"the identity '{who}' lacks the right {missing}" in refused.body["detail"]
    assert credential(who).encode() not in refused.raw


async def test_403_without_any_right_names_the_key_of_a_query_or_a_msgpack_body(guarded):
    refused = await guarded.send("GET", "/v1/locks", headers=bearer("admin"), params={"key": "k"})
    assert "'read' for the key 'k'" in refused.body["detail"]
    headers = bearer("admin") | {"Content-Type": "application/msgpack"}
    data = msgspec.msgpack.encode({"keys": ["k" * 9_000]})
    refused = await guarded.send("POST", "/v1/locks/acquire", headers=headers, data=data)
    assert f"'acquire' for the key '{'k' * 239}...;" in refused.body["detail"]
    assert refused.body["detail"].endswith("cluster.yml")


@pytest.mark.parametrize(("who", "key"), [("shop", "other/1"), ("reader", "pay/1")])
async def test_client_error_names_identity_right_and_key(guarded, who, key):
    async with holdfast.connect(guarded.url, token=credential(who)) as client:
        with pytest.raises(holdfast.NotAllowed, match=f"'{who}'.*'acquire'.*'{key}'") as refused:
            await client.acquire_lock(key)
    assert (refused.value.code, refused.value.status) == ("forbidden", 403)


@pytest.mark.parametrize("foreign", ["tenant/1", "redis-db/2/tenant/1"])
async def test_refused_force_release_hides_the_other_key_of_the_hold(guarded, foreign):
    await hold(guarded, "redis-db/2/pay/1", foreign)
    refused = await post(guarded, "locks/force-release", "shop", {"key": "redis-db/2/pay/1"} | SAID)
    assert "'force' for another key that is held together with 'redis" in refused.body["detail"]
    assert b"tenant" not in refused.raw


async def test_force_release_covers_a_hold_in_several_databases(guarded):
    await hold(guarded, "pay/1", "redis-db/2/pay/1", "redis-db/3/pay/1")
    forced = await post(guarded, "locks/force-release", "shop", {"key": "pay/1"} | SAID)
    assert forced.status == 200


@pytest.mark.parametrize("who", READABLE)
def test_every_listed_prefix_selects_exactly_the_readable_keys(who):
    caller = IDENTITIES[who]
    assert [key for key in KEYS if caller.can_access(Right.READ, key)] == READABLE[who]
    for prefix in {key[:length] for key in KEYS for length in range(len(key) + 1)}:
        expected = [key for key in READABLE[who] if key.startswith(prefix)]
        if rights.find_readable_prefixes(caller, prefix):
            readable = rights.select_readable_keys(caller, prefix)
            assert list(filter(readable.includes, KEYS)) == expected, prefix
        else:
            assert expected == [], prefix
            with pytest.raises(Problem, match="lacks the right 'read'"):
                rights.select_readable_keys(caller, prefix)


@pytest.mark.parametrize("who", ["shop", "short"])
async def test_listings_and_cursors_show_only_readable_keys_of_redis_databases(guarded, who):
    for key in KEYS:
        await hold(guarded, key)
    top = await post(guarded, "locks/top", who, {"by": "held"})
    assert sorted(each["key"] for each in top.body["locks"]) == READABLE[who]
    listed, query = [], {"limit": 1}
    for _ in READABLE[who]:
        page = (await post(guarded, "locks/read", who, query)).body
        listed += [each["key"] for each in page["locks"]]
        assert page["next"] in (*READABLE[who], None)
        query["after"] = page["next"]
    assert (listed, query["after"]) == (READABLE[who], None)


@pytest.mark.parametrize("stream", [False, True])
async def test_watch_shows_only_readable_keys_of_redis_databases(guarded, stream):
    await hold(guarded, *KEYS)
    async with (
        holdfast.connect(guarded.url, token=credential("shop"), stream=stream) as client,
        client.watch("", after=0) as events,
        asyncio.timeout(5),
    ):
        assert list((await anext(aiter(events))).keys) == READABLE["shop"]


async def test_verification_periods_of_other_names_in_a_redis_database_are_hidden(guarded):
    started = ("redis-db/", "redis-db/2/", "redis-db/2/other/", "redis-db/3/pay/x")
    for minutes, prefix in enumerate(started, 1):
        body = SAID | {"action": "start", "prefix": prefix, "duration_ms": minutes * 60_000}
        assert (await post(guarded, "verification", "everything", body)).status == 200
    shown = await guarded.send("GET", "/v1/verification", headers=bearer("shop"))
    prefixes = [each["prefix"] for each in shown.body["periods"]]
    assert prefixes == ["redis-db/", "redis-db/2/", "redis-db/3/pay/x"]
