"""Tests that reversals of captures and refunds are fenced, booked once, and append-only."""

from __future__ import annotations

import random
import threading
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace
from typing import Any

import pytest

from holdfast.fencing import Stale
from holdfast_ledger import (
    AsyncLedger,
    Books,
    Duplicate,
    Ledger,
    NotBooked,
    NotCaptured,
    NotYetRefundable,
    RefundRefused,
    Unbalanced,
)

pytestmark = [pytest.mark.slow, pytest.mark.sampled("target", per_file=True)]

PAYMENT: dict[str, Any] = {"payment": "p", "fence": 1}
ORDER: dict[str, Any] = PAYMENT | {"customer": "c", "currency": "EUR"}


def test_bounced_capture_stays_reversed_and_can_be_charged_again_under_a_new_id(
    ledger: Ledger,
) -> None:
    bounced = replace(ledger.capture("k", **ORDER, amount=100, reference="one"), reversed=True)
    assert ledger.reverse_capture("k", **PAYMENT) == bounced
    assert ledger.reverse_capture("k", **PAYMENT, exist_ok=True) == bounced
    assert ledger.capture("k", **ORDER, amount=100, exist_ok=True) == bounced
    with pytest.raises(Duplicate, match="already recorded and reversed"):
        ledger.reverse_capture("k", **PAYMENT)
    with pytest.raises(Duplicate, match="differs in reference"):
        ledger.capture("k", **ORDER, amount=100, reference="two", exist_ok=True)
    with pytest.raises(NotYetRefundable):
        ledger.refund("k", **ORDER, amount=1)
    assert set(ledger.balances().values()) == {0}
    ledger.capture("k", **ORDER, amount=100, capture_id="again", reference="two")
    assert ledger.refundable("p") == 100
    assert ledger.check_balanced() == Books(2, 0, 6, {"EUR": 300}, reversals=1)


def test_reversal_of_a_refunded_capture_leaves_the_customer_in_debt(ledger: Ledger) -> None:
    ledger.capture("k", **ORDER, amount=100)
    ledger.refund("k", **ORDER, amount=30)
    ledger.reverse_capture("k", **PAYMENT)
    assert ledger.balances() == {("customers/c", "EUR"): 30, ("revenue", "EUR"): -30}
    assert (ledger.net_amount("p"), ledger.refundable("p")) == (-30, 0)
    assert ledger.check_balanced().reversals == 1
    ledger.capture("k", **ORDER, amount=100, capture_id="again")
    assert ledger.refundable("p") == 70


def test_reversed_refund_frees_its_amount_and_is_not_booked_again(ledger: Ledger) -> None:
    ledger.capture("k", **ORDER, amount=100)
    ledger.refund("k", **ORDER, amount=100, refund_id="a")
    failed = ledger.reverse_refund("k", **PAYMENT, refund_id="a")
    assert ledger.refund("k", **ORDER, amount=100, refund_id="a", exist_ok=True) == failed
    assert ledger.refundable("p") == 100
    ledger.refund("k", **ORDER, amount=100, refund_id="b")
    assert [each.reversed for each in ledger.refunds("p")] == [True, False]
    assert ledger.check_balanced() == Books(1, 2, 8, {"EUR": 400}, reversals=1)


def test_reversal_before_its_booking_is_retryable_and_a_stale_one_is_refused(
    ledger: Ledger,
) -> None:
    for action in ("capture", "refund"):
        reverse = getattr(ledger, f"reverse_{action}")
        with pytest.raises(NotCaptured, match=f"no {action} to reverse"):
            reverse(action, **PAYMENT, exist_ok=True)
        assert ledger.floor(action) is None
        getattr(ledger, action)(action, **(ORDER | {"fence": 2}), amount=5)
        with pytest.raises(Stale):
            reverse(action, **PAYMENT)
    assert ledger.check_balanced().reversals == 0


def test_reversal_with_a_reference_undoes_only_that_transfer(ledger: Ledger) -> None:
    ledger.capture("k", **ORDER, amount=1)
    ledger.capture("k", **ORDER, amount=2, capture_id="a", reference="one")
    ledger.capture("k", **ORDER, amount=4, capture_id="b")
    ledger.capture("k", **(ORDER | {"payment": "q"}), amount=8, reference="of q")
    for capture_id, reference in (
        (None, "unknown"),
        ("a", "unknown"),
        ("b", "one"),
        (None, "of q"),
    ):
        with pytest.raises(NotBooked):
            ledger.reverse_capture("k", **PAYMENT, capture_id=capture_id, reference=reference)
    assert ledger.reverse_capture("k", **PAYMENT, reference="one").capture_id == "a"
    ledger.reverse_capture("k", **PAYMENT, capture_id="b", reference="two")
    assert [(each.reference, each.net_amount) for each in ledger.captures("p")] == [
        (None, 1),
        ("one", 0),
        ("two", 0),
    ]


def test_unknown_reference_without_an_id_reverses_none_of_several_bookings(
    ledger: Ledger,
) -> None:
    """If a reversal names only an unknown provider reference, the ledger must not guess which refund is meant.

    The reference could belong to any refund that was booked without one.
    """
    ledger.capture("k", **ORDER, amount=100)
    for refund_id in (None, "a"):
        ledger.refund("k", **ORDER, amount=10, refund_id=refund_id)
    with pytest.raises(NotBooked):
        ledger.reverse_refund("k", **PAYMENT, reference="of a")
    ledger.refund("k", **ORDER, amount=10, refund_id="a", reference="of a", exist_ok=True)
    assert ledger.reverse_refund("k", **PAYMENT, reference="of a").refund_id == "a"


def test_concurrent_reversals_under_different_lock_keys_are_booked_once(ledger: Ledger) -> None:
    start = threading.Barrier(4, timeout=60)

    def reverse(capture_id: str, key: str) -> bool:
        start.wait()
        try:
            ledger.reverse_capture(key, **PAYMENT, capture_id=capture_id)
        except Duplicate:
            return False
        return True

    with ThreadPoolExecutor(4) as pool:
        for capture_id in "pqrst":
            ledger.capture("k", **ORDER, amount=10, capture_id=capture_id)
            assert sum(pool.map(reverse, [capture_id] * 4, "abcd")) == 1
    assert (ledger.check_balanced().reversals, ledger.balances()["revenue", "EUR"]) == (5, 0)


@pytest.mark.parametrize(
    ("damage", "message"),
    [
        ("DELETE FROM entries WHERE is_reversal", "of reversals do not add up: capture p a$"),
        ("UPDATE entries SET amount = -amount WHERE is_reversal", "of reversals do not add up"),
        ("DELETE FROM payment_reversals", "4 entries for 1 payments and 0 reversals"),
    ],
)
def test_balance_check_detects_a_damaged_reversal(
    ledger: Ledger, damage: str, message: str
) -> None:
    ledger.capture("k", **ORDER, amount=100, capture_id="a")
    ledger.reverse_capture("k", **PAYMENT, capture_id="a")
    with ledger._database.engine.begin() as connection:
        connection.exec_driver_sql(damage)
    with pytest.raises(Unbalanced, match=message):
        ledger.check_balanced()


async def test_async_ledger_passes_ids_and_references_to_bookings_and_reversals(
    ledger: Ledger,
) -> None:
    async with AsyncLedger(ledger) as books:
        await books.capture("k", **ORDER, amount=100, capture_id="a", reference="ch")
        await books.refund("k", **ORDER, amount=30, refund_id="r", reference="re")
        bounced = await books.reverse_capture("k", **PAYMENT, reference="ch")
        assert await books.net_amount("p") == -30
        failed = await books.reverse_refund("k", **PAYMENT, reference="re")
        assert await books.reverse_capture("k", **PAYMENT, capture_id="a", exist_ok=True) == bounced
        assert await books.reverse_refund("k", **PAYMENT, refund_id="r", exist_ok=True) == failed
        assert await books.payment("p", capture_id="a") == bounced
        assert await books.captures("p") == await books.bookings(limit=1) == (bounced,)
        assert await books.bookings(after=bounced) == (failed,)


@pytest.mark.parametrize("seed", range(3))
def test_shuffled_and_repeated_messages_leave_the_books_equal_to_a_model(
    ledger: Ledger, seed: int
) -> None:
    generator = random.Random(seed)  # noqa: S311 - a seeded schedule
    messages = [
        (action, name, amount, is_reversal)
        for action in ("capture", "refund")
        for name, amount in ((None, 7), ("a", 5), ("b", 3), ("c", 9))
        for is_reversal in (False, False, False, True)
    ]
    model: dict[tuple[str, str | None], int] = {}
    for action, name, amount, is_reversal in generator.choices(messages, k=60):
        named = {f"{action}_id": name, "exist_ok": True}
        reverse = getattr(ledger, f"reverse_{action}")
        if is_reversal and (action, name) in model:
            reverse("k", **PAYMENT, **named)
            model[action, name] = 0
        elif is_reversal:
            with pytest.raises(NotBooked):
                reverse("k", **PAYMENT, **named)
        elif action == "refund" and (action, name) not in model and amount > sum(model.values()):
            with pytest.raises((NotCaptured, RefundRefused)):
                ledger.refund("k", **ORDER, amount=amount, refund_id=name)
        else:
            getattr(ledger, action)("k", **ORDER, **named, amount=amount)
            model.setdefault((action, name), amount if action == "capture" else -amount)
        booked = {(each.action, each.booking_id): each.net_amount for each in ledger.bookings()}
        assert booked == model
        assert ledger.balances().get(("revenue", "EUR"), 0) == sum(model.values())
        assert ledger.check_balanced().reversals == list(model.values()).count(0)
