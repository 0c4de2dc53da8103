"""Tests that a read of the ledger finds the same bookings on every database, whatever the type of its argument."""

from __future__ import annotations

import enum
from dataclasses import replace
from datetime import UTC, date, datetime
from decimal import Decimal
from types import SimpleNamespace
from typing import TYPE_CHECKING, Any
from uuid import UUID

import pytest
from sqlalchemy import create_engine, make_url

from holdfast_ledger import AsyncLedger, Ledger, NotCaptured

if TYPE_CHECKING:
    from pathlib import Path

pytestmark = pytest.mark.sampled("target", per_file=True)

Name = enum.Enum("Name", {"OTHER": "abc"}, type=str)
Number = enum.Enum("Number", {"OTHER": 17}, type=int)
Plain = enum.Enum("Plain", {"OTHER": "abc"})

AN_UUID = UUID("18f3c2aa-0000-4000-8000-000000000000")
LOOKUPS: list[tuple[Any, str | None]] = [
    (17, "17"),
    (18, None),
    (0, None),
    (-3, "-3"),
    (2**63, str(2**63)),
    (True, "1"),
    (False, None),
    (17.0, "17.0"),
    (1e20, "1.0e+20"),
    (float("nan"), None),
    (Decimal(17), "17.0"),
    (Decimal("1.50"), "1.5"),
    (AN_UUID, str(AN_UUID)),
    (date(2026, 1, 2), "2026-01-02"),
    (datetime(2026, 1, 2, tzinfo=UTC), "2026-01-02 00:00:00.000000"),
    (Name.OTHER, "abc"),
    (Number.OTHER, "17"),
    (b"abc", None),
    (bytearray(b"abc"), None),
    (None, None),
    ("ABC", "ABC"),
    ("abc ", "abc "),
    ("Abc", None),
    ("abc\0", None),
    ("", None),
]
"""Each argument of a read, and the id of the payment that it finds."""
IDS = sorted({found for _, found in LOOKUPS if found} | {"017", "17-deposit", "None"})
ROW: dict[str, Any] = {"customer": "ann", "currency": "EUR"}


@pytest.fixture(
    params=[
        "sqlite",
        pytest.param("psycopg", marks=pytest.mark.needs("postgres_server")),
        pytest.param("psycopg2", marks=pytest.mark.needs("postgres_server")),
        pytest.param("mysql", marks=pytest.mark.needs("mysql_server")),
        pytest.param("mariadb", marks=pytest.mark.needs("mariadb_server")),
    ]
)
def target(request: pytest.FixtureRequest, tmp_path: Path) -> str:
    if request.param == "sqlite":
        return f"sqlite:///{tmp_path / 'ledger.db'}"
    if request.param in ("mysql", "mariadb"):
        return str(request.getfixturevalue(f"{request.param}_url"))
    return str(request.getfixturevalue("postgres_url")).replace("+psycopg:", f"+{request.param}:")


async def test_read_finds_only_the_payment_whose_id_is_the_text_of_its_argument(
    ledger: Ledger,
) -> None:
    captures, refunds = {}, {}
    for number, payment in enumerate(IDS, start=1):
        row = ROW | {"payment": payment, "fence": 1}
        captures[payment] = ledger.capture("k", **row, amount=100 * number)
        refunds[payment] = ledger.refund("k", **row, amount=number)
    for given, found in LOOKUPS:
        if found is None:
            assert (ledger.payment(given), ledger.net_amount(given)) == (None, 0), given
            assert ledger.captures(given) == ledger.refunds(given) == (), given
            with pytest.raises(NotCaptured):
                ledger.refundable(given)
        else:
            left = captures[found].amount - refunds[found].amount
            assert ledger.payment(given) == captures[found], given
            assert ledger.captures(given) == (captures[found],), given
            assert ledger.refunds(given) == (refunds[found],), given
            assert ledger.net_amount(given) == ledger.refundable(given) == left, given
            assert await AsyncLedger(ledger).net_amount(given) == left, given


def test_read_with_a_value_that_has_no_text_raises(ledger: Ledger) -> None:
    values: list[Any] = [Plain.OTHER, ("abc",), ["abc"], object()]
    for value in values:
        with pytest.raises(TypeError, match="payment: a string is needed"):
            ledger.net_amount(value)
        with pytest.raises(TypeError, match="key: a string is needed"):
            ledger.floor(value)
    with pytest.raises(UnicodeEncodeError):
        ledger.net_amount("\ud800")


def test_page_follows_a_saved_position_whose_ids_are_integers(ledger: Ledger) -> None:
    booked = [
        ledger.capture("k", **ROW, payment=payment, capture_id=part, amount=1, fence=1)
        for payment, part in (("100", "1"), ("17", "10"), ("17", "9"), ("2", "1"))
    ]
    numbers: dict[str, Any] = {"payment": 17, "capture_id": 10}
    assert ledger.bookings(after=replace(booked[1], **numbers)) == tuple(booked[2:])
    saved: Any = SimpleNamespace(payment="17", action="capture", booking_id="10")
    assert ledger.bookings(after=saved) == tuple(booked[2:])
    with pytest.raises(ValueError, match="after: no booking can have the id"):
        ledger.bookings(after=replace(booked[1], payment="17\0"))


def test_write_stores_the_values_of_enum_members(ledger: Ledger) -> None:
    name: Any = Name.OTHER
    number: Any = Number.OTHER
    ledger.capture(name, payment=name, customer=name, amount=number, currency="EUR", fence=number)
    assert (ledger.net_amount("abc"), ledger.floor("abc")) == (17, 17)
    assert ledger.balances()["customers/abc", "EUR"] == -17


def test_captures_and_balances_keep_their_order_under_a_linguistic_collation(
    postgres_url: str,
) -> None:
    with Ledger(postgres_url) as ledger:
        engine = create_engine(make_url(postgres_url))
        with engine.begin() as connection:
            for table, column in (("payments", "refund_id"), ("entries", "account")):
                connection.exec_driver_sql(
                    f'ALTER TABLE {table} ALTER {column} TYPE text COLLATE "en-x-icu"'
                )
        engine.dispose()
        for name in ("a", "B"):
            ledger.capture("k", **ROW, payment="p", capture_id=name, amount=1, fence=1)
            ledger.capture("k", payment=name, customer=name, currency="EUR", amount=1, fence=1)
        assert [each.capture_id for each in ledger.captures("p")] == ["B", "a"]
        assert list(ledger.balances()) == sorted(ledger.balances())
