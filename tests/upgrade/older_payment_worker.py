"""A `payment` handler for the client of 0.3.0, whose source is in PYTHONPATH: `older_payment_worker.py ADDRESS ORDER...`.

For each order and each possible answer of `find`, it calls the handler, `settle` and `reconcile`. It prints as JSON which outcomes
the calls returned, and what the handler sent or booked.
"""

from __future__ import annotations

import contextlib
import json
import os
import sys

import holdfast
from holdfast import Declined, Paid, Processing, Reversed

AMOUNT = 5


def main(address, *orders):
    is_older = holdfast.__file__.startswith(os.environ["PYTHONPATH"])
    assert is_older, f"{holdfast.__file__} is not of an earlier release"
    effects, returned, answers = [], {order: set() for order in orders}, []

    def find(order, amount):
        return Paid(f"ch-{order}") if answers[-1] is Paid else answers[-1]

    def book(order, amount, outcome):
        effects.append(f"booked {order}")

    with holdfast.connect_sync(address, timeout=60.0) as client:

        @client.payment("payments/{order}", find=find, book=book, resend_for=3_600)
        def collect(order, amount):
            effects.append(f"sent {order}")
            return Paid("again")

        for answer in (None, Processing(), Declined("no_funds"), Paid, Reversed()):
            answers.append(answer)
            for order in orders:
                with contextlib.suppress(holdfast.InDoubt):
                    returned[order].add(type(collect(order, AMOUNT)).__name__)
                with contextlib.suppress(holdfast.InDoubt):
                    returned[order].add(type(client.settle(collect, order, AMOUNT)).__name__)
            client.reconcile(collect, older_than=0)
    outcomes = {order: sorted(each) for order, each in returned.items() if each}
    sys.stdout.write(json.dumps({"effects": effects, "returned": outcomes}))


if __name__ == "__main__":
    main(*sys.argv[1:])
