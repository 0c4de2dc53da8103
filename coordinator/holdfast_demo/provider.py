"""The rules and the books of the simulated payment provider.

The provider knows nothing of locks, fences or the ledger. It executes every request whose idempotency key it does not remember.
Time is passed in as `now`, in seconds. `provider_server` serves it over HTTP.
"""

from __future__ import annotations

from collections import Counter, OrderedDict
from dataclasses import dataclass, field
from typing import Final

from holdfast_demo.message_store import Message, Order

IDEMPOTENCY_KEY_TTL_SECONDS: Final = 0.2
"""How long an idempotency key is remembered. It is shorter than the queue's retry delay, as after a long outage."""

TIMEOUT_EVERY: Final = 8
"""The provider executes every nth charge and every nth refund but drops the response."""

TIMEOUTS_MAX: Final = 100
"""Maximum dropped responses per run, because each one stalls a worker."""

DECLINED_CUSTOMER: Final = "test-declined"
"""Like a test card: every charge of this customer is declined."""

IN_DOUBT_CUSTOMER: Final = "test-in-doubt"
"""Like a test card: the first charge of each payment of this customer times out, and every lookup of it fails."""

TEST_CUSTOMERS: Final = (DECLINED_CUSTOMER, IN_DOUBT_CUSTOMER)


class Declined(Exception):
    """The provider refused the request. No money moved."""


class LookupFailed(Exception):
    """The provider cannot say whether it executed an order."""


@dataclass
class ProviderStatement:
    """The provider's books: every movement of money, every declined request, and the number of dropped responses."""

    movements: list[Message] = field(default_factory=list)
    declined: list[Message] = field(default_factory=list)
    timeouts: int = 0


class Provider:
    """Executes charges and refunds, and records them in `statement`."""

    def __init__(self) -> None:
        self.statement = ProviderStatement()
        self._keys: OrderedDict[str, tuple[float, str]] = OrderedDict()
        self._references: dict[Order, str] = {}
        self._refundable: Counter[str] = Counter()
        self._executed: Counter[str] = Counter()
        self._unsearchable: set[Order] = set()

    def execute_order(self, request: Message, idempotency_key: str, now: float) -> str | None:
        """Move the money and return its reference, or None if the response is to be dropped. Raises `Declined`."""
        while self._keys and next(iter(self._keys.values()))[0] <= now:
            self._keys.popitem(last=False)
        if idempotency_key in self._keys:
            return self._keys[idempotency_key][1]
        if reason := self._reason_to_decline(request):
            self.statement.declined.append(request)
            raise Declined(reason)
        self.statement.movements.append(request)
        reference = f"psp-{len(self.statement.movements)}"
        self._keys[idempotency_key] = (now + IDEMPOTENCY_KEY_TTL_SECONDS, reference)
        self._references[request.order] = reference
        sign = 1 if request.action == "collect" else -1
        self._refundable[request.payment] += sign * request.amount
        self._executed[request.action] += 1
        if request.customer == IN_DOUBT_CUSTOMER and request.order not in self._unsearchable:
            self._unsearchable.add(request.order)
        elif (
            self._executed[request.action] % TIMEOUT_EVERY
            or self.statement.timeouts >= TIMEOUTS_MAX
        ):
            return reference
        self.statement.timeouts += 1
        return None

    def find_reference(self, order: Order) -> str | None:
        """Return the reference of an executed order, or None. Raises `LookupFailed`."""
        if order in self._unsearchable:
            raise LookupFailed(f"the provider cannot look up {order}")
        return self._references.get(order)

    def _reason_to_decline(self, request: Message) -> str | None:
        if request.customer == DECLINED_CUSTOMER:
            return "card declined"
        if request.action == "refund" and request.amount > self._refundable[request.payment]:
            return "the refund exceeds what is left of the charge"
        return None
