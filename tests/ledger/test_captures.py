"""Tests of partial captures and provider references: each transfer is booked once and never mistaken for a repeat."""

from __future__ import annotations

import threading
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace
from typing import Any

import pytest

from holdfast_ledger import (
    REFUND,
    Books,
    CaptureRefused,
    Duplicate,
    Ledger,
    NotCaptured,
    NotYetRefundable,
    RefundRefused,
)

pytestmark = [pytest.mark.slow, pytest.mark.sampled("target", per_file=True)]

ORDER: dict[str, Any] = {
    "payment": "p",
    "customer": "c",
    "amount": 25,
    "currency": "EUR",
    "fence": 1,
    "exist_ok": True,
}


def order(**changes: Any) -> dict[str, Any]:
    return ORDER | changes


@pytest.fixture(params=["capture", "refund"])
def action(request: pytest.FixtureRequest, ledger: Ledger) -> str:
    """Return the kind of booking under test. For refunds, first capture the payments p and q."""
    if request.param == REFUND:
        for payment in "pq":
            ledger.capture("k", **order(payment=payment, amount=25))
    return str(request.param)


def test_equal_captures_with_different_ids_are_all_booked_and_refundable(ledger: Ledger) -> None:
    ids = ("a", None, "b")
    booked = [ledger.capture("k", **ORDER, capture_id=each) for each in ids]
    assert [ledger.capture("k", **ORDER, capture_id=each) for each in ids] == booked
    assert [ledger.payment("p", capture_id=each) for each in ids] == booked
    assert [each.capture_id for each in ledger.captures("p")] == [None, "a", "b"]
    ledger.refund("k", **order(amount=75), refund_id="a")
    assert ledger.check_balanced() == Books(3, 1, 8, {"EUR": 150})


@pytest.mark.parametrize("change", [{"customer": "other"}, {"currency": "USD"}])
def test_further_capture_with_another_customer_or_currency_is_refused(
    ledger: Ledger, change: dict[str, str]
) -> None:
    first = ledger.capture("k", **ORDER, capture_id="a")
    with pytest.raises(CaptureRefused, match="another payment id"):
        ledger.capture("k", **order(**change), capture_id="b", reference="ch")
    assert ledger.bookings() == (first,)
    assert ledger.capture("k", **ORDER, capture_id="b", reference="ch").reference == "ch"


def test_excess_refund_is_retryable_only_if_captures_come_in_parts(ledger: Ledger) -> None:
    ledger.capture("k", **order(payment="whole"))
    ledger.capture("k", **ORDER, capture_id="a")
    for permanent in (order(payment="whole", amount=40), order(customer="other", amount=40)):
        with pytest.raises(RefundRefused) as caught:
            ledger.refund("k", **permanent)
        assert not isinstance(caught.value, NotCaptured)
    for handled_as in (NotYetRefundable, NotCaptured, RefundRefused):
        with pytest.raises(handled_as, match="25 are left"):
            ledger.refund("k", **order(amount=40))
    ledger.capture("k", **ORDER, capture_id="b")
    ledger.refund("k", **order(amount=40))
    assert ledger.net_amount("p") == 10


def test_repeat_adopts_the_first_reference_and_rejects_another(ledger: Ledger, action: str) -> None:
    book = getattr(ledger, action)
    adopted = replace(book("k", **ORDER), reference="one")
    assert [book("k", **ORDER, reference=each) for each in ("one", None, "one")] == [adopted] * 3
    with pytest.raises(Duplicate, match=f"its own {action}_id") as caught:
        book("k", **ORDER, reference="two")
    assert (caught.value.recorded, caught.value.differences) == (adopted, ("reference",))
    assert ledger.payment("p", action) == adopted


def test_reference_cannot_be_booked_under_a_second_id_or_payment(
    ledger: Ledger, action: str
) -> None:
    book = getattr(ledger, action)
    first = book("k", **ORDER, reference="one")
    book("k", **order(payment="q"))
    before = ledger.bookings()
    for field, value in ((f"{action}_id", "b"), ("payment", "q"), ("payment", "new")):
        with pytest.raises(Duplicate, match="'one' is already recorded for payment 'p'") as caught:
            book("k", **order(**{field: value}), reference="one")
        assert (caught.value.recorded, caught.value.differences) == (first, (field,))
    assert ledger.bookings() == before


def test_refund_may_have_the_id_and_reference_of_its_capture(ledger: Ledger) -> None:
    ledger.capture("k", **ORDER, capture_id="a", reference="one")
    ledger.refund("k", **ORDER, refund_id="a", reference="one")
    assert [each.net_amount for each in ledger.bookings()] == [25, -25]


@pytest.mark.parametrize(
    ("keys", "references"),
    [
        ("instalments/2", (None, None)),
        (["instalments/2", "customer"], (None, None)),
        ("instalments/2", ("one", None)),
        ("instalments/2", (None, "two")),
    ],
)
def test_equal_booking_under_other_keys_is_refused_if_nothing_shows_that_it_is_a_repeat(
    ledger: Ledger, action: str, keys: str | list[str], references: tuple[str | None, str | None]
) -> None:
    book = getattr(ledger, action)
    first = book(["instalments/1", "customer"], **ORDER, reference=references[0])
    with pytest.raises(Duplicate, match=f"under other lock keys.*its own {action}_id") as caught:
        book(keys, **ORDER, reference=references[1])
    assert (caught.value.recorded, caught.value.differences) == (first, ("key",))
    assert ledger.payment("p", action) == first


def test_repeat_is_recognized_by_its_keys_its_reference_or_its_id(
    ledger: Ledger, action: str
) -> None:
    book = getattr(ledger, action)
    first = book(["a", "b"], **order(amount=5))
    for keys in (["b", "a"], "a", ["a", "b", "added"]):
        assert book(keys, **order(amount=5)) == first
    for names in ({"reference": "one"}, {f"{action}_id": "a"}):
        row = order(payment="q", amount=5, **names)
        assert book("worker", **row) == book("webhook", **row)


def test_capture_with_an_id_warns_beside_an_equal_one_without_id_or_reference(
    ledger: Ledger, caplog: pytest.LogCaptureFixture
) -> None:
    """The ledger must warn when it books a charge with an id beside an equal charge that has no id or reference.

    Both may be the same charge, if its message was redelivered after the application began to pass ids.
    """
    ledger.capture("k", **ORDER)
    ledger.capture("k", **order(amount=5), capture_id="a")
    ledger.refund("k", **ORDER)
    assert not caplog.records
    ledger.capture("k", **ORDER, capture_id="b")
    assert "capture 'b' of payment 'p' was booked beside an equal capture" in caplog.text


@pytest.mark.parametrize(
    "varied",
    [("reference",), ("capture_id",), ("payment",), ("capture_id", "reference", "customer")],
)
def test_only_one_of_concurrent_conflicting_captures_is_booked(
    ledger: Ledger, varied: tuple[str, ...]
) -> None:
    start = threading.Barrier(4, timeout=60)

    def capture(name: str, worker: str) -> bool:
        request = order(payment=name, reference=name) | dict.fromkeys(varied, name + worker)
        start.wait()
        try:
            ledger.capture(worker, **request)
        except Duplicate, CaptureRefused:
            return False
        return True

    with ThreadPoolExecutor(4) as pool:
        for name in "pqrst":
            assert sum(pool.map(capture, [name] * 4, "abcd")) == 1
    assert ledger.check_balanced().captures == 5


def test_pages_of_bookings_list_every_booking_once(ledger: Ledger) -> None:
    booked = []
    for payment in "pq":
        booked += [ledger.capture("k", **order(payment=payment), capture_id=i) for i in (None, "a")]
        booked.append(ledger.refund("k", **order(payment=payment), refund_id="a"))
    for index, last in enumerate([None, *booked]):
        assert list(ledger.bookings(after=last, limit=2)) == booked[index : index + 2]
    with pytest.raises(ValueError, match="limit"):
        ledger.bookings(limit=-1)


@pytest.mark.parametrize("field", ["capture_id", "reference"])
def test_invalid_capture_id_or_reference_is_rejected_by_name(field: str) -> None:
    with Ledger("sqlite://") as ledger:
        for value in ("", "a\0", "x" * 257, 7):
            bad: dict[str, Any] = {field: value}
            with pytest.raises((TypeError, ValueError), match=field):
                ledger.capture("k", **ORDER, **bad)
            with pytest.raises((TypeError, ValueError), match=field):
                ledger.reverse_capture("k", payment="p", fence=1, **bad)
        with pytest.raises(ValueError, match="capture_id: needs action='capture'"):
            ledger.payment("p", REFUND, capture_id="a")
        assert ledger.floor("k") is None
