"""Tests of keys in doubt: who may see their details, large pages and events, metrics, `doctor` and `status`."""

from __future__ import annotations

import asyncio
import itertools
import json
from typing import Any

import pytest
from click.testing import CliRunner
from prometheus_client.parser import text_string_to_metric_families

import holdfast
from holdfast.cli.app import command
from holdfast.table.limits.definitions import Limits
from holdfast.table.once import doubt_summary
from holdfast.table.operations import (
    Acquire,
    Attempt,
    MarkAttempt,
    MarkWithNote,
    OpenSession,
    ReleaseWithError,
    ResolveDone,
    Terms,
)
from holdfast_coordinator.http.server import doubt_monitor
from holdfast_coordinator.http.server.time_slices import TimeSliceScheduler
from kit.waiting import until

from ..access import access_of, bearer, credential, grant, identity
from ..openapi import validator

pytestmark = pytest.mark.slow

SESSION = "the-session-of-a-worker"
AGE = "holdfast_oldest_doubt_age_seconds"
ACCESS = access_of(
    identity("reader", grant("read", "pay/")),
    identity("neighbour", grant("read", "customer/")),
    identity("worker", grant("acquire"), grant("force"), grant("admin")),
)


async def take(node: Any, *keys: str, **attempt: Any) -> int:
    """Begin an attempt, and return its token."""
    await node.submit(OpenSession(SESSION, 3_600_000))
    terms = Terms(attempt=Attempt(keys[0], "d", recover=True, **attempt))
    return (await node.submit(Acquire(keys, SESSION, terms=terms))).token


async def fail(node: Any, *keys: str, due_ms: int | None = None, **attempt: Any) -> int:
    """Leave a key in doubt, or pending for `due_ms`, and return the token of the attempt."""
    token = await take(node, *keys, **attempt)
    if due_ms is not None:
        await node.submit(MarkAttempt(SESSION, token, "pending", due_ms))
    await node.submit(ReleaseWithError(SESSION, token, "failed", "Timeout"))
    return token


async def store_result(node: Any, key: str, result: str) -> None:
    token = node.machine.closure(key).token
    assert (await node.submit(ResolveDone(key, token, "checked", "ops", result, 60_000))).resolved


def pass_seconds(node: Any, seconds: int) -> None:
    node.wall_ms += seconds * 1_000
    node.advance(seconds * 1_000)


async def scrape(caller: Any) -> tuple[float, float, float | None]:
    """Return the keys in doubt, the pending keys and the age of the oldest doubt."""
    families = text_string_to_metric_families((await caller.get("/metrics")).raw.decode())
    found = {
        each.labels.get("by", each.name): each.value for one in families for each in one.samples
    }
    return found["in_doubt"], found["pending"], found.get(AGE)


async def run(caller: Any, name: str, *words: str, who: str | None = None) -> Any:
    words += ("--seconds", "0.1") if name == "doctor" else ()
    environment = {"HOLDFAST_BEARER": who and credential(who)}
    arguments = [name, *words, "--endpoints", caller.url]
    return await asyncio.to_thread(CliRunner().invoke, command, arguments, env=environment)


# -- rights


@pytest.mark.parametrize("who", ["reader", "neighbour", "worker"])
async def test_kept_arguments_notes_and_changed_results_reach_only_readers_of_their_key(
    serve, node, who
):
    """The stored arguments, notes and results of a key must reach only clients that may read that key.

    Here one lock covers both a payment key and a customer key. The client `neighbour` may read only the customer key, and
    must learn none of the payment's details through it.
    """
    caller = await serve(node, access=ACCESS)
    await fail(node, "pay/1", "customer/1", arguments="secret arguments")
    await fail(node, "pay/2", "customer/1")
    await store_result(node, "pay/2", "secret before")
    await store_result(node, "pay/2", "secret after")
    await fail(node, "pay/3", "customer/1", arguments="secret in recovery")
    await take(node, "pay/3", "customer/1")
    token = await take(node, "pay/4", payment=True)
    await node.submit(MarkWithNote(SESSION, token, "pending", 0, "secret note"))
    await node.submit(ReleaseWithError(SESSION, token, "failed", "Timeout"))
    reads = [
        (f"/v1/{path}", {"key": key})
        for path in ("locks/read", "locks/explain", "locks/wait-chain", "history/read")
        for key in ("pay/1", "pay/2", "pay/3", "pay/4", "customer/1")
    ]
    reads += [
        (f"/v1/{path}", {}) for path in ("closed/read", "locks/read", "locks/top", "sessions/read")
    ]
    seen = b""
    for path, body in reads:
        seen += (await caller.send("POST", path, json=body, headers=bearer(who))).raw
    for path in ("/v1/history/export", "/v1/cluster/node", "/v1/cluster/findings", "/metrics"):
        assert b"secret " not in (await caller.send("GET", path, headers=bearer(who))).raw
    expected = [b"secret arguments", b"secret before", b"secret after", b"secret in recovery"]
    expected.append(b"secret note")
    assert [each for each in expected if each in seen] == (expected if who == "reader" else [])


@pytest.mark.parametrize("stream", [True, False])
async def test_watch_omits_changed_results_of_keys_that_its_identity_may_not_read(
    serve, node, stream
):
    caller = await serve(node, access=ACCESS)
    await fail(node, "pay/1", "customer/1")
    await store_result(node, "pay/1", "secret")
    await take(node, "customer/2")
    client = holdfast.connect(caller.url, token=credential("neighbour"), stream=stream)
    async with client, client.watch(after=0) as watch:
        assert [(await anext(watch)).kind for _ in range(3)] == ["granted", "ended", "granted"]


# -- sizes


@pytest.mark.parametrize("by", [None, "in_doubt"])
@pytest.mark.parametrize("limit", [1, 4, 9])
async def test_listing_has_every_key_in_doubt_at_any_page_size(caller, node, by, limit):
    keys = [f"pay/{number}" for number in range(10)]
    for key in keys:
        await fail(node, key)
    first = (await caller.post("/v1/closed/read", {"by": by, "limit": limit})).body
    rest = (await caller.post("/v1/closed/read", {"by": by, "after": first["next"]})).body
    assert len(first["closed"]) == limit
    assert [each["key"] for each in first["closed"] + rest["closed"]] == keys


@pytest.mark.parametrize(("character", "is_whole"), [("a", True), ("\x01", False)])
async def test_page_of_1000_keys_with_the_largest_arguments_fits_the_client(
    caller, node, character, is_whole
):
    """A listing of blocked keys must be split into pages that are small enough for the client to accept.

    Each listed key includes up to 4 KiB of stored call arguments. If these are control characters, which JSON escapes,
    1,000 keys would take 24 MB.
    """
    for number in range(1_000):
        await fail(node, f"pay/{number:04}", arguments=character * 4_096)
    reply = await caller.get("/v1/closed", limit=1_000)
    assert len(reply.raw) < 6 << 20
    assert (reply.body["next"] is None) == is_whole
    async with holdfast.connect(caller.url) as client:
        listed = [each async for each in client.all_closures()]
    assert [each.key for each in listed] == [f"pay/{number:04}" for number in range(1_000)]
    assert {each.doubt.arguments for each in listed} == {character * 4_096}


@pytest.mark.parametrize(("cursor", "start"), [("after", 0), ("before", 999)])
async def test_history_with_large_results_is_paged_without_gaps(caller, node, cursor, start):
    await fail(node, "pay/1")
    for number in range(120):
        await store_result(node, "pay/1", f"{number:\x01>4096}")
    first = (await caller.get("/v1/history", key="pay/1", limit=1_000, **{cursor: start})).body
    rest = (
        await caller.get("/v1/history", key="pay/1", limit=1_000, **{cursor: first["next"]})
    ).body
    validator("HistoryPage").validate(rest)
    assert sorted(each["revision"] for each in first["records"] + rest["records"]) == list(
        range(1, 123)
    )


@pytest.mark.parametrize(("stream", "count"), [(True, 16), (False, 1)])
async def test_watches_deliver_a_backlog_of_events_with_two_large_results(
    caller, node, stream, count
):
    await fail(node, "pay/1")
    results = [f"{number:4096}" for number in range(250)]
    for result in results:
        await store_result(node, "pay/1", result)

    async def follow(client: Any) -> list[tuple[str, str]]:
        async with client.watch(after=3) as watch:
            events = [await anext(watch) for _ in results[1:]]
        return [(each.result_before, each.result_after) for each in events]

    async with holdfast.connect(caller.url, stream=stream) as client, asyncio.timeout(20):
        received = await asyncio.gather(*(follow(client) for _ in range(count)))
    assert received == [list(itertools.pairwise(results))] * count
    metrics = (await caller.get("/metrics")).raw.decode()
    assert "holdfast_watches_ended_total{" not in metrics
    assert 'route="/v1/stream",status="499"' not in metrics


async def test_kept_arguments_count_towards_the_usage_of_in_doubt_max(serve, make_node):
    node = make_node(Limits(in_doubt_max=100))
    caller = await serve(node)
    await fail(node, "pay/1", arguments="a")
    node.machine.state.tally.kept_bytes = 900 << 10
    findings = (await caller.get("/v1/cluster/findings")).body["findings"]
    assert any("in_doubt_max is 87 % used" in each["seen"] for each in findings)


# -- metrics


async def test_pending_key_is_in_doubt_only_while_it_is_overdue(caller, node):
    await fail(node, "pay/1", due_ms=60_000)
    pass_seconds(node, 59)
    assert await scrape(caller) == (0, 1, 0)
    pass_seconds(node, 11)
    assert await scrape(caller) == (1, 0, 10)
    await fail(node, "pay/1", lookup=True)
    assert await scrape(caller) == (1, 0, 10)
    await fail(node, "pay/1", lookup=True, due_ms=60_000)
    assert await scrape(caller) == (0, 1, 0)


@pytest.mark.parametrize("lookup", [True, False])
async def test_age_of_a_doubt_counts_from_its_first_attempt_also_during_recovery(
    caller, node, lookup
):
    await fail(node, "pay/1")
    pass_seconds(node, 30)
    await fail(node, "pay/1", lookup=lookup)
    pass_seconds(node, 20)
    await take(node, "pay/1", lookup=lookup)
    assert await scrape(caller) == (1, 0, 50)


async def test_age_of_doubts_is_not_exported_below_format_level_8(serve, make_node):
    node = make_node()
    node.level = 7
    caller = await serve(node)
    await caller.acquire("pay/1", attempt={"digest": "d"}, ttl_ms=1_000)
    pass_seconds(node, 2)
    assert await scrape(caller) == (1, 0, None)


async def test_report_and_findings_count_doubts_without_naming_keys(caller, node):
    await fail(node, "pay/1")
    await fail(node, "pay/2", due_ms=1_000)
    await fail(node, "pay/3", due_ms=60_000)
    pass_seconds(node, 5)
    report = (await caller.get("/v1/cluster/node")).body
    validator("NodeReport").validate(report)
    assert report["doubts"] == {"in_doubt": 2, "overdue": 1, "pending": 1, "oldest_age_ms": 5_000}
    assert report["locks"]["in_doubt"] == 2
    findings = (await caller.get("/v1/cluster/findings")).body["findings"]
    assert [each["severity"] for each in findings if each["check"] == "doubts"] == ["warning"]
    assert "pay/" not in str((report, findings))


async def test_large_table_is_counted_in_steps_by_one_scan_whose_result_is_reused(
    node, monkeypatch
):
    monkeypatch.setattr(doubt_summary, "KEYS_PER_STEP", 2)
    for number in range(5):
        await fail(node, f"pay/{number}")
    slices, now, charged = TimeSliceScheduler(), [0.0], []
    monkeypatch.setattr(slices, "charge_time", charged.append)
    monitor = doubt_monitor.DoubtMonitor(node, slices, lambda: now[0])
    summaries = await asyncio.gather(monitor.read_summary(), monitor.read_summary())
    assert ([each.in_doubt for each in summaries], len(charged)) == ([5, 5], 4)

    await fail(node, "pay/5")
    now[0] = 1.0
    assert (await monitor.read_summary()).in_doubt == 5
    await until(lambda: len(charged) == 8)
    assert (await monitor.read_summary()).in_doubt == 6

    await fail(node, "pay/6")
    now[0] += doubt_monitor.AGE_SECONDS_MAX
    assert (await monitor.read_summary()).in_doubt == 7
    await monitor.stop()


# -- commands


@pytest.mark.parametrize("name", ["doctor", "status"])
async def test_command_names_the_oldest_doubts_with_their_age_and_remedy(caller, node, name):
    for key in ("pay/d", "pay/c", "pay/b", "pay/a"):
        await fail(node, key)
        pass_seconds(node, 60)
    await fail(node, "pay/later", due_ms=60_000)
    output = (await run(caller, name)).stdout
    assert (
        "1 key is pending; 4 keys are in doubt, the oldest for 4 min: "
        "pay/d (4 min, Timeout), pay/c (3 min, Timeout), pay/b (2 min, Timeout) and 1 more"
    ) in output
    assert "-> run `holdfast reconcile" in output
    doubts = json.loads((await run(caller, name, "--json")).stdout)["doubts"]
    assert (doubts["in_doubt"], doubts["pending"], doubts["oldest_age_seconds"]) == (4, 1, 240)
    first = {"key": "pay/d", "age_seconds": 240, "error": "Timeout", "overdue": False}
    assert doubts["oldest"][0] == first


async def test_doctor_warns_of_a_pending_key_only_once_it_is_overdue(caller, node):
    await fail(node, "pay/1", due_ms=10_000)
    assert "ok      doubts: 1 key is pending; no key" in (await run(caller, "doctor")).stdout
    pass_seconds(node, 15)
    assert (
        "warning doubts: 1 key is in doubt (1 overdue for a lookup or a booking), the oldest for 5 s: "
        "pay/1 (overdue, checked 15 s ago)"
    ) in (await run(caller, "doctor")).stdout


async def test_status_counts_doubts_for_an_administrator_that_may_not_read_them(serve, node):
    caller = await serve(node, access=ACCESS)
    await fail(node, "pay/1")
    result = await run(caller, "status", who="worker")
    assert result.exit_code == 0
    assert "1 key is in doubt" in result.stdout
    assert "needs the right `read`" in result.stdout
    assert "pay/1" not in result.stdout


async def test_status_watch_counts_doubts(caller, node):
    await fail(node, "pay/1")
    assert "1 key is in doubt" in (await run(caller, "status", "--watch", "--rounds", "1")).stdout
