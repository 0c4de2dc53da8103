"""Verification of the books: the rules across rows that a constraint cannot express. It only reads."""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from sqlalchemy import and_, case, func, select

from holdfast_ledger.errors import Unbalanced
from holdfast_ledger.schema import CAPTURE, REFUND, Books, entries, payments

if TYPE_CHECKING:
    from sqlalchemy import Connection

REPORTED_PAYMENTS_MAX: Final = 5
"""Maximum payments listed in an audit error, so that it fits a log line."""


def check_books(connection: Connection) -> Books:
    """Return the totals of the books, or raise `Unbalanced`."""
    _check_entry_pairs_balance(connection)
    _check_refund_totals(connection)
    by_action = select(payments.c.action, func.count()).group_by(payments.c.action)
    turnover = select(payments.c.currency, func.sum(payments.c.amount)).group_by(
        payments.c.currency
    )
    counts = {action: int(count) for action, count in connection.execute(by_action)}
    number = int(connection.execute(select(func.count()).select_from(entries)).scalar_one())
    totals = {currency: int(total) for currency, total in connection.execute(turnover)}
    captures, refunds = counts.get(CAPTURE, 0), counts.get(REFUND, 0)
    if number != 2 * (captures + refunds):
        raise Unbalanced(
            f"the ledger has {number} entries for {captures + refunds} payments; expected two each"
        )
    return Books(captures, refunds, number, totals)


def _check_entry_pairs_balance(connection: Connection) -> None:
    identity = tuple(payments.primary_key)
    joined = and_(*(entries.c[column.name] == column for column in identity))
    sound = and_(
        func.count(entries.c.entry) == 2,
        func.sum(entries.c.amount) == 0,
        func.max(entries.c.amount) == payments.c.amount,
        func.min(entries.c.currency) == payments.c.currency,
        func.max(entries.c.currency) == payments.c.currency,
    )
    unsound = (
        select(payments.c.action, payments.c.payment, payments.c.refund_id)
        .select_from(payments.outerjoin(entries, joined))
        .group_by(*identity, payments.c.amount, payments.c.currency)
        .having(func.coalesce(~sound, True))
        .order_by(*identity)
        .limit(REPORTED_PAYMENTS_MAX)
    )
    wrong = [" ".join(filter(None, row)) for row in connection.execute(unsound)]
    if wrong:
        raise Unbalanced(f"the entries do not add up: {', '.join(wrong)}")


def _check_refund_totals(connection: Connection) -> None:
    signed = case((payments.c.action == CAPTURE, payments.c.amount), else_=-payments.c.amount)
    overdrawn = (
        select(payments.c.payment)
        .group_by(payments.c.payment)
        .having(func.sum(signed) < 0)
        .order_by(payments.c.payment)
        .limit(REPORTED_PAYMENTS_MAX)
    )
    wrong = connection.scalars(overdrawn).all()
    if wrong:
        raise Unbalanced(f"the refunds exceed the capture: {', '.join(wrong)}")
