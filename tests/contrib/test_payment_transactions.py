"""`payment` inside the application's own transaction, with the real Django and SQLAlchemy."""

from __future__ import annotations

from contextlib import suppress

import pytest

from holdfast import Declined, Processing, Reversed
from kit import payments
from kit.payments import PAID
from kit.waiting import block_until

from .test_transactions import INSERT, KEY, ViewFailed, both, only_alchemy, rolled_back, shop

__all__ = ["shop"]


@pytest.fixture
def provider():
    return payments.Shop()


@pytest.fixture
def collect(shop, provider):
    def book(order, outcome):
        if (session := getattr(shop.database, "session", None)) is not None:
            session.connection()  # or `execute` would commit by itself
        shop.database.execute(INSERT.format(type(outcome).__name__))
        provider.book(order, 5, outcome)

    options = {"find": lambda order: provider.find(order, 5), "book": book, "resend_for": 3600}
    return shop.hf.payment(KEY, **options, **shop.database.options)(
        lambda order: provider.send(order, 5)
    )


def read_rows(shop):
    return sorted(name for (name,) in shop.database.execute("SELECT * FROM orders"))


@both
@pytest.mark.parametrize(
    ("outcome", "state"), [(PAID, "done"), (Declined("x"), "declined")], ids=repr
)
def test_outcome_survives_a_rollback_and_is_booked_without_another_request(
    shop, provider, collect, outcome, state
):
    provider.responses = [outcome]
    with rolled_back(shop.database.begin()):
        assert collect("o") == collect("o") == outcome
        assert shop.state() == "held"
    block_until(lambda: shop.state() == "in_doubt")
    provider.status = None
    assert shop.hf.reconcile(collect, older_than=0).settled == [KEY.format(order="o")]
    assert (read_rows(shop), shop.state()) == ([type(outcome).__name__], state)
    assert len(provider.sent) == 1


@both
def test_advance_that_settle_rolls_back_stays_open_until_it_is_booked(shop, provider, collect):
    with shop.database.begin():
        collect("o")
    provider.status = Reversed()
    with rolled_back(shop.database.begin()):
        shop.hf.settle(collect, "o")
    block_until(lambda: shop.state() == "in_doubt")
    provider.status = PAID
    with shop.database.begin():
        assert collect("o") == Reversed()
    assert (read_rows(shop), shop.state()) == (["Paid", "Reversed"], "declined")


@both
def test_rollback_leaves_a_finished_key_finished_and_a_processing_one_pending(
    shop, provider, collect
):
    provider.responses = [Processing()]
    with rolled_back(shop.database.begin()):
        collect("o")
        assert shop.state() == "pending"
    provider.status = PAID
    with shop.database.begin():
        collect("o")
    with rolled_back(shop.database.begin()):
        shop.hf.settle(collect, "o")
    assert (read_rows(shop), shop.state()) == (["Paid"], "done")


@both
def test_book_that_writes_and_raises_keeps_the_key_until_the_transaction_ends(
    shop, provider, collect
):
    provider.fail("book", ViewFailed())
    with shop.database.begin():
        with suppress(ViewFailed):
            collect("o")
        assert shop.state() == "held"
    block_until(lambda: shop.state() == "in_doubt")


@both
def test_commit_finishes_a_payment_whose_lock_was_lost_meanwhile(shop, collect):
    with shop.database.begin():
        collect("o")
        (hold,) = shop.hf.read_lock(KEY.format(order="o")).holders
        shop.hf.force_release(KEY.format(order="o"), token=hold.token, reason="r", operator="o")
    assert (read_rows(shop), shop.state()) == (["Paid"], "done")


@only_alchemy
def test_reconcile_reports_a_failed_booking_and_commits_none_of_it(shop, provider, collect):
    provider.fail("response")
    with pytest.raises(TimeoutError):
        collect("o")
    provider.fail("book", ViewFailed())
    (report,) = shop.hf.reconcile(collect, older_than=0).keys
    assert (report.outcome, read_rows(shop)) == ("failed", [])
    block_until(lambda: shop.state() == "in_doubt")
