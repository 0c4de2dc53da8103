"""The merchant's books: the ledger, or the plain table of `--without-fence`. All methods block and are thread-safe."""

from __future__ import annotations

import sqlite3
from contextlib import closing
from dataclasses import astuple
from functools import partial
from typing import TYPE_CHECKING, Protocol

from holdfast_demo.message_store import Message
from holdfast_ledger import CAPTURE, Ledger, Unbalanced

if TYPE_CHECKING:
    from collections.abc import Callable
    from pathlib import Path

    from holdfast import Grant
    from holdfast.fencing import Stale


class Books(Protocol):
    """The merchant's payment records, which workers write and the reconciliation reads."""

    def is_captured(self, payment: str) -> bool:
        """Return whether the payment's charge is booked."""

    def book(
        self, grant: Grant, row: Message, before_write: Callable[[], object], *, exist_ok: bool
    ) -> None:
        """Book a charge or refund. `before_write` is called at the last moment before the transaction."""

    def charges_and_refunds(self) -> list[Message]:
        """Return every booked charge and refund."""

    def is_balanced(self) -> bool:
        """Return whether debits equal credits."""

    def close(self) -> None:
        """Close the database."""


class FencedBooks:
    """Books in a `Ledger`, which checks the fence and the unique payment key in the transaction that writes."""

    def __init__(self, path: Path, on_refused: Callable[[Stale], object] | None = None) -> None:
        self._ledger = Ledger(path, on_refused=on_refused)

    def is_captured(self, payment: str) -> bool:
        """Return whether the ledger has a capture of the payment."""
        return self._ledger.payment(payment) is not None

    def book(
        self, grant: Grant, row: Message, before_write: Callable[[], object], *, exist_ok: bool
    ) -> None:
        """Call `before_write`, then book a charge or refund under the grant's fence."""
        refund = partial(self._ledger.refund, refund_id=row.refund_id)
        record = self._ledger.capture if row.action == "collect" else refund
        before_write()
        record(
            grant,
            payment=row.payment,
            customer=row.customer,
            amount=row.amount,
            currency=row.currency,
            exist_ok=exist_ok,
        )

    def charges_and_refunds(self) -> list[Message]:
        """Return every charge and refund in the ledger."""
        return [
            Message(
                payment,
                row.customer,
                "collect" if action == CAPTURE else "refund",
                row.amount,
                row.currency,
                row.refund_id or "",
            )
            for payment, action in sorted(self._ledger.orders())
            for row in (
                [self._ledger.payment(payment)]
                if action == CAPTURE
                else self._ledger.refunds(payment)
            )
            if row is not None
        ]

    def is_balanced(self) -> bool:
        """Return whether the ledger's debits equal its credits."""
        try:
            self._ledger.check_balanced()
        except Unbalanced:
            return False
        return True

    def close(self) -> None:
        """Close the ledger's database connections."""
        self._ledger.close()


class NaiveBooks:
    """Deliberately unsafe payment records that check and then insert, without a fence.

    time 0  worker A finds no row, and stalls before its insert
    time 1  A's lease ends; worker B finds no row, and inserts it
    time 2  A resumes and inserts: the payment is booked twice
    """

    def __init__(self, path: Path) -> None:
        self._path = path
        self._execute(
            "CREATE TABLE IF NOT EXISTS bookings (payment, customer, action, amount, currency, refund_id)"
        )
        self._execute("CREATE INDEX IF NOT EXISTS by_payment ON bookings (payment)")

    def is_captured(self, payment: str) -> bool:
        """Return whether the table has a charge for the payment."""
        return any(row.action == "collect" for row in self._select_payment_rows(payment))

    def book(
        self, grant: Grant, row: Message, before_write: Callable[[], object], *, exist_ok: bool
    ) -> None:
        """Insert a charge or refund unless it is already present, ignoring the fence."""
        if row not in self._select_payment_rows(row.payment):
            before_write()
            self._execute("INSERT INTO bookings VALUES (?, ?, ?, ?, ?, ?)", *astuple(row))

    def charges_and_refunds(self) -> list[Message]:
        """Return every charge and refund in the table."""
        return self._execute("SELECT * FROM bookings")

    def is_balanced(self) -> bool:
        """Return False: a single table has no second side to balance."""
        return False

    def close(self) -> None:
        """Do nothing: each statement has its own connection."""

    def _select_payment_rows(self, payment: str) -> list[Message]:
        return self._execute("SELECT * FROM bookings WHERE payment = ?", payment)

    def _execute(self, statement: str, *values: object) -> list[Message]:
        with closing(sqlite3.connect(self._path, timeout=30)) as connection, connection:
            return [Message(*row) for row in connection.execute(statement, values)]
