"""Check the handler of billing.py with `check_handler`, on a fake provider and a temporary database.

Name the scenarios as arguments. Without arguments, all of them run.
"""

import sys
from itertools import pairwise
from pathlib import Path
from tempfile import TemporaryDirectory

import billing

from holdfast.testing import check_handler

SCENARIOS = {
    "pays": ["succeeded"],
    "declines": ["failed"],
    "pays-after-a-decline": ["failed", "succeeded"],
    "bounces": ["processing", "succeeded", "returned"],
}
"""The statuses that a charge has at the provider, one after another."""
ATTEMPT = ("s-1", "2030-01-15", 1, 999)


class FakeProvider:
    def __init__(self, statuses: list[str]) -> None:
        self.statuses = statuses
        self.charges: list[dict] = []
        self.by_key: dict[str, dict] = {}

    def charge(self, payment: str, amount: int, idempotency_key: str) -> dict:
        if idempotency_key not in self.by_key:
            charge = {"id": f"ch_{len(self.charges)}", "payment": payment, "amount": amount}
            charge |= {"currency": "EUR", "status": self.statuses[0], "code": "refused"}
            self.charges.append(self.by_key.setdefault(idempotency_key, charge))
        return self.by_key[idempotency_key]

    def find(self, payment: str) -> dict | None:
        return next((each for each in self.charges if each["payment"] == payment), None)


def check(statuses: list[str]) -> None:
    provider = billing.provider = FakeProvider(statuses)
    successors = dict(pairwise(statuses))

    def reset() -> None:
        provider.charges.clear()
        provider.by_key.clear()
        with billing.transaction() as db:
            db.execute("DELETE FROM attempts")
            db.execute("INSERT INTO attempts VALUES (?, ?, ?, ?, '2030-01-15', 'open')", ATTEMPT)

    def let_days_pass() -> None:
        provider.by_key.clear()
        for each in provider.charges:
            each["status"] = successors.get(each["status"], each["status"])

    def list_bookings() -> list[int]:
        with billing.transaction() as db:
            rows = db.execute("SELECT amount FROM attempts WHERE state = 'paid'")
            return [amount for (amount,) in rows]

    check_handler(
        billing.collect,
        lambda handler: handler(*ATTEMPT),
        provider=provider,
        reset=reset,
        charges=lambda: [it["amount"] for it in provider.charges if it["status"] == "succeeded"],
        bookings=list_bookings,
        later=[let_days_pass] * max(1, len(successors)),
        pays="succeeded" in statuses,
    )


if __name__ == "__main__":
    with TemporaryDirectory() as folder, billing.hf:
        billing.DATABASE = Path(folder) / "shop.db"
        with billing.transaction() as db:
            db.executescript(billing.TABLES)
        for name in sys.argv[1:] or SCENARIOS:
            check(SCENARIOS[name])
            print("passed", name)
