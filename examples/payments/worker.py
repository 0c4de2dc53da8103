"""Process orders from standard input, one JSON object per line, and print `done`, `rejected` or `retry` for each."""

import argparse
import os
import sys
from contextlib import closing
from pathlib import Path

import msgspec
from handlers import collect_handler, refund_handler
from orders import Collect, Refund
from provider import FAULTS, CardDeclined, Provider
from sqlalchemy.exc import DBAPIError

import holdfast
from holdfast_ledger import Duplicate, Ledger, RefundRefused

PERMANENT = (
    msgspec.DecodeError,
    UnicodeDecodeError,
    CardDeclined,
    Duplicate,
    RefundRefused,
    holdfast.PayloadMismatch,
)
"""Errors that another delivery would meet again."""

TEMPORARY = (holdfast.HoldfastError, DBAPIError, OSError)
"""Errors after which the order must be delivered again. The money may have moved."""


class Worker:
    """Passes messages to the handlers, and tells the queue what to do with each."""

    def __init__(self, hf: holdfast.Client, ledger: Ledger, provider: Provider) -> None:
        self._collect = collect_handler(hf, ledger, provider)
        self._refund = refund_handler(hf, ledger, provider)

    def handle(self, message: bytes) -> tuple[str, str]:
        """Process one delivery, and return its outcome with the receipt or the reason."""
        try:
            order = msgspec.json.decode(message, type=Collect | Refund)
            if isinstance(order, Collect):
                receipt = self._collect(order.payment, order.customer, order.amount)
            else:
                receipt = self._refund(order.payment, order.refund_id, order.customer, order.amount)
        except PERMANENT as error:
            return "rejected", f"{type(error).__name__}: {error}"
        except TEMPORARY as error:
            return "retry", f"{type(error).__name__}: {error}"
        return "done", str(receipt)


def main() -> int:
    """Run until the input ends. Return 75 if an order must be delivered again, otherwise 0."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument(
        "--locks", default="sqlite:///locks.db", help="address of the lock store or cluster"
    )
    parser.add_argument("--ledger", default="ledger.db", help="SQLite file or PostgreSQL URL")
    parser.add_argument(
        "--ttl", type=float, default=10, help="seconds until a dead worker's lock expires"
    )
    parser.add_argument("--fault", choices=FAULTS, help="make every charge and refund fail")
    options = parser.parse_args()
    status = os.EX_OK
    with (
        holdfast.connect_sync(options.locks, ttl=options.ttl) as hf,
        Ledger(options.ledger) as ledger,
        closing(Provider(Path("provider.db"), options.fault)) as provider,
    ):
        worker = Worker(hf, ledger, provider)
        for message in filter(bytes.strip, sys.stdin.buffer):
            outcome, detail = worker.handle(message)
            print(f"{outcome:8} {detail}", flush=True)  # noqa: T201 - the program's output
            if outcome == "retry":
                status = os.EX_TEMPFAIL
    return status


if __name__ == "__main__":
    sys.exit(main())
