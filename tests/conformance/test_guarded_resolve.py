"""Tests that `resolve` with `recorded` discards only the outcome that the operator saw, on every store with records."""

from __future__ import annotations

import asyncio

import pytest

import holdfast
from kit.payments import CHARGEBACK, OPERATOR, PAID, Payment

STORES = ("memory", "sqlite", "postgres", "mysql", "mariadb", "cluster")
DECISIONS = {"reopen": {}, "new key": {"new_idempotency_key": True}, "result": {"result": "ch_9"}}

pytestmark = [pytest.mark.slow, pytest.mark.timeout(120)]


def resolve(hf, seen, **decision):
    return hf.resolve(seen.key, token=seen.token, recorded=seen.recorded, **decision, **OPERATOR)


async def test_outcome_that_was_recorded_after_the_read_is_kept(site, key):
    hf = site.workers["blocking"]

    def race():
        payment = Payment(hf, key).call(fail="response")
        for news in (PAID, CHARGEBACK):
            seen = payment.closed
            assert payment.settle(news, fail="book").closed.token == seen.token
            assert [resolve(hf, seen, **each) for each in DECISIONS.values()] == [False] * 3
        return payment.settle(CHARGEBACK).shop.booked

    assert await asyncio.to_thread(race) == [PAID, CHARGEBACK]


def leave_without_outcome(payment):
    seen = payment.call(fail="response").closed
    payment.settle(holdfast.Processing()).settle(PAID, fail="find")
    return seen


def leave_unbooked(payment):
    seen = payment.call(fail="book").closed
    payment.settle(PAID, fail="book")
    return seen


def leave_finished(payment):
    return payment.call().closed


def leave_corrected(payment):
    assert resolve(payment.hf, payment.call().closed, result="ch_2")
    return payment.closed


@pytest.mark.parametrize(
    "leave", [leave_without_outcome, leave_unbooked, leave_finished, leave_corrected]
)
async def test_decision_succeeds_after_lookups_without_news_and_when_it_is_repeated(
    site, key, leave
):
    for name, decision in DECISIONS.items():
        seen = await asyncio.to_thread(leave, Payment(site.workers["blocking"], f"{key}/{name}"))
        assert await resolve(site.hf, seen, **decision), name
        after = await site.hf.read_lock(seen.key)
        assert (after.closed is None) == (name != "result")
        for other in (name, "reopen", "new key"):
            assert await resolve(site.hf, seen, **DECISIONS[other]) == (other == name)
        repeated = await site.hf.read_lock(seen.key)
        assert (repeated.closed and repeated.closed.token) == (after.closed and after.closed.token)


async def test_late_repeat_does_not_reopen_the_next_attempt(site, key):
    hf = site.workers["blocking"]

    def repeat_late():
        payment = Payment(hf, key).call(fail="request")
        assert resolve(hf, seen := payment.closed)
        token = payment.call(fail="request").closed.token
        assert (resolve(hf, seen), payment.closed.token) == (False, token)

    await asyncio.to_thread(repeat_late)
    with pytest.raises(holdfast.BadRequest, match="recorded"):
        await site.hf.resolve(key, token=1, recorded="x" * 4097, **OPERATOR)
