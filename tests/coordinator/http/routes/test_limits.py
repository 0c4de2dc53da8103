"""Tests of the routes under `/v1/cluster/limits`, and of limit usage in metrics, the node report and findings."""

from __future__ import annotations

import dataclasses
from types import SimpleNamespace
from typing import Any

import pytest
import structlog
from prometheus_client.parser import text_string_to_metric_families

from holdfast.table.limits.definitions import LIMIT_NAMES, Limits, Quota
from holdfast.table.outcomes import Refused
from holdfast_coordinator.config import HttpLimits, TenantRateLimit
from holdfast_coordinator.http import Metrics
from holdfast_coordinator.node.types import Unknown

from ..access import access_of, bearer, grant, identity

LIMITS = "/v1/cluster/limits"
PREVIEW = f"{LIMITS}/preview"
QUOTAS = (Quota(prefix="reports/", holds=5), Quota(owner="batch", sessions=2))


@pytest.fixture
async def node(make_node: Any) -> Any:
    return make_node(Limits(quotas=QUOTAS))


@pytest.fixture
async def caller(serve: Any, node: Any) -> Any:
    metrics = Metrics()
    metrics.quota_labels = {"reports/": "1", "owner batch": "2"}
    return await serve(node, metrics=metrics)


async def scrape(caller: Any, metric: str) -> dict[tuple[str, str], float]:
    families = text_string_to_metric_families((await caller.get("/metrics")).raw.decode())
    (family,) = [each for each in families if each.name == metric]
    return {(each.labels["limit"], each.labels["kind"]): each.value for each in family.samples}


async def test_limits_are_listed_with_their_usage(caller: Any) -> None:
    await caller.acquire("reports/1")
    body = (await caller.get(LIMITS)).body
    assert (body["cluster"], body["revision"], body["changeable"]) == ("test", 0, True)
    rows = {each.pop("limit"): tuple(each.values()) for each in body["limits"]}
    assert list(rows) == [*LIMIT_NAMES, "quota.holds:reports/", "quota.sessions:owner batch"]
    assert rows["quota.holds:reports/"] == ("quota.holds:1", False, 5, 1)
    assert rows["previous_max"] == ("previous_max", True, 200_000, 0)
    without_usage = {name for name, row in rows.items() if row[-1] is None}
    assert without_usage == {"ttl_ms_min", "ttl_ms_max", "wait_ms_max", "keys_per_acquire_max"}


async def test_previewing_a_limit_change_applies_nothing_and_returns_the_request_to_apply_it(
    caller: Any, node: Any
) -> None:
    values = {"done_max": 7, "sessions_max": Limits().sessions_max, "quota.waiters:1": 3}
    preview = (await caller.post(PREVIEW, {"limits": values})).body
    assert [(each["limit"], each["old"], each["new"]) for each in preview["changes"]] == [
        ("done_max", Limits().done_max, 7),
        ("quota.waiters:reports/", None, 3),
    ]
    assert node.submitted == []
    assert preview["request"]["limits"] == {"done_max": 7}
    changed = (await caller.post(LIMITS, preview["request"])).body
    assert changed == {"revision": 1, "changes": preview["changes"]}
    quotas = (Quota(prefix="reports/", holds=5, waiters=3), QUOTAS[1])
    assert node.machine.limits == Limits(done_max=7, quotas=quotas)


async def test_retried_limit_change_applies_once_and_stale_revision_is_refused(
    caller: Any, node: Any
) -> None:
    first = {"revision": 0, "limits": {"done_max": 7}}
    await caller.post(LIMITS, first)
    assert (await caller.post(LIMITS, first)).body == {"revision": 1, "changes": []}
    await caller.post(LIMITS, {"revision": 1, "limits": {"done_max": 8}})
    late = await caller.post(LIMITS, first)
    assert late.code == "conflict"
    assert "at revision 2, not 0" in late.body["detail"]
    assert (node.machine.limits.done_max, len(node.submitted)) == (8, 2)
    assert (await caller.post(LIMITS, {"limits": {"done_max": 9}})).body["field"] == "revision"


async def test_lowering_the_lock_limit_keeps_held_locks_and_refuses_new_acquires(
    caller: Any, node: Any
) -> None:
    for key in "abc":
        await caller.acquire(key)
    await caller.post(LIMITS, {"revision": 0, "limits": {"keys_held_max": 1}})
    assert node.machine.counts().holds == 3
    assert (await caller.acquire("d")).body["limit"] == "keys_held_max"


@pytest.mark.slow
@pytest.mark.parametrize(
    ("body", "words"),
    [
        ({"limits": {"done_mx": 1}}, "did you mean 'done_max'?"),
        ({"limits": {"done_max": 0}}, "limits.done_max: 0 is outside 1 to"),
        ({"limits": {"done_max": 2**63}}, "is outside 1 to"),
        ({"limits": {"done_bytes_max": "1GiB"}}, "write 1073741824 (bytes)"),
        ({"limits": {"wait_ms_max": 1}}, "the wait in ms that clients request"),
        ({"limits": {"ttl_ms_max": 1}}, "is more than ttl_ms_max (1)"),
        ({"limits": {"watchers_max": 1}}, "is not replicated"),
        ({"limits": {"quota.acquires_per_second:1": 1}}, "is not replicated"),
        ({"limits": {"quota.hold:1": 1}}, "KIND is one of sessions, holds, waiters"),
        ({"limits": {"quota.holds:report/": 1}}, "did you mean 'reports/'?"),
        ({"limits": {"quota.holds:9": 1}}, "run: holdfast limits apply"),
        ({"limits": {"quota.holds:1": "1,000"}}, "write 1000"),
        ({"limits": {"quota.holds:1": 0}}, "0 is outside 1 to"),
        ({"limits": {"quota.sessions:1": 1}}, "requires owner instead of prefix"),
        ({"quotas": [{"holds": 1}]}, "exactly one of prefix and owner"),
        ({"quotas": [{"prefix": "a", "holds": 1}] * 2}, "for the same tenant"),
        (
            {
                "quotas": [{"prefix": "reports/", "holds": 1}, {"prefix": "1", "holds": 1}],
                "limits": {"quota.holds:1": 2},
            },
            "names more than one quota",
        ),
    ],
)
async def test_limit_change_is_validated_like_cluster_yml(
    caller: Any, node: Any, body: dict[str, Any], words: str
) -> None:
    for path in (PREVIEW, LIMITS):
        refused = await caller.post(path, {"revision": 0, **body})
        assert refused.code == "bad_request"
        assert words in refused.body["detail"]
    assert node.submitted == []


@pytest.mark.parametrize(
    ("answers", "outcome"),
    [
        ([], "done"),
        ([Unknown("leadership lost")], "unknown_outcome"),
        ([Refused("conflict", "changed")], "conflict"),
    ],
)
async def test_limit_change_is_written_to_the_audit_log_without_tenant_names(
    serve: Any, node: Any, answers: list[Any], outcome: str
) -> None:
    caller = await serve(node, access=access_of(identity("olga", grant("admin"))))
    body = {"revision": 0, "limits": {"done_max": 7, "quota.sessions:owner batch": 4}}
    node.answers += answers
    with structlog.testing.capture_logs() as logs:
        await caller.send("POST", PREVIEW, json=body, headers=bearer("olga"))
        reply = await caller.send("POST", LIMITS, json=body, headers=bearer("olga"))
    assert reply.body.get("code", "done") == outcome
    (line,) = [each for each in logs if each["event"] == "audit"]
    assert (line["identity"], line["outcome"], line["revision"]) == ("olga", outcome, 0)
    assert line["changes"] == [
        {"limit": "done_max", "old": Limits().done_max, "new": 7},
        {"limit": "quota.sessions:@2", "old": 2, "new": 4},
    ]


async def test_every_capacity_limit_has_a_usage_metric_and_a_maximum_metric(
    serve: Any, node: Any
) -> None:
    clock = [0.0]
    rates = [TenantRateLimit("reports/", None, 100)]
    metrics = Metrics(lambda: clock[0])
    caller = await serve(node, rates=rates, http_limits=HttpLimits(watchers_max=9), metrics=metrics)
    for _ in range(20):
        await caller.acquire("reports/1")
    clock[0] = 10.0
    used = await scrape(caller, "holdfast_limit_used")
    maximum = await scrape(caller, "holdfast_limit_max")
    assert used.keys() == maximum.keys()
    assert set(LIMIT_NAMES) - {name for name, _ in used} == {
        *("ttl_ms_min", "ttl_ms_max", "wait_ms_max", "keys_per_acquire_max")
    }
    assert (used["quota.holds:1", "replicated"], maximum["quota.holds:1", "replicated"]) == (1, 5)
    assert maximum["trail_blocks_max", "cache"] == Limits().trail_blocks_max
    assert maximum["watchers_max", "node"] == 9
    assert {name: value for (name, kind), value in used.items() if kind == "node"} == {
        "requests_in_flight_max": 1,
        "watchers_max": 0,
        "connections_max": 1,
        "connections_per_peer_max": 1,
        "quota.acquires_per_second:1": 2,
    }
    clock[0] = 30.0
    assert (await scrape(caller, "holdfast_limit_used"))["quota.acquires_per_second:1", "node"] == 0


async def test_quota_warning_clears_after_the_quota_is_raised_as_the_warning_advises(
    caller: Any,
) -> None:
    """A warning that a quota is nearly used up must advise a working command, and not reveal the quota's key prefix.

    Here the quota was set through the HTTP API, so the node's configuration file does not mention it.
    """

    async def advice() -> list[str]:
        findings = (await caller.get("/v1/cluster/findings")).body["findings"]
        return [each["advice"] for each in findings if each["check"] == "limits"]

    await caller.post(LIMITS, {"revision": 0, "quotas": [{"prefix": "hidden/", "holds": 5}]})
    for number in range(4):
        assert await advice() == []
        await caller.acquire(f"hidden/{number}")
    (found,) = await advice()
    for path in ("/metrics", "/v1/cluster/node", "/v1/cluster/findings"):
        assert b"hidden" not in (await caller.get(path)).raw
    name, value = found.removeprefix("raise the limit: holdfast limits set ").split("=")
    assert (name, value) == ("quota.holds:@1", "10")
    await caller.post(LIMITS, {"revision": 1, "limits": {name: int(value)}})
    assert await advice() == []


@pytest.mark.parametrize(("days", "needed"), [(10, 2_700), (30, 900)])
async def test_node_estimates_disk_needed_for_history_from_the_age_of_the_oldest_event(
    caller: Any, node: Any, days: int, needed: int
) -> None:
    assert (await caller.get("/v1/cluster/node")).body["history"]["needed_bytes"] == 0
    await node.barrier()
    oldest_ms = node.wall_ms - days * 86_400_000
    node.machine.event_log.archive = SimpleNamespace(
        size_bytes=900, oldest_wall_ms=oldest_ms, disk_cap_bytes=1_000, damage=None, gaps=[]
    )
    history = (await caller.get("/v1/cluster/node")).body["history"]
    assert (history["bytes"], history["bytes_max"], history["needed_bytes"]) == (900, 1_000, needed)


async def test_reordering_quotas_is_previewed_and_applied_as_a_limit_change(
    caller: Any, node: Any
) -> None:
    quotas = [dataclasses.asdict(each) for each in reversed(QUOTAS)]
    preview = (await caller.post(PREVIEW, {"quotas": quotas})).body
    assert [each["limit"] for each in preview["changes"]] == ["order of quotas"]
    await caller.post(LIMITS, preview["request"])
    assert node.machine.limits.quotas == QUOTAS[::-1]
