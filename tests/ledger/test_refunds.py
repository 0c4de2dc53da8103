"""Tests of partial refunds: each refund id is booked once, and the total never exceeds the capture."""

from __future__ import annotations

import asyncio
import threading
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import pytest

from holdfast_ledger import (
    REFUND,
    AsyncLedger,
    Books,
    Duplicate,
    Ledger,
    NotCaptured,
    RefundRefused,
    Unbalanced,
)

pytestmark = pytest.mark.sampled("target", per_file=True)

ORDER: dict[str, Any] = {"payment": "p", "customer": "c", "currency": "EUR", "fence": 1}


def test_equal_refunds_with_different_ids_are_all_booked_up_to_the_captured_amount(
    ledger: Ledger,
) -> None:
    with pytest.raises(NotCaptured):
        ledger.refundable("p")
    ledger.capture("k", **ORDER, amount=100)
    booked = [ledger.refund("k", **ORDER, amount=30, refund_id=each) for each in (None, "a", "b")]
    assert ledger.refunds("p") == tuple(booked)
    assert [ledger.payment("p", REFUND, refund_id=each) for each in (None, "a", "b")] == booked
    with pytest.raises(RefundRefused, match="10 are left"):
        ledger.refund("k", **ORDER, amount=11, refund_id="c")
    ledger.refund("k", **ORDER, amount=10, refund_id="c")
    for earlier in booked:
        with pytest.raises(Duplicate, match="its own refund_id") as caught:
            ledger.refund("k", **ORDER, amount=30, refund_id=earlier.refund_id)
        assert (caught.value.recorded, caught.value.differences) == (earlier, ())
    assert ledger.refundable("p") == ledger.balances()["revenue", "EUR"] == 0
    assert ledger.check_balanced() == Books(1, 4, 10, {"EUR": 200})


@pytest.mark.slow
def test_concurrent_refunds_under_different_lock_keys_never_exceed_the_captured_amount(
    ledger: Ledger,
) -> None:
    ids = (None, "a", "b", "c")
    start = threading.Barrier(len(ids), timeout=60)

    def refund(order: dict[str, Any], refund_id: str | None) -> bool:
        start.wait()
        try:
            ledger.refund(f"k/{refund_id}", **order, amount=40, refund_id=refund_id)
        except RefundRefused:
            return False
        return True

    with ThreadPoolExecutor(len(ids)) as pool:
        for number in range(10):
            order = ORDER | {"payment": f"p-{number}"}
            ledger.capture("k", **order, amount=100)
            assert sum(pool.map(refund, [order] * len(ids), ids)) == 2
    assert ledger.check_balanced().refunds == 20


async def test_concurrent_async_tasks_book_each_refund_id_at_most_once(target: str) -> None:
    async with AsyncLedger(target) as ledger:
        for _ in range(2):
            await ledger.capture("k", **ORDER, amount=100, exist_ok=True)
        calls = [
            ledger.refund(f"k/{number}", **ORDER, amount=40, refund_id=each, exist_ok=True)
            for number, each in enumerate("aabbcc")
        ]
        results = await asyncio.gather(*calls, return_exceptions=True)
        booked = await ledger.refunds("p")
        assert [results.count(each) for each in booked] == [2, 2]
        assert sum(isinstance(each, RefundRefused) for each in results) == 2
        assert await ledger.payment("p", REFUND, refund_id=booked[0].refund_id) == booked[0]
        assert await ledger.refundable("p") == 20


@pytest.mark.parametrize(("refunded", "disputed"), [(0, 101), (30, 100), (100, 100)])
async def test_money_that_has_already_moved_is_booked_above_the_cap(
    ledger: Ledger, refunded: int, disputed: int
) -> None:
    ledger.capture("k", **ORDER, amount=100)
    if refunded:
        ledger.refund("k", **ORDER, amount=refunded, refund_id="a", reference="re_1")
    dispute = ORDER | {"amount": disputed, "reference": "dp_1", "exist_ok": True}
    with pytest.raises(RefundRefused):
        ledger.refund("k", **dispute)
    async with AsyncLedger(ledger) as books:
        booked = await books.refund("k", **dispute, already_moved=True)
    assert ledger.refund("k", **dispute, already_moved=True) == booked
    assert ledger.refund(["k", "added"], **dispute | {"reference": None}) == booked
    assert (ledger.net_amount("p"), ledger.refundable("p")) == (100 - refunded - disputed, 0)
    with pytest.raises(RefundRefused, match="0 are left"):
        ledger.refund("k", **ORDER, amount=1, refund_id="later")
    assert ledger.check_balanced().refunds == 1 + bool(refunded)
    ledger.reverse_refund("k", payment="p", reference="dp_1", fence=ORDER["fence"])
    assert (ledger.net_amount("p"), ledger.check_balanced().reversals) == (100 - refunded, 1)


def test_money_that_has_already_moved_is_subject_to_every_other_rule(ledger: Ledger) -> None:
    moved = ORDER | {"amount": 500, "reference": "dp_1", "already_moved": True}
    with pytest.raises(NotCaptured):
        ledger.refund("k", **moved)
    ledger.capture("k", **ORDER, amount=100)
    for change, error, message in (
        ({"reference": None}, ValueError, "needs reference="),
        ({"already_moved": "no"}, TypeError, "True or False"),
        ({"currency": "USD"}, RefundRefused, "not in USD"),
        ({"customer": "other"}, RefundRefused, "another customer"),
    ):
        with pytest.raises(error, match=message):
            ledger.refund("k", **moved | change)
    ledger.refund("k", **moved)
    with pytest.raises(Duplicate, match="its own reference"):
        ledger.refund("k", **moved, refund_id="again", exist_ok=True)
    assert ledger.net_amount("p") == -400


def test_refund_that_was_given_up_is_no_repeat_of_money_that_has_moved(ledger: Ledger) -> None:
    """A refund that was reversed after it was paid has a reference, and its booking may still be repeated."""
    ledger.capture("k", **ORDER, amount=100)
    paid = ORDER | {"amount": 40, "reference": "re_1", "already_moved": True, "exist_ok": True}
    ledger.refund("k", **ORDER, amount=40, refund_id="a")
    ledger.reverse_refund("k", payment="p", refund_id="a", fence=ORDER["fence"])
    with pytest.raises(Duplicate, match="its own refund_id") as caught:
        ledger.refund("k", **paid, refund_id="a")
    assert caught.value.differences == ("reversed",)
    ledger.refund("k", **paid, refund_id="a.late")
    ledger.reverse_refund("k", payment="p", refund_id="a.late", fence=ORDER["fence"])
    assert ledger.refund("k", **paid, refund_id="a.late").reversed


def test_balance_check_detects_excess_refunds_with_balanced_entries(ledger: Ledger) -> None:
    ledger.capture("k", **ORDER, amount=100)
    for each in "ab":
        ledger.refund("k", **ORDER, amount=40, refund_id=each, reference=each, already_moved=True)
    ledger.refund("k", **ORDER, amount=500, reference="dp_1", already_moved=True)
    for table, message in (
        ("payments", "add up: refund p b$"),
        ("entries", "exceed the capture: p$"),
    ):
        with ledger._database.engine.begin() as connection:
            damage = f"UPDATE {table} SET amount = 2 * amount WHERE refund_id = 'b'"  # noqa: S608
            connection.exec_driver_sql(damage)
        with pytest.raises(Unbalanced, match=message):
            ledger.check_balanced()
