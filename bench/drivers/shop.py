"""The shop of `month_end.py`: two card providers, direct debits, and the books of providers and shop.

All books are in one SQLite file, which the batch and the reconciler share. The providers have no idempotency keys, so a request
that is sent twice shows as two charges.
"""

from __future__ import annotations

import asyncio
import sqlite3
import time
from typing import TYPE_CHECKING, Any, Final

import holdfast

if TYPE_CHECKING:
    from pathlib import Path

FIND_SECONDS: Final = 0.1
CHARGE_SECONDS: Final = 0.2
PROVIDER_TIMEOUT_SECONDS: Final = 2.0
DAY_SECONDS: Final = 86_400

SCHEMA: Final = """
PRAGMA journal_mode = WAL;
PRAGMA synchronous = OFF;
CREATE TABLE IF NOT EXISTS charges (payment TEXT);
CREATE INDEX IF NOT EXISTS charges_payment ON charges (payment);
CREATE TABLE IF NOT EXISTS bookings (payment TEXT PRIMARY KEY, is_paid INTEGER, at REAL);
CREATE TABLE IF NOT EXISTS outages (service TEXT PRIMARY KEY);
"""


class Shop:
    """The payment handlers on one client. A payment whose name begins with `lost` is charged, but its response is lost."""

    def __init__(self, client: holdfast.AsyncClient, books: Path | str) -> None:
        self.books = sqlite3.connect(books, timeout=60, isolation_level=None)
        self.books.executescript(SCHEMA)
        self.healthy = self._declare_card_handler(client, "healthy")
        self.failing = self._declare_card_handler(client, "failing")

        async def find(payment: str) -> holdfast.Outcome | None:
            return await self._find("bank", payment)

        # Without a payload all debits have one digest, so that copies of a record are valid.
        @client.payment("debits/{payment}", find=find, book=self._book, resend_for=0, payload=())
        async def debit(payment: str) -> holdfast.Outcome:
            return holdfast.Processing(check_after=DAY_SECONDS)

        self.debit = debit

    def count(self, query: str) -> int:
        """Return the number of rows of a query on the books."""
        return int(self.books.execute(f"SELECT count(*) FROM ({query})").fetchone()[0])  # noqa: S608 - our own queries

    def _declare_card_handler(self, client: holdfast.AsyncClient, provider: str) -> Any:
        async def find(payment: str) -> holdfast.Outcome | None:
            return await self._find(provider, payment)

        @client.payment(provider + "/{payment}", find=find, book=self._book, resend_for=3600)
        async def collect(payment: str) -> holdfast.Outcome:
            self.books.execute("INSERT INTO charges VALUES (?)", (payment,))
            await self._await_response(f"{provider} charges", CHARGE_SECONDS)
            if payment.startswith("lost"):
                raise TimeoutError("the response was lost")
            return holdfast.Paid(payment)

        return collect

    async def _find(self, provider: str, payment: str) -> holdfast.Outcome | None:
        await self._await_response(f"{provider} lookups", FIND_SECONDS)
        charge = self.books.execute("SELECT 1 FROM charges WHERE payment = ?", (payment,))
        return holdfast.Paid(payment) if charge.fetchall() else None

    async def _await_response(self, service: str, seconds: float) -> None:
        await asyncio.sleep(seconds)
        if self.books.execute("SELECT 1 FROM outages WHERE service = ?", (service,)).fetchall():
            await asyncio.sleep(PROVIDER_TIMEOUT_SECONDS)
            raise TimeoutError(f"no response to {service}")

    async def _book(self, payment: str, outcome: holdfast.Outcome) -> None:
        row = (payment, isinstance(outcome, holdfast.Paid), time.perf_counter())
        self.books.execute("INSERT OR IGNORE INTO bookings VALUES (?, ?, ?)", row)
