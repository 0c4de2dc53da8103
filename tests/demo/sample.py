"""The generator of the demo's sample messages.

A test checks that the committed file matches `generate_sample()`. To change the sample, edit this file and run `make generate`.
"""

from __future__ import annotations

import json
import random
import sys
from typing import Final

from holdfast_demo.provider.provider_rules import (
    BOUNCED_CUSTOMER,
    DECLINED_CUSTOMER,
    IN_DOUBT_CUSTOMER,
    PENDING_CUSTOMER,
    PENDING_FAILS_CUSTOMER,
)

_SEED: Final = 20
_CUSTOMERS: Final = 60
_PAYMENTS: Final = 120
_REFUNDS: Final = ((200, 200), (), (), (), (250,), (), (), (), (100, 300), (), (), ())
"""The partial refunds of consecutive payments, repeating."""
_TEST_CUSTOMERS: Final = {
    **dict.fromkeys((7, 24, 51, 83, 110), DECLINED_CUSTOMER),
    **dict.fromkeys((13, 29), PENDING_CUSTOMER),
    **dict.fromkeys((18, 64), PENDING_FAILS_CUSTOMER),
    **dict.fromkeys((34, 76), BOUNCED_CUSTOMER),
    42: IN_DOUBT_CUSTOMER,
}


def generate_sample() -> list[dict[str, object]]:
    """Return the sample's collect and partial refund messages, each of them twice."""
    rng = random.Random(_SEED)  # noqa: S311 - a sample, not a secret  # nosec B311
    orders: list[tuple[float, dict[str, object]]] = []
    for number in range(1, _PAYMENTS + 1):
        collect: dict[str, object] = {
            "payment_id": f"pay-{number:04d}",
            "customer": _TEST_CUSTOMERS.get(number, str(1000 + rng.randrange(_CUSTOMERS))),
            "action": "collect",
            "amount": rng.choice((499, 999, 1999, 2495, 4900, 12900)),
            "currency": rng.choice(("EUR", "EUR", "EUR", "USD", "GBP")),
        }
        place = rng.random() * 0.8
        orders.append((place, collect))
        for index, amount in enumerate(_REFUNDS[(number - 1) % len(_REFUNDS)], 1):
            refund = collect | {"action": "refund", "amount": amount, "refund_id": f"r{index}"}
            # These refunds overtake their charge, and come again while it is pending.
            spread = -0.02 if collect["customer"] == PENDING_CUSTOMER else 0.2
            orders.append((place + rng.random() * spread, refund))
    orders += [(place + rng.random() * 0.1, order) for place, order in orders]
    return [order for _, order in sorted(orders, key=lambda placed: placed[0])]


def sample_as_json_lines() -> str:
    return "".join(json.dumps(order, separators=(",", ":")) + "\n" for order in generate_sample())


if __name__ == "__main__":
    sys.stdout.write(sample_as_json_lines())
