"""Compare the provider's books with the ledger, and exit with status 1 if they differ."""

import argparse
import sys
from collections import Counter
from contextlib import closing
from pathlib import Path

from provider import Provider

from holdfast_ledger import CAPTURE, Ledger


def reconcile(ledger: Ledger, provider: Provider) -> bool:
    """Print how often each side has each order, and return whether the counts agree."""
    ledger.check_balanced()
    paid = Counter(
        (each.payment, each.refund_id or "", each.amount) for each in provider.receipts()
    )
    booked = Counter(
        (each.payment, each.refund_id or "", each.amount)
        for payment, action in ledger.orders()
        if action == CAPTURE
        for each in (ledger.payment(payment), *ledger.refunds(payment))
        if each is not None
    )
    row = "{:8} {:8} {:>8} {:>8} {:>8}\n".format
    sys.stdout.write(row("payment", "refund", "amount", "provider", "ledger"))
    sys.stdout.writelines(
        row(*order, paid[order], booked[order]) for order in sorted(paid | booked)
    )
    return paid == booked


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--ledger", default="ledger.db", help="SQLite file or PostgreSQL URL")
    with (
        Ledger(parser.parse_args().ledger) as books,
        closing(Provider(Path("provider.db"))) as mock,
    ):
        sys.exit(0 if reconcile(books, mock) else 1)
