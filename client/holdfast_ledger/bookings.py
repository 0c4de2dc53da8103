"""The statements that book and read captures and refunds, within the caller's transaction. Rows are only ever inserted."""

from __future__ import annotations

from dataclasses import asdict
from typing import TYPE_CHECKING

from sqlalchemy import func, insert, select

from holdfast.fencing.sql import insert_into
from holdfast_ledger.errors import Duplicate, NotCaptured, RefundRefused
from holdfast_ledger.refund_cap import lock_refunds
from holdfast_ledger.schema import (
    CAPTURE,
    CUSTOMERS,
    NO_REFUND_ID,
    REFUND,
    REVENUE,
    Payment,
    accounts,
    entries,
    payments,
)

if TYPE_CHECKING:
    from sqlalchemy import ColumnElement, Connection


def post_booking(connection: Connection, row: Payment, *, exist_ok: bool) -> Payment:
    """Insert `row` with its two entries and return it. With `exist_ok`, return an equal earlier booking instead."""
    if row.action == REFUND:
        lock_refunds(connection, row.payment)
        if find_booking(connection, row.payment, REFUND, row.refund_id) is None:
            _check_refund(connection, row)
    if _insert_booking(connection, row):
        _insert_debit_and_credit(connection, row)
        return row
    earlier = find_booking(connection, row.payment, row.action, row.refund_id)
    assert earlier is not None, "a payment conflicted with a row that is not there"  # noqa: S101 - rows are never deleted
    fields = ("customer", "amount", "currency")
    differences = tuple(name for name in fields if getattr(earlier, name) != getattr(row, name))
    if differences or not exist_ok:
        raise Duplicate(earlier, differences)
    return earlier


def find_booking(
    connection: Connection, payment: str, action: str, refund_id: str | None = None
) -> Payment | None:
    """Return one booking, or None."""
    found = find_bookings(
        connection, payment, action, payments.c.refund_id == (refund_id or NO_REFUND_ID)
    )
    return found[0] if found else None


def find_bookings(
    connection: Connection, payment: str, action: str, *conditions: ColumnElement[bool]
) -> tuple[Payment, ...]:
    """Return the bookings of `payment` with `action`, ordered by fence."""
    statement = (
        select(payments)
        .where(payments.c.payment == payment, payments.c.action == action, *conditions)
        .order_by(payments.c.fence, payments.c.refund_id)
    )
    return tuple(
        Payment(**{**row, "refund_id": row["refund_id"] or None})
        for row in connection.execute(statement).mappings()
    )


def refundable_amount(connection: Connection, payment: str) -> int:
    """Return the captured amount of `payment` less its refunds."""
    return _require_capture(connection, payment).amount - _sum_refunds(connection, payment)


def _require_capture(connection: Connection, payment: str) -> Payment:
    captured = find_booking(connection, payment, CAPTURE)
    if captured is None:
        raise NotCaptured("the payment to refund has not been captured; capture it first")
    return captured


def _sum_refunds(connection: Connection, payment: str) -> int:
    total = select(func.sum(payments.c.amount)).where(
        payments.c.payment == payment, payments.c.action == REFUND
    )
    return int(connection.scalar(total) or 0)


def _insert_booking(connection: Connection, row: Payment) -> bool:
    """Insert `row`, and return whether it is new. The primary key decides between concurrent writers."""
    statement = (
        insert_into(connection, payments)
        .values(asdict(row) | {"refund_id": row.refund_id or NO_REFUND_ID})
        .on_conflict_do_nothing()
        .returning(payments.c.payment)
    )
    return connection.execute(statement).first() is not None


def _check_refund(connection: Connection, row: Payment) -> None:
    captured = _require_capture(connection, row.payment)
    if captured.customer != row.customer:
        raise RefundRefused("the payment to refund was captured from another customer")
    if captured.currency != row.currency:
        raise RefundRefused(
            f"the payment to refund was captured in {captured.currency}, not in {row.currency}"
        )
    left = captured.amount - _sum_refunds(connection, row.payment)
    if row.amount > left:
        raise RefundRefused(
            f"{row.amount} cannot be refunded of the {captured.amount} that were captured: {left} are left to refund"
        )


def _insert_debit_and_credit(connection: Connection, row: Payment) -> None:
    """Insert the debit and credit entries of a booking, creating accounts in sorted order to avoid deadlocks."""
    sign = 1 if row.action == CAPTURE else -1
    sides = {CUSTOMERS + row.customer: -sign * row.amount, REVENUE: sign * row.amount}
    for account in sorted(sides):
        opening = insert_into(connection, accounts).values(account=account, currency=row.currency)
        connection.execute(opening.on_conflict_do_nothing())
    connection.execute(
        insert(entries),
        [
            {
                "payment": row.payment,
                "action": row.action,
                "refund_id": row.refund_id or NO_REFUND_ID,
                "account": account,
                "currency": row.currency,
                "amount": amount,
            }
            for account, amount in sorted(sides.items())
        ],
    )
