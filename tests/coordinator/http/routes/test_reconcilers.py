"""Tests of reconciler heartbeats: their age in `doctor`, findings and metrics, their permissions and their cost."""

from __future__ import annotations

import asyncio
import contextlib
import hashlib
import json

import pytest
from prometheus_client.parser import text_string_to_metric_families

import holdfast
from holdfast.once import heartbeat
from holdfast.table.limits.definitions import Limits
from holdfast.table.once import doubt_summary
from holdfast.table.operations import Acquire, CloseSession, OpenSession, ReleaseWithOutcome, Terms

from ..access import access_of, bearer, credential, grant, identity
from ..conftest import FakeNode
from ..openapi import validator
from .test_doubts import SESSION, fail, pass_seconds, run

pytestmark = pytest.mark.slow

PAYMENTS, EMAILS = "pay/{item}/collect", "mail/{item}"
DAY_SECONDS = 86_400


async def find_paid(item: str) -> str:
    return "paid"


async def make_pass(caller, *templates, token=None, recover=find_paid, **options):
    """Run one reconciliation pass with a new client, as a scheduled job does."""
    async with holdfast.connect(caller.url, token=token) as hf:
        functions = [hf.once(each, recover=recover, verify=False)(find_paid) for each in templates]
        return await hf.reconcile(*functions, **options)


async def read_summary(caller, who=None):
    reply = await caller.send("GET", "/v1/cluster/node", headers=who and bearer(who))
    validator("NodeReport").validate(reply.body)
    found = reply.body["reconcilers"]
    ages = {each["template"]: each["age_ms"] // 1000 for each in found["heartbeats"]}
    return ages, found["uncovered_keys"]


async def read_warnings(caller):
    findings = (await caller.get("/v1/cluster/findings")).body["findings"]
    return [each["seen"] for each in findings if each["check"] == "reconcilers"]


async def scrape(caller):
    families = text_string_to_metric_families((await caller.get("/metrics")).raw.decode())
    found = {each.name: each.value for one in families for each in one.samples}
    return found.get("holdfast_reconciler_age_seconds"), found["holdfast_keys_without_reconciler"]


async def test_live_reconciler_does_not_hide_a_stopped_one(caller, node):
    await make_pass(caller, PAYMENTS, EMAILS)
    pass_seconds(node, 600)
    assert await read_warnings(caller) == []
    pass_seconds(node, 60)
    await make_pass(caller, EMAILS)
    assert await read_warnings(caller) == ["the reconciler of pay/{}/collect last ran 11 min ago"]
    assert await scrape(caller) == (660, 0)
    output = (await run(caller, "doctor")).stdout
    assert "warning reconcilers: the reconciler of pay/{}/collect last ran 11 min ago" in output
    assert "start it again: holdfast reconcile MODULE" in output
    assert "ok      reconcilers: the reconciler of mail/{} last ran 0 s ago" in output
    assert json.loads((await run(caller, "doctor", "--json")).stdout)["reconcilers"] == {
        "heartbeats": [
            {"template": "pay/{}/collect", "age_seconds": 660},
            {"template": "mail/{}", "age_seconds": 0},
        ],
        "uncovered_keys": 0,
    }


@pytest.mark.parametrize(
    ("figures", "advice"),
    [
        ("slow 250000 75000 300 27 0", "with --concurrency 27\n"),
        ("slow 9000 4500 20 0 7 later", "with --rate 7\n"),
        ("slow 900000 9000 1000 300 600", "with --concurrency 256 --rate 600, in 2 processes\n"),
        ("slow 900 300 300 0 0", "its options suffice"),
        ("failing 12 0 0 0 0", "more concurrency does not help"),
        ("slow many", None),
    ],
)
async def test_doctor_advises_on_the_newest_backlog_report_until_it_expires(
    caller, node, figures, advice
):
    await make_pass(caller, PAYMENTS, EMAILS)
    owner = hashlib.sha256(b"holdfast reconcile: pay/{}/collect").hexdigest()[:16]
    for number, text in enumerate(["slow 1 1 1 99 0"] * bool(advice) + [figures]):
        await node.submit(
            OpenSession(f"{SESSION}-{number}", 60_000, f"holdfast backlog: {owner} {text}")
        )
        pass_seconds(node, 20)
    assert len(await read_warnings(caller)) == bool(advice)
    assert len((await read_summary(caller))[0]) == 2
    if advice is not None:
        assert advice in (await run(caller, "doctor")).stdout
    pass_seconds(node, 41)
    assert await read_warnings(caller) == []


async def test_retired_reconciler_is_forgotten_after_a_day_unless_keys_wait_for_it(caller, node):
    await make_pass(caller, PAYMENTS)
    pass_seconds(node, DAY_SECONDS + 1)
    assert (await read_warnings(caller), await scrape(caller)) == ([], (None, 0))
    await fail(node, "pay/1/collect", due_ms=60_000)
    await fail(node, "mail/1")
    await make_pass(caller, EMAILS)
    assert await read_warnings(caller) == [
        "none has run in the last day for 1 key that is in doubt or pending"
    ]
    assert await scrape(caller) == (0, 1)
    await make_pass(caller, PAYMENTS)
    assert await read_warnings(caller) == []


async def test_doubt_of_a_plain_lock_needs_no_reconciler(caller, node):
    await node.submit(OpenSession(SESSION, 60_000))
    granted = await node.submit(Acquire(("job",), SESSION, terms=Terms(on_unclean="refuse")))
    await node.submit(ReleaseWithOutcome(SESSION, granted.token, "unclean"))
    assert node.machine.closure("job").by == "in_doubt"
    assert await read_summary(caller) == ({}, 0)


async def test_passes_of_many_clients_share_a_session_and_write_no_event(caller, node):
    await asyncio.gather(*(make_pass(caller, PAYMENTS) for _ in range(5)))
    assert (node.machine.counts().sessions, node.machine.event_log.last_revision) == (1, 0)
    pass_seconds(node, DAY_SECONDS - 1)
    await make_pass(caller, PAYMENTS)
    pass_seconds(node, 100)
    await make_pass(caller, PAYMENTS)
    assert node.machine.counts().sessions == 2
    assert await read_summary(caller) == ({"pay/{}/collect": 0}, 0)


async def test_heartbeat_whose_session_was_ended_early_is_replaced(caller, node):
    await make_pass(caller, PAYMENTS)
    await node.submit(CloseSession(*node.machine.state.sessions))
    await make_pass(caller, PAYMENTS)
    assert await read_summary(caller) == ({"pay/{}/collect": 0}, 0)


async def test_heartbeat_is_written_under_a_lower_ttl_limit(serve):
    caller = await serve(FakeNode(Limits(ttl_ms_max=300_000)))
    await make_pass(caller, PAYMENTS)
    assert await read_summary(caller) == ({"pay/{}/collect": 0}, 0)


async def test_rights_below_a_prefix_suffice_and_only_its_readers_see_the_template(serve, node):
    access = access_of(
        identity("shop", grant("acquire", "pay/"), grant("read", "pay/")),
        identity("neighbour", grant("read", "mail/")),
    )
    caller = await serve(node, access=access)
    await make_pass(caller, PAYMENTS, token=credential("shop"))
    pass_seconds(node, 700)
    assert await read_summary(caller, "shop") == ({"pay/{}/collect": 700}, 0)
    assert await read_summary(caller, "neighbour") == ({}, 0)
    for path in ("/v1/cluster/findings", "/metrics"):
        assert b"pay/" not in (await caller.send("GET", path, headers=bearer("neighbour"))).raw


async def test_pass_that_may_not_list_its_keys_leaves_no_heartbeat(serve, node):
    caller = await serve(node, access=access_of(identity("shop", grant("acquire"))))
    with pytest.raises(holdfast.NotAllowed):
        await make_pass(caller, PAYMENTS, token=credential("shop"))
    assert await read_summary(caller, "shop") == ({}, 0)


async def test_refused_heartbeat_is_logged_once_and_fails_no_pass(serve, node, caplog):
    caller = await serve(node, access=access_of(identity("shop", grant("read"))))
    await fail(node, "pay/1/collect")
    async with holdfast.connect(caller.url, token=credential("shop")) as hf:
        collect = hf.once(PAYMENTS, recover=find_paid, verify=False)(find_paid)
        for _ in range(3):
            assert [each.outcome for each in (await hf.reconcile(collect)).keys] == ["young"]
    assert caplog.text.count("could not write its heartbeat") == 1
    assert "lacks the right 'acquire'" in caplog.text


@pytest.mark.parametrize("is_async", [True, False])
@pytest.mark.parametrize(("repeat_seconds", "age"), [(0, 400), (3_600, 800)])
async def test_long_pass_repeats_its_heartbeat_when_it_is_due(
    caller, node, monkeypatch, is_async, repeat_seconds, age
):
    monkeypatch.setattr(heartbeat, "REPEAT_SECONDS", repeat_seconds)
    loop = asyncio.get_running_loop()

    async def time_out(item: str) -> str:
        raise TimeoutError

    async def find_slowly(item: str) -> str:
        pass_seconds(node, 400)
        return "paid"

    def find_blocking(item: str) -> str:
        return asyncio.run_coroutine_threadsafe(find_slowly(item), loop).result(20)

    def make_blocking_pass():
        with holdfast.connect_sync(caller.url, ttl=3_600) as hf:
            function = hf.once(EMAILS, recover=find_blocking, verify=False)(find_blocking)
            return hf.reconcile(function, older_than=0)

    async with holdfast.connect(caller.url, ttl=3_600) as hf:
        send = hf.once(EMAILS, recover=find_slowly, verify=False)(time_out)
        for item in "12":
            with contextlib.suppress(TimeoutError):
                await send(item)
        work = (
            hf.reconcile(send, older_than=0) if is_async else asyncio.to_thread(make_blocking_pass)
        )
        assert [each.outcome for each in (await work).keys] == ["settled"] * 2
    assert await read_summary(caller) == ({"mail/{}": age}, 0)


async def test_large_table_is_searched_in_steps_with_the_same_result(caller, node, monkeypatch):
    monkeypatch.setattr(doubt_summary, "KEYS_PER_STEP", 2)
    await make_pass(caller, PAYMENTS)
    for number in range(3):
        await node.submit(OpenSession(f"{SESSION}-{number}", 60_000, "worker"))
        await fail(node, f"pay/{number}/collect")
        await fail(node, f"pay/{number}/refund")
    assert await read_summary(caller) == ({"pay/{}/collect": 0}, 3)


@pytest.mark.parametrize(
    ("template", "covered", "uncovered"),
    [
        ("nightly.job", "nightly.job", "nightly-job"),
        ("{item}", "anything", None),
        ("a/{item}-{item}/b", "a/1-2-3/b", "a/-2/b"),
        ("é" * 200 + "/{item}", "é" * 200 + "/1", "é" * 100 + "/1"),
        ("a" * 233 + "{item}/b", "a" * 233 + "1/b", "a" * 232 + "1/b"),
    ],
    ids=["constant", "placeholder", "two placeholders", "too long", "cut in a placeholder"],
)
async def test_heartbeat_covers_the_keys_of_its_template(
    caller, node, template, covered, uncovered
):
    await make_pass(caller, template)
    await fail(node, covered)
    assert (await read_summary(caller))[1] == 0
    if uncovered is not None:
        await fail(node, uncovered)
        assert (await read_summary(caller))[1] == 1
