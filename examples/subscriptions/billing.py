"""Bill monthly subscriptions. Run this every hour, on any number of schedulers.

If two of them find the same open row, one charges it, while the other waits for the key and gets the stored outcome.
"""

import logging
import sqlite3
import sys
from collections.abc import Iterator
from contextlib import closing, contextmanager
from datetime import UTC, datetime, timedelta
from pathlib import Path

from stand_ins import Provider

import holdfast
from holdfast import Declined, Outcome, Paid, Processing, Reversed

DATABASE = Path(__file__).resolve().with_name("shop.db")
TABLES = """
CREATE TABLE IF NOT EXISTS subscriptions (
    id TEXT PRIMARY KEY, price INTEGER, renews TEXT CHECK (substr(renews, 9) <= '28'));
CREATE TABLE IF NOT EXISTS attempts (
    subscription TEXT, period TEXT, attempt INTEGER, amount INTEGER, due TEXT, state TEXT,
    PRIMARY KEY (subscription, period, attempt));
"""
STATES = ["open", "declined", "paid", "reversed"]  # an attempt only moves forward
ATTEMPTS_MAX = 3

hf = holdfast.connect_sync(f"sqlite:///{DATABASE.with_name('locks.db')}")
provider = Provider()
log = logging.getLogger("billing")


@contextmanager
def transaction() -> Iterator[sqlite3.Connection]:
    with closing(sqlite3.connect(DATABASE, timeout=30)) as db, db:
        db.execute("BEGIN IMMEDIATE")
        yield db


def is_paid(db: sqlite3.Connection, subscription: str, period: str) -> bool:
    query = "SELECT 1 FROM attempts WHERE subscription = ? AND period = ? AND state = 'paid'"
    return bool(db.execute(query, [subscription, period]).fetchall())


def read_outcome(charge: dict) -> Outcome:
    if charge["status"] == "failed":
        return Declined(charge["code"])
    if charge["status"] == "returned":
        return Reversed()
    return Paid(charge["id"]) if charge["status"] == "succeeded" else Processing()


def find(subscription: str, period: str, attempt: int, amount: int) -> Outcome | None:
    if (charge := provider.find(f"{subscription}/{period}/{attempt}")) is None:
        return None
    if (charge["amount"], charge["currency"]) != (amount, "EUR"):
        raise ValueError(f"{charge['id']} has another amount than its invoice")
    return read_outcome(charge)


def book(subscription: str, period: str, attempt: int, amount: int, outcome: Outcome) -> None:
    state = {Declined: "declined", Paid: "paid", Reversed: "reversed"}[type(outcome)]
    row = [subscription, period, attempt]
    where = "WHERE subscription = ? AND period = ? AND attempt = ?"
    with transaction() as db:
        [(before, due)] = db.execute(f"SELECT state, due FROM attempts {where}", row)
        if STATES.index(state) <= STATES.index(before):  # a repeat, or a stalled worker
            return
        db.execute(f"UPDATE attempts SET state = ? {where}", [state, *row])
        if state == "declined" and attempt < ATTEMPTS_MAX and not is_paid(db, subscription, period):
            insert = "INSERT INTO attempts VALUES (?, ?, ?, ?, date(?, '+3 days'), 'open')"
            db.execute(insert, [subscription, period, attempt + 1, amount, due])


@hf.payment(
    "subscriptions/{subscription}/{period}/{attempt}",
    find=find,
    book=book,
    resend_for=timedelta(minutes=50),
)
def collect(subscription: str, period: str, attempt: int, amount: int) -> Outcome:
    with transaction() as db:
        if is_paid(db, subscription, period):
            return Declined("an earlier attempt has been paid after all")
    key = holdfast.current_grant().idempotency_key
    return read_outcome(provider.charge(f"{subscription}/{period}/{attempt}", amount, key))


def issue_invoices(today: str) -> None:
    renew = """UPDATE subscriptions SET renews = date(renews, '+1 month') WHERE renews <= ?
               RETURNING id, date(renews, '-1 month'), price"""
    with transaction() as db:
        for subscription, period, price in db.execute(renew, [today]).fetchall():
            insert = "INSERT INTO attempts VALUES (?, ?, 1, ?, ?, 'open')"
            db.execute(insert, [subscription, period, price, period])


def collect_due(today: str) -> None:
    query = """SELECT subscription, period, attempt, amount FROM attempts
               WHERE state = 'open' AND due <= ? ORDER BY due"""
    with transaction() as db:
        rows = db.execute(query, [today]).fetchall()
    for row in rows:
        try:
            collect(*row)
        except Exception:
            log.exception("%s stays open for the next run", row)


if __name__ == "__main__":
    today = sys.argv[1] if len(sys.argv) > 1 else datetime.now(UTC).date().isoformat()
    with hf:
        with transaction() as db:
            db.executescript(TABLES)
        issue_invoices(today)
        collect_due(today)
