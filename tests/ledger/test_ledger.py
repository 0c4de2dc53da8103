"""Tests of the ledger's core rules: reject stale tokens, then reject duplicates, then post balanced entries."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

import pytest
from sqlalchemy import create_engine, inspect, text

from holdfast.fencing import Stale
from holdfast.stores.address import normalize_sql_url
from holdfast_ledger import (
    Books,
    Duplicate,
    Ledger,
    NotCaptured,
    Payment,
    RefundRefused,
    Unbalanced,
)
from kit.mysql import to_sqlalchemy_url

if TYPE_CHECKING:
    from pathlib import Path

pytestmark = pytest.mark.sampled("target", per_file=True)

KEY = "payments/1234/collect"


@pytest.fixture(
    params=[
        "sqlite",
        pytest.param("postgresql", marks=pytest.mark.needs("postgres_server")),
        pytest.param("mysql", marks=pytest.mark.needs("mysql_server")),
    ]
)
def target(target: str) -> str:
    """Return the URL of a fresh ledger. MySQL takes the place of MariaDB, which the other modules use."""
    return target


def order(payment: str = "p-1", **changes: Any) -> dict[str, Any]:
    return {"payment": payment, "customer": "1234", "amount": 1999, "currency": "EUR"} | changes


def test_ledger_accepts_file_path_as_string(tmp_path: Path) -> None:
    with Ledger(f"{tmp_path}/books.db") as ledger:
        ledger.capture(KEY, **order(), fence=7)
    with Ledger(tmp_path / "books.db") as ledger:
        assert ledger.floor(KEY) == 7


def test_ledger_refuses_to_open_a_database_with_an_unrelated_payments_table(target: str) -> None:
    """The ledger must refuse to open a database that already has an unrelated table named `payments`.

    Otherwise the first booking would fail only after the customer had been charged.
    """
    engine = create_engine(to_sqlalchemy_url(normalize_sql_url(target)))
    with engine.begin() as connection:
        connection.execute(text("CREATE TABLE payments (id integer, amount integer)"))
    with pytest.raises(ValueError, match="'payments' of this database is not the ledger's"):
        Ledger(target)
    assert inspect(engine).get_table_names() == ["payments"]
    engine.dispose()


def test_ids_that_differ_in_case_accents_or_trailing_spaces_are_booked_separately(
    ledger: Ledger,
) -> None:
    names = ["aB", "Ab", "k", "k ", "e", "é", "😀", "😁", "x" * 256, "x" * 255 + "y"]
    for name in names:
        ledger.capture(KEY, **order(name, customer=name), reference=name, fence=7)
        ledger.refund(KEY, **order("aB", customer="aB", amount=1), refund_id=name, fence=7)
    assert {each.refund_id for each in ledger.refunds("aB")} == set(names)
    assert {account for account, _ in ledger.balances()} == {
        "revenue",
        *(f"customers/{name}" for name in names),
    }
    assert {
        type(total)
        for total in (*ledger.balances().values(), *ledger.check_balanced().turnover.values())
    } == {int}
    first = ledger.bookings(limit=5)
    assert first + ledger.bookings(after=first[-1]) == ledger.bookings()
    assert len(ledger.bookings()) == 2 * len(names)


def test_a_capture_posts_balanced_entries(ledger: Ledger) -> None:
    captured = ledger.capture(KEY, **order(), fence=7)
    assert captured == Payment("p-1", "capture", "1234", 1999, "EUR", 7)
    assert ledger.payment("p-1") == captured
    assert ledger.balances() == {("customers/1234", "EUR"): -1999, ("revenue", "EUR"): 1999}
    assert ledger.check_balanced() == Books(
        captures=1, refunds=0, entries=2, turnover={"EUR": 1999}
    )
    assert ledger.floor(KEY) == 7


def test_write_by_a_superseded_lock_holder_raises_stale_rather_than_duplicate(
    ledger: Ledger,
) -> None:
    """A worker that lost its lock must get `Stale` from the ledger, not `Duplicate`, if the payment is already booked.

    time 0: a lock holder records fencing token 7 and stalls
    time 1: the next holder books the payment with token 9
    time 2: the first holder resumes and tries to book the same payment
    """
    ledger.raise_floor(KEY, 7)
    ledger.raise_floor(KEY, 9)
    ledger.capture(KEY, **order(), fence=9)
    with pytest.raises(Stale) as caught:
        ledger.capture(KEY, **order(), fence=7)
    assert (caught.value.fence, caught.value.highest) == (7, 9)
    assert ledger.check_balanced().captures == 1


def test_old_holders_capture_is_rejected_once_the_new_holder_has_recorded_its_token(
    ledger: Ledger,
) -> None:
    ledger.raise_floor(KEY, 9)
    with pytest.raises(Stale):
        ledger.capture(KEY, **order(), fence=7)
    with pytest.raises(Stale):
        ledger.raise_floor(KEY, 8)
    assert ledger.payment("p-1") is None
    assert ledger.balances() == {}


def test_second_capture_is_refused_even_for_current_holder(ledger: Ledger) -> None:
    ledger.capture(KEY, **order(), fence=7)
    for fence in (7, 8):
        with pytest.raises(Duplicate) as caught:
            ledger.capture(KEY, **order(), fence=fence)
        assert caught.value.recorded.fence == 7
        assert caught.value.differences == ()
    assert ledger.check_balanced().entries == 2
    assert ledger.floor(KEY) == 7, "a refusal changes nothing, the floor included"


def test_duplicate_capture_reports_differing_fields(ledger: Ledger) -> None:
    """If a payment is booked again with another amount or currency, the ledger's error must name those fields.

    Such a repeat points to a bug in the calling application, and must not look like a harmless duplicate.
    """
    ledger.capture(KEY, **order(), fence=7)
    with pytest.raises(Duplicate, match="differs in amount, currency") as caught:
        ledger.capture(KEY, **order(amount=5, currency="USD"), fence=8)
    assert caught.value.differences == ("amount", "currency")


def test_multi_key_capture_records_its_fencing_token_for_all_keys_or_none(ledger: Ledger) -> None:
    ledger.raise_floor("orders/9", 20)
    with pytest.raises(Stale):
        ledger.capture(["customers/1", "orders/9"], **order(), fence=19)
    assert ledger.floor("customers/1") is None
    ledger.capture(["orders/9", "customers/1"], **order(), fence=21)
    assert (ledger.floor("customers/1"), ledger.floor("orders/9")) == (21, 21)


def test_refund_posts_reversing_entries_and_repeating_it_raises_duplicate(ledger: Ledger) -> None:
    ledger.capture(KEY, **order(), fence=7)
    ledger.refund("payments/1234/refund", **order(amount=999), fence=8)
    assert ledger.balances() == {("customers/1234", "EUR"): -1000, ("revenue", "EUR"): 1000}
    with pytest.raises(Duplicate):
        ledger.refund("payments/1234/refund", **order(amount=999), fence=9)
    assert ledger.check_balanced() == Books(
        captures=1, refunds=1, entries=4, turnover={"EUR": 2998}
    )


def test_refund_without_capture_is_refused(ledger: Ledger) -> None:
    with pytest.raises(NotCaptured):
        ledger.refund("r", **order(), fence=7)
    assert ledger.payment("p-1", "refund") is None
    ledger.capture(KEY, **order(), fence=8)
    ledger.refund("r", **order(), fence=9)


@pytest.mark.parametrize(
    ("changes", "reason"),
    [
        ({"amount": 2000}, "2000 cannot"),
        ({"customer": "9"}, "another customer"),
        ({"currency": "USD"}, "captured in EUR"),
    ],
)
def test_refund_must_match_capture_amount_customer_and_currency(
    ledger: Ledger, changes: dict[str, Any], reason: str
) -> None:
    ledger.capture(KEY, **order(), fence=7)
    with pytest.raises(RefundRefused, match=reason):
        ledger.refund("r", **order(**changes), fence=8)
    assert ledger.check_balanced().refunds == 0


@pytest.mark.parametrize(
    ("changes", "error", "field"),
    [
        ({"amount": 0}, ValueError, "amount"),
        ({"amount": -5}, ValueError, "amount"),
        ({"amount": 10**12 + 1}, ValueError, "amount"),
        ({"amount": 19.99}, TypeError, "amount"),
        ({"amount": True}, TypeError, "amount"),
        ({"amount": "1999"}, TypeError, "amount"),
        ({"currency": "eur"}, ValueError, "currency"),
        ({"currency": "EURO"}, ValueError, "currency"),
        ({"currency": "ÄÖÜ"}, ValueError, "currency"),
        ({"currency": None}, TypeError, "currency"),
        ({"payment": ""}, ValueError, "payment"),
        ({"payment": "x" * 257}, ValueError, "payment"),
        ({"payment": 7}, TypeError, "payment"),
        ({"customer": "a\tb"}, ValueError, "customer"),
        ({"customer": "\udfff"}, ValueError, "customer"),
        ({"fence": None}, TypeError, "fence"),
    ],
)
def test_invalid_payment_field_is_rejected_by_name(
    ledger: Ledger, changes: dict[str, Any], error: type[Exception], field: str
) -> None:
    with pytest.raises(error, match=field):
        ledger.capture(KEY, **({"fence": 7} | order(**changes)))
    assert ledger.balances() == {}
    assert ledger.floor(KEY) is None


def test_captures_and_fencing_tokens_persist_after_the_ledger_is_reopened(target: str) -> None:
    with Ledger(target) as first:
        first.capture(KEY, **order(), fence=7)
    with Ledger(target) as second:
        assert second.check_balanced().captures == 1
        with pytest.raises(Stale):
            second.raise_floor(KEY, 6)


def test_path_argument_creates_sqlite_database(tmp_path: Path) -> None:
    with Ledger(tmp_path / "ledger.db") as by_path:
        by_path.capture(KEY, **order(), fence=7)
    with Ledger(f"sqlite:///{tmp_path / 'ledger.db'}") as by_url:
        assert by_url.check_balanced().captures == 1


def test_sqlite_uses_wal_with_full_sync(tmp_path: Path) -> None:
    """The ledger must configure SQLite so that an acknowledged commit survives a power loss.

    That takes `synchronous=FULL`, which SQLite reports as 2, and on macOS also `fullfsync`.
    """
    with (
        Ledger(tmp_path / "ledger.db") as ledger,
        ledger._database.engine.connect() as connection,
    ):
        pragmas = {
            name: connection.exec_driver_sql(f"PRAGMA {name}").scalar_one()
            for name in ("journal_mode", "synchronous", "fullfsync", "foreign_keys", "busy_timeout")
        }
    assert pragmas == {
        "journal_mode": "wal",
        "synchronous": 2,
        "fullfsync": 1,
        "foreign_keys": 1,
        "busy_timeout": 10_000,
    }


def test_balance_check_detects_tampered_entries(ledger: Ledger) -> None:
    ledger.capture(KEY, **order(), fence=7)
    ledger.capture(KEY, **order("p-2"), fence=8)
    for damage in (
        "UPDATE entries SET amount = amount + 1 WHERE payment = 'p-2' AND amount > 0",
        "UPDATE entries SET amount = 2 * amount WHERE payment = 'p-2'",
        "DELETE FROM entries WHERE payment = 'p-2'",
    ):
        with ledger._database.engine.begin() as raw:
            raw.exec_driver_sql(damage)
        with pytest.raises(Unbalanced, match="capture p-2"):
            ledger.check_balanced()


def test_url_of_an_unsupported_database_is_refused() -> None:
    with pytest.raises(NotImplementedError, match="not on mssql"):
        Ledger("mssql+pymssql:///x")


def test_in_memory_ledger_records_a_capture() -> None:
    with Ledger("sqlite://") as ledger:
        ledger.capture(KEY, **order(), fence=1)
        assert ledger.check_balanced().captures == 1


def test_on_refused_callback_is_called_for_stale_tokens_but_not_for_duplicates(target: str) -> None:
    refused: list[Stale] = []
    with Ledger(target, on_refused=refused.append) as ledger:
        ledger.capture(KEY, **order(), fence=9)
        with pytest.raises(Duplicate):
            ledger.capture(KEY, **order(), fence=9)
        with pytest.raises(Stale):
            ledger.capture(KEY, **order("p-2"), fence=8)
        with pytest.raises(Stale):
            ledger.raise_floor(KEY, 7)
    assert [(stale.fence, stale.highest) for stale in refused] == [(8, 9), (7, 9)]
