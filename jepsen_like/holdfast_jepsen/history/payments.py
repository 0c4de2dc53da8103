"""The records that the payment workloads leave: ledger writes, orders, and the movements at the provider."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Final, Literal

PREFIX: Final = "payments/"
COLLECT: Final = "collect"
DECLINED: Final = "declined"
Answer = Literal["ok", "stale", "duplicate"]


@dataclass(frozen=True, slots=True)
class Write:
    """What the ledger decided, in the order of its decisions. `payment` empty: a floor was raised."""

    process: str
    key: str
    payment: str
    fence: int
    at: int
    answer: Answer


@dataclass(frozen=True, slots=True)
class Order:
    """One movement of money. `customer` is a lock key; `recoverable` selects the handler with `recover`."""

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
    """A charge or refund. `late`: its request arrived after a successor of its sender had searched for it in vain."""

    reference: str
    amount: int
    token: int
    late: bool = False
