"""The partial captures and webhooks of docs/guide/payments.md. test_handlers.py injects failures into its handlers."""

from __future__ import annotations

import re
import uuid
from pathlib import Path
from types import SimpleNamespace

import pytest
from page_provider import CardDeclined, Provider

import holdfast
from holdfast_ledger import Ledger

PAGE = Path(__file__).parents[2] / "docs" / "guide" / "payments.md"
ORDER = ("p-1", "1234", 5000)


@pytest.fixture
def page():
    code = "".join(
        re.findall(r"^```python\n(.*?)^```$", PAGE.read_text(), re.MULTILINE | re.DOTALL)
    )
    with holdfast.connect_sync(f"memory://{uuid.uuid4().hex}") as hf, Ledger("sqlite://") as ledger:
        names = {"hf": hf, "ledger": ledger, "provider": Provider(), "CardDeclined": CardDeclined}
        exec(compile(code, PAGE.name, "exec", dont_inherit=True), names)  # noqa: S102 - our own page
        yield SimpleNamespace(**names)


def test_two_equal_partial_captures_are_each_paid_and_booked_once(page):
    for shipment in ("s-1", "s-2", "s-1", "s-2"):
        page.capture("p-1", shipment, "1234", 2000)
    assert [each["amount"] for each in page.provider.transfers] == [2000, 2000]
    assert page.ledger.net_amount("p-1") == 4000


def test_webhooks_for_an_unknown_payment_charge_nothing(page):
    page.on_debit_event(*ORDER)
    page.on_debit_returned(*ORDER)
    assert page.provider.transfers == []
    assert not page.hf.closures("payments/").closed


@pytest.mark.parametrize(
    ("status", "state", "booked"), [("succeeded", "done", 5000), ("failed", "declined", 0)]
)
def test_repeated_webhooks_settle_a_pending_debit(page, status, state, booked):
    with pytest.raises(holdfast.Pending):
        page.collect(*ORDER)
    page.on_debit_event(*ORDER)
    page.provider.decide_debits(status)
    page.on_debit_event(*ORDER)
    page.on_debit_event(*ORDER)
    assert [each.by for each in page.hf.closures("payments/").closed] == [state]
    assert (len(page.provider.transfers), page.ledger.net_amount("p-1")) == (1, booked)


@pytest.mark.parametrize("was_booked", [True, False])
def test_returned_debit_leaves_nothing_booked_even_if_it_overtakes_its_success(page, was_booked):
    with pytest.raises(holdfast.Pending):
        page.collect(*ORDER)
    page.provider.decide_debits("succeeded")
    if was_booked:
        page.on_debit_event(*ORDER)
    page.provider.transfers[0]["status"] = "failed"
    for event in (page.on_debit_returned, page.on_debit_event, page.on_debit_returned):
        event(*ORDER)
    assert [each.reversed for each in page.ledger.captures("p-1")] == [True] * was_booked
    assert len(page.provider.transfers) == 1
