"""The records of the payment workloads: ledger writes, orders, money movements, and the steps of a `payment` handler."""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import Final, Literal

PREFIX: Final = "payments/"
COLLECT: Final = "collect"
DECLINED: Final = "declined"
PENDING: Final = "pending"
REVERSED: Final = "reversed"
REVERSED_UNBOOKED: Final = "declined as reversed"
"""The decline that `book` receives if a payment is reversed before `book` has ever received that payment."""
NOT_FOUND: Final = "not_found"
UNKNOWN: Final = "unknown"
"""What `find` reads in the row of an order whose request may have gone out, and of which no event has arrived."""
IN_DOUBT: Final = "in doubt"
MISMATCH: Final = "payload mismatch"
NOT_DONE: Final = "not done"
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
    at: int | None
    """The time of the write, which the ledger of a live run does not record."""
    answer: Answer


@dataclass(frozen=True, slots=True)
class Order:
    """A request to collect or refund a payment.

    `customer` is the customer's lock key. If `recoverable` is set, the order goes to the handler with a `recover` callback, which
    asks the payment provider whether an interrupted attempt took effect. If `is_reconciled` is set too, that handler is a
    `payment` or uses the options of format level 8, and webhooks and reconcilers must finish the order without an operator.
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
    at: int | None = field(default=None, compare=False)


@dataclass(frozen=True, slots=True)
class Lookup:
    """A search for an order by the handler's `find` callback, which reached the provider at time `at`.

    `found` is empty if the search saw no trace of the order. `has_record` says whether Holdfast knew of an earlier attempt, and
    `lacks_proof` whether that attempt lost its lock or its end is forgotten, so that nothing shows whether it sent a request.
    """

    at: int
    token: int
    found: str
    has_record: bool = True
    lacks_proof: bool = False


@dataclass(frozen=True, slots=True)
class Send:
    """A request that a `payment` handler sent to the provider. The preceding lookup lasted from `began_at` to `decided_at`."""

    at: int
    token: int
    began_at: int
    decided_at: int
    is_webhook: bool = False


@dataclass(frozen=True, slots=True)
class Booking:
    """A call of the handler's `book` callback that reached the ledger. A paid outcome is recorded as the provider's reference."""

    at: int
    token: int
    began_at: int
    outcome: str
    is_committed: bool = True
    is_locked: bool = True
    is_known_to_provider: bool = False
    """Whether the provider had executed or queued a request of the order by then."""


@dataclass(frozen=True, slots=True)
class Answered:
    """The outcome that a caller got from a `payment` handler or from `settle`, in a call that began at `began_at`.

    `in_transaction` means that the call ran inside a database transaction, which has committed. `token` is that of the call's
    attempt if its `find` has returned, and otherwise 0.
    """

    at: int
    began_at: int
    outcome: str
    in_transaction: bool = False
    token: int = 0


type Event = Lookup | Send | Booking | Answered
