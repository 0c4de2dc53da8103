"""Tests of `payment` inside the application's own transaction, with the real Django and SQLAlchemy."""

from __future__ import annotations

import contextvars

import pytest
from sqlalchemy import event, text
from sqlalchemy.orm import Session

from holdfast import Declined, InDoubt, Processing, Reversed
from holdfast.testing import Cluster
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
    assert (read_rows(shop), shop.state()) == (["Paid", "Reversed"], "pending")
    provider.status = Reversed()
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


@both
def test_settle_in_the_transaction_of_the_call_looks_and_books_nothing_twice(
    shop, provider, collect
):
    with shop.database.begin():
        assert collect("o") == shop.hf.settle(collect, "o") == shop.hf.settle(collect, "o") == PAID
        provider.fail("find")
        with pytest.raises(TimeoutError):
            shop.hf.settle(collect, "o")
        assert shop.state() == "held"
    assert (provider.lookups, provider.booked, shop.state()) == (4, [PAID], "done")


@both
@pytest.mark.parametrize(("first", "later"), [(Declined("x"), PAID), (PAID, Reversed())], ids=repr)
def test_advance_in_the_transaction_of_the_call_keeps_the_key_open(
    shop, provider, collect, first, later
):
    provider.responses = [first]
    with shop.database.begin():
        collect("o")
        provider.status = later
        with pytest.raises(InDoubt, match="call settle again"):
            shop.hf.settle(collect, "o")
        assert shop.state() == "held"
    shop.hf.reconcile(collect, older_than=0)
    assert read_rows(shop) == [type(first).__name__, type(later).__name__]


def define_without_session(shop, provider, book, **options):
    options |= {"book": lambda *_: book()}
    return shop.hf.payment("orders/{payment}/collect", **provider.options | options)(provider.send)


@only_alchemy
@pytest.mark.parametrize("has_begun", [False, True])
def test_book_that_leaves_an_unnamed_session_uncommitted_keeps_the_key_open(
    shop, provider, has_begun
):
    session = shop.database.session

    def book():
        if not session.execute(text("SELECT * FROM orders")).all():
            session.execute(text(INSERT.format("o")))

    collect = define_without_session(shop, provider, book)
    if has_begun:
        session.connection()
    for _ in range(2):  # the retry sees the uncommitted row
        with pytest.raises(TypeError, match="transaction="):
            collect("o", 5)
    session.remove()
    corrected = define_without_session(shop, provider, book, transaction=session)
    shop.hf.reconcile(corrected, older_than=0)
    assert (read_rows(shop), shop.state(), len(provider.sent)) == (["o"], "done", 1)


@only_alchemy
def test_book_that_commits_and_then_reads_an_unnamed_session_finishes_the_key(shop, provider):
    def book():
        shop.database.execute(INSERT.format("o"))
        shop.database.session.execute(text("SELECT * FROM orders"))

    define_without_session(shop, provider, book)("o", 5)
    assert shop.state() == "done"


@only_alchemy
def test_writes_of_another_request_that_began_on_this_thread_do_not_fail_a_booking(shop, provider):
    with Session(shop.database.engine) as other:
        other_request = contextvars.Context()
        collect = define_without_session(
            shop, provider, lambda: other_request.run(other.execute, text(INSERT.format("x")))
        )
        other_request.run(other.connection)
        assert contextvars.Context().run(collect, "o", 5) == PAID


@only_alchemy
def test_forgotten_commit_is_logged_once(shop, provider, caplog):
    with Cluster() as cluster, cluster.connect_sync() as hf, shop.database.begin():
        hf.payment("p/{payment}", **provider.options, **shop.database.options)(provider.send)(
            "o", 5
        )
        cluster.advance_sync(25)
        assert "commit the transaction" not in caplog.text
        cluster.advance_sync(60)
        assert caplog.text.count("commit the transaction") == 1


@only_alchemy
def test_failed_commit_of_the_reconciler_is_logged_as_an_error(shop, provider, collect, caplog):
    provider.fail("response")
    with pytest.raises(TimeoutError):
        collect("o")

    def refuse(_session):
        raise ViewFailed

    event.listen(shop.database.session, "before_commit", refuse, once=True)
    assert [each.outcome for each in shop.hf.reconcile(collect, older_than=0).keys] == ["failed"]
    (error,) = (each.message for each in caplog.records if each.levelname == "ERROR")
    assert f"{KEY.format(order='o')!r} is paid, but cannot be booked" in error
