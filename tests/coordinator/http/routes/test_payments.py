"""Tests of payment attempts at a node: their fields in `openapi.yaml`, on the stream, and under access control."""

from __future__ import annotations

from typing import Any
from unittest.mock import Mock

import pytest

import holdfast
from holdfast.wire import build_error_result

from ..access import access_of, credential, grant, identity
from ..openapi import validator

PAYMENT = {"digest": "d", "payment": True}
NOTED = {"mark": "pending", "check_after_ms": 0, "note": "paid"}


async def take(caller: Any, **attempt: Any) -> tuple[dict[str, Any], dict[str, Any]]:
    """Begin an attempt, and return its grant and the fields that name its hold."""
    granted = (await caller.acquire("pay", attempt=attempt)).body
    validator("Grant").validate(granted)
    return granted, {"session": granted["session"], "token": granted["token"]}


async def test_note_and_first_age_appear_in_grant_list_explanation_and_export(caller, node):
    _, hold = await take(caller, **PAYMENT)
    validator("MarkRequest").validate(hold | NOTED)
    assert (await caller.post("/v1/locks/mark", hold | NOTED)).status == 200
    node.advance(300)
    await caller.post("/v1/locks/release", hold)
    page = (await caller.get("/v1/closed")).body
    validator("ClosedPage").validate(page)
    explained = (await caller.post("/v1/locks/explain", {"key": "pay"})).body
    validator("Explanation").validate(explained)
    assert page["closed"][0]["doubt"]["note"] == explained["closed"]["doubt"]["note"] == "paid"
    export = (await caller.post("/v1/records/read", {})).body
    validator("RecordPage").validate(export)
    assert export["records"][0]["doubt"].items() >= {"note": "paid", "first_age_ms": 300}.items()
    granted, _ = await take(caller, **PAYMENT)
    assert (granted["doubt_note"], granted["doubt_first_age_ms"]) == ("paid", 300)


async def test_history_has_each_outcome_of_a_reopened_key(caller):
    results = (build_error_result("Declined"), '"ch_1"')
    for result in results:
        granted, hold = await take(caller, **PAYMENT, reopen=True)
        await caller.post("/v1/locks/complete", hold | {"result": result, "retain_ms": 60_000})
    assert granted["doubt_note"] == results[0]
    async with holdfast.connect(caller.url) as client:
        ends = [each for each in (await client.history_page("pay")).records if each.kind == "ended"]
    assert [(each.ended, each.reason) for each in ends] == [
        ("completed", "declined: Declined"),
        ("completed", None),
    ]
    closed = (await caller.post("/v1/locks/explain", {"key": "pay"})).body["closed"]
    assert (closed["token"], closed["result"]) == (granted["token"], results[1])


@pytest.mark.parametrize(
    "change", [{"note": ""}, {"note": "n" * 4_097}, {"mark": "body", "check_after_ms": None}]
)
async def test_invalid_note_is_refused_by_the_node_and_the_schema(caller, change):
    _, hold = await take(caller, **PAYMENT)
    reply = await caller.post("/v1/locks/mark", hold | NOTED | change)
    assert (reply.code, reply.body["field"]) == ("bad_request", "note")
    assert not validator("MarkRequest").is_valid(hold | NOTED | change)


async def test_only_a_payment_may_reopen_a_key_or_leave_a_note(caller):
    body = {"key": "pay", "ttl_ms": 10_000, "attempt": {"digest": "d", "reopen": True}}
    reply = await caller.post("/v1/locks/acquire", body)
    assert (reply.code, reply.body["field"]) == ("bad_request", "attempt.reopen")
    assert not validator("AcquireRequest").is_valid(body)
    _, hold = await take(caller, digest="d")
    reply = await caller.post("/v1/locks/mark", hold | NOTED)
    assert (reply.code, reply.body["field"]) == ("conflict", "note")


@pytest.mark.parametrize("stream", [True, False])
async def test_worker_with_only_the_right_to_acquire_resends_books_and_reopens(serve, node, stream):
    """A worker that may acquire locks but not read them must still be able to retry a `payment`.

    The response to its acquire must therefore describe the earlier attempts. To resend a charge, the worker needs the age
    of the first attempt. To repeat a failed booking, it needs the stored outcome.
    """
    caller = await serve(node, access=access_of(identity("worker", grant("acquire", "pay"))))
    send = Mock(side_effect=[TimeoutError, holdfast.Paid("ch_1")])
    book, find = Mock(side_effect=[KeyError, None, None]), Mock(return_value=None)
    async with holdfast.connect(caller.url, token=credential("worker"), stream=stream) as client:

        @client.payment("pay", find=find, book=book, resend_for=3_600)
        async def collect() -> holdfast.Outcome:
            return send()

        for error in (TimeoutError, KeyError):
            with pytest.raises(error):
                await collect()
        assert await collect() == holdfast.Paid("ch_1")
        find.return_value = holdfast.Reversed()
        assert await client.settle(collect) == holdfast.Reversed()
    assert book.call_count == 3


async def test_every_slice_of_a_listing_is_described_unless_the_reconciler_asks(
    caller, monkeypatch
):
    monkeypatch.setattr("holdfast_coordinator.http.routes.locks.DESCRIPTIONS_PER_SLICE", 2)
    for key in "abc":
        granted = (await caller.acquire(key, attempt=PAYMENT)).body
        await caller.post(
            "/v1/locks/release", {each: granted[each] for each in ("session", "token")}
        )
    page = (await caller.get("/v1/closed")).body
    validator("ClosedPage").validate(page)
    assert [each["payment"]["state"] for each in page["closed"]] == ["no_outcome"] * 3
    due = (await caller.post("/v1/closed/read", {"due": "doubts"})).body["closed"]
    assert ["payment" in each for each in due] == [False] * 3
