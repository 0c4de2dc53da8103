"""A mock payment provider, with its own books in a SQLite file that all workers share.

It corrects no mistake of a worker: every idempotency key has expired by the next request, and refunds have no cap.
"""

import os
import signal
import sqlite3
from dataclasses import dataclass
from pathlib import Path

CARD_LIMIT = 100_000
"""Charges of more cents than this are declined."""

FAULTS = ("timeout-before", "timeout-after", "kill-after")
"""How a request can fail, before or after the money has moved."""


class CardDeclined(Exception):
    """The provider refused the charge, and no money moved."""


@dataclass(frozen=True)
class Receipt:
    """A charge, or a refund if it has a `refund_id`."""

    reference: int
    payment: str
    refund_id: str | None
    amount: int


class Provider:
    """A client of the provider. With `fault`, each of its charges and refunds fails in that way."""

    def __init__(self, path: Path, fault: str | None = None) -> None:
        self._fault = fault
        self._books = sqlite3.connect(path, timeout=30, isolation_level=None)
        self._books.execute(
            "CREATE TABLE IF NOT EXISTS transfers (payment, refund_id, amount, idempotency_key)"
        )

    def close(self) -> None:
        """Close the connection."""
        self._books.close()

    def charge(self, payment: str, amount: int, *, idempotency_key: str) -> Receipt:
        """Charge the customer's card, or raise `CardDeclined`."""
        if amount > CARD_LIMIT:
            raise CardDeclined(f"{amount} exceeds the card's limit of {CARD_LIMIT}")
        return self._transfer(payment, None, amount, idempotency_key)

    def refund(self, payment: str, refund_id: str, amount: int, *, idempotency_key: str) -> Receipt:
        """Pay `amount` back to the customer."""
        return self._transfer(payment, refund_id, amount, idempotency_key)

    def find(self, payment: str, refund_id: str | None = None) -> Receipt | None:
        """Look up a charge or a refund by the merchant's ids."""
        wanted = (payment, refund_id)
        return next(
            (each for each in self.receipts() if (each.payment, each.refund_id) == wanted), None
        )

    def receipts(self) -> list[Receipt]:
        """List every charge and refund."""
        rows = self._books.execute("SELECT rowid, payment, refund_id, amount FROM transfers")
        return [Receipt(*row) for row in rows]

    def _transfer(self, payment: str, refund_id: str | None, amount: int, key: str) -> Receipt:
        if self._fault == "timeout-before":
            raise TimeoutError("the provider did not respond")
        [(reference,)] = self._books.execute(
            "INSERT INTO transfers VALUES (?, ?, ?, ?) RETURNING rowid",
            (payment, refund_id, amount, key),
        )
        if self._fault == "timeout-after":
            raise TimeoutError("the provider did not respond")
        if self._fault == "kill-after":
            os.kill(os.getpid(), signal.SIGKILL)
        return Receipt(reference, payment, refund_id, amount)
