"""A stand-in for your payment provider's SDK."""

import json
from pathlib import Path

FOLDER = Path(__file__).resolve().parent


class Provider:
    """Keeps a file for each idempotency key, prints every request, and declines each first attempt in February."""

    def charge(self, payment: str, amount: int, idempotency_key: str) -> dict:
        record = FOLDER / f"{idempotency_key}.charge"
        if not record.exists():
            status = "failed" if "-02-" in payment and payment.endswith("/1") else "succeeded"
            charge = {"id": f"ch_{idempotency_key}", "payment": payment, "amount": amount}
            charge |= {"currency": "EUR", "status": status, "code": "insufficient_funds"}
            draft = record.with_suffix(".draft")
            draft.write_text(json.dumps(charge))
            draft.replace(record)
        charge = json.loads(record.read_text())
        print(f"the provider gets {payment}: {charge['status']}")
        return charge

    def find(self, payment: str) -> dict | None:
        charges = (json.loads(record.read_text()) for record in FOLDER.glob("*.charge"))
        return next((each for each in charges if each["payment"] == payment), None)
