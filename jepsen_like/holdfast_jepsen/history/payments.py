"""The records of the payment workloads: ledger writes, orders, and money movements at the payment provider."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Final, Literal

PREFIX: Final = "payments/"
COLLECT: Final = "collect"
DECLINED: Final = "declined"
PENDING: Final = "pending"
Answer = Literal["ok", "stale", "duplicate"]


@dataclass(frozen=True, slots=True)
class Write:
    """A write to the test ledger under a fencing token, with the ledger's response.

    If `payment` is empty, the write books nothing and only makes the ledger reject lower tokens for the key.
    """

    process: str
    key: str
    payment: str
    fence: int
    at: int
    answer: Answer


@dataclass(frozen=True, slots=True)
class Order:
    """A request to collect or refund a payment.

    `customer` is the customer's lock key. If `recoverable` is set, the order goes to the handler with a `recover` callback, which
    asks the payment provider whether an interrupted attempt took effect. If `is_reconciled` is set too, that handler uses the
    options of format level 8, and webhooks and reconcilers must finish the order without an operator.
    """

    payment: str
    action: str
    customer: str
    amount: int
    recoverable: bool
    is_reconciled: bool = False

    @property
    def key(self) -> str:
        """Return the lock key under which the order is executed once and its result is stored."""
        return f"{PREFIX}{self.payment}/{self.action}"


@dataclass(frozen=True, slots=True)
class Movement:
    """A charge or refund that the mock payment provider executed.

    `late` is set if its request was delayed, and arrived after the next lock holder had checked the provider and found nothing.
    """

    reference: str
    amount: int
    token: int
    late: bool = False
