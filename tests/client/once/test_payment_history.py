"""Tests of which records prove that `book` never got `Paid`, so that it gets a reversal as `Declined`."""

from __future__ import annotations

import contextlib

import pytest

import holdfast
from holdfast import UNKNOWN, Declined, Processing, Reversed, wire
from holdfast.payments.description import describe_payment
from holdfast.stores.memory import node
from holdfast.table.limits.definitions import Limits
from holdfast.testing import Cluster
from kit.payments import KEY, NO_FUNDS, OPERATOR, PAID, Shop, Site

DAY = 86_400
BOUNCED = Reversed("bounced")


@pytest.fixture
def expired(site):
    """Return a site whose payment was booked, and whose record of that has expired."""
    site.call()
    site.advance(40 * DAY)
    return site


def book_reversal(site):
    site.shop.status = BOUNCED
    assert site.settle() == BOUNCED
    return site.shop.booked[-1]


@pytest.mark.parametrize("caller", [Site.call, Site.settle])
@pytest.mark.parametrize(
    "answers",
    [
        [Processing()],
        [NO_FUNDS],
        [Processing(), Processing(), NO_FUNDS],
        [UNKNOWN, TimeoutError(), Processing(), None, UNKNOWN, TimeoutError()],
    ],
    ids=repr,
)
def test_record_that_a_lookup_begins_after_an_expiry_proves_nothing(expired, caller, answers):
    for each in answers:
        if isinstance(each, Exception):
            expired.shop.fail("find", each)
        expired.shop.status = each
        with contextlib.suppress(TimeoutError, holdfast.InDoubt):
            caller(expired)
    assert (book_reversal(expired), len(expired.shop.sent)) == (BOUNCED, 1)


def test_decline_without_a_send_proves_nothing_after_a_failed_booking_and_a_contradiction(expired):
    expired.shop.status = NO_FUNDS
    expired.fail_call("book")
    assert describe_payment(expired.closed).label == "declined but not booked"
    for expired.shop.status in (NO_FUNDS, Processing(), NO_FUNDS):
        expired.settle()
    view = describe_payment(expired.closed)
    assert (view.label, view.reason, view.booked) == ("declined", "no_funds", "yes")
    assert book_reversal(expired) == BOUNCED


def test_reconcile_books_the_reversal_and_leaves_a_later_payment_to_a_person(expired):
    expired.shop.status = Processing()
    expired.settle()
    assert describe_payment(expired.closed).label == "processing"
    for expired.shop.status in (Processing(), BOUNCED):
        expired.advance(DAY)
        expired.reconcile()
    expired.shop.status = PAID
    expired.settle()
    expired.advance(DAY)
    assert (expired.reconcile(), expired.shop.booked) == (["review"], [PAID, BOUNCED])


def test_decline_of_an_operator_is_booked_and_proves_nothing(expired):
    expired.shop.status = Processing()
    expired.settle()
    result = wire.build_error_result("no_charge")
    expired.hf.resolve(KEY, token=expired.closed.token, result=result, **OPERATOR)
    assert expired.call() == expired.shop.booked[-1] == Declined("no_charge")
    assert book_reversal(expired) == BOUNCED


@pytest.mark.parametrize("answer", [Processing(), NO_FUNDS], ids=repr)
@pytest.mark.parametrize("is_sent", [True, False])
def test_record_from_a_verification_period_is_proof_only_after_a_send(site, answer, is_sent):
    site.hf.start_verification(**OPERATOR)
    site.shop.responses, site.shop.status = [answer], None if is_sent else answer
    site.call()
    site.hf.end_verification(**OPERATOR)
    assert book_reversal(site) == (Declined("bounced") if is_sent else BOUNCED)


@pytest.mark.parametrize("answer", [Processing(), NO_FUNDS], ids=repr)
def test_imported_record_without_a_send_proves_nothing(expired, answer):
    expired.shop.status = answer
    expired.settle()
    page = expired.hf.read_records()
    with Cluster() as cluster:
        moved = Site(cluster)
        with moved.hf:
            moved.hf.import_records(page.records, floor=page.floor, operator="on-call")
            moved.hf.end_verification(**OPERATOR)
            assert book_reversal(moved) == BOUNCED


def test_proof_of_a_send_outlasts_failed_lookups_and_the_history_of_other_keys(monkeypatch):
    monkeypatch.setattr(node, "Limits", lambda: Limits(previous_max=2))
    with Cluster() as cluster:
        site = Site(cluster)
        site.shop.responses = [Processing()]
        site.call()
        site.fail_call("find")
        site.advance(20 * DAY)
        with site.hf:
            for number in range(5):
                with site.hf.lock(f"other/{number}"):
                    site.settle()
            assert site.hf.read_lock("other/0").previous is None
            assert book_reversal(site) == Declined("bounced")


@pytest.mark.parametrize(
    ("answers", "booked"),
    [([], BOUNCED), ([Processing()], BOUNCED), ([NO_FUNDS], BOUNCED), ([None], Declined("bounced"))],
    ids=["reversed", "processing", "declined", "sent"],
)  # fmt: skip
async def test_call_that_dies_in_its_first_lookup_proves_no_send(answers, booked):
    shop = Shop(responses=[Processing()])
    async with Cluster() as cluster, cluster.connect() as hf:

        async def die(payment, amount):
            cluster.expire(holdfast.current_grant())
            raise TimeoutError

        async def send(payment: str, amount: int):
            return shop.send(payment, amount)

        with pytest.raises(TimeoutError):
            await hf.payment(KEY, **shop.options | {"find": die})(send)("p", 5)
        assert (await hf.read_lock(KEY)).closed.by == "in_doubt"
        collect = hf.payment(KEY, **shop.options)(send)
        for shop.status in answers:
            await collect("p", 5)
        shop.status = BOUNCED
        assert (await hf.settle(collect, "p", 5), shop.booked[-1]) == (BOUNCED, booked)
