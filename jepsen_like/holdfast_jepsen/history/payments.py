"""The records of the payment workloads: ledger writes, orders, and money movements at the payment provider."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Final, Literal

PREFIX: Final = "payments/"
COLLECT: Final = "collect"
DECLINED: Final = "declined"
Answer = Literal["ok", "stale", "duplicate"]


@dataclass(frozen=True, slots=True)
class Write:
    """A fenced write to the ledger and the ledger's response. An empty `payment` means that it only raised the fence floor."""

    process: str
    key: str
    payment: str
    fence: int
    at: int
    answer: Answer


@dataclass(frozen=True, slots=True)
class Order:
    """A request to collect or refund a payment. `customer` is a lock key; `recoverable` selects the handler that has `recover`."""

    payment: str
    action: str
    customer: str
    amount: int
    recoverable: bool

    @property
    def key(self) -> str:
        """Return the key of the order's done record."""
        return f"{PREFIX}{self.payment}/{self.action}"


@dataclass(frozen=True, slots=True)
class Movement:
    """A charge or refund that the payment provider executed.

    `late` is set if the request arrived after a later lock holder had searched for the movement and not found it.
    """

    reference: str
    amount: int
    token: int
    late: bool = False
