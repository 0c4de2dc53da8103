"""Process orders from standard input, one JSON object per line, and print what the queue must do with each."""

import os
import sys

import msgspec
from handlers import HANDLERS, OtherAmount, hf, ledger
from orders import decode_order

import holdfast
from holdfast_ledger import CaptureRefused, Duplicate, RefundRefused

NEEDS_A_PERSON = (
    msgspec.DecodeError,
    UnicodeDecodeError,
    holdfast.PayloadMismatch,
    OtherAmount,
    CaptureRefused,
    Duplicate,
    RefundRefused,
)


def handle(message: bytes) -> tuple[str, str]:
    """Process one delivery, and return its outcome with Stripe's id or the reason.

    Acknowledge `done`, `declined` and `pending`. Deliver `retry` again, and set `review` aside for a person.
    """
    try:
        order = decode_order(message)
        outcome = HANDLERS[type(order)](order)
    except Exception as error:  # noqa: BLE001 - the queue must be told what to do after any error
        action = "review" if isinstance(error, NEEDS_A_PERSON) else "retry"
        return action, f"{type(error).__name__}: {' '.join(str(error).split())}"
    match outcome:
        case holdfast.Paid(reference):
            return "done", reference
        case holdfast.Declined(reason) | holdfast.Reversed(reason):
            return "declined", reason
        case _:
            return "pending", "Stripe will decide later"


def main() -> int:
    """Run until the input ends. Return 75 if an order must be delivered again, otherwise 0."""
    status = os.EX_OK
    for message in filter(bytes.strip, sys.stdin.buffer):
        outcome, detail = handle(message)
        print(f"{outcome:8} {detail}", flush=True)  # noqa: T201 - the program's output
        if outcome == "retry":
            status = os.EX_TEMPFAIL
    return status


if __name__ == "__main__":
    with hf, ledger:
        sys.exit(main())
