"""The services that all payment workers share: the order queue, the simulated payment provider and the product's ledger.

Requests and responses are plain data. They travel over the simulated network, or over a socket in a test on real processes.
"""

from __future__ import annotations

import math
from collections import Counter
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any, Final, Literal

import msgspec

from holdfast.fencing import Stale
from holdfast_jepsen.checker import payments as checker
from holdfast_jepsen.history.payments import COLLECT, Order
from holdfast_jepsen.rng import Rng
from holdfast_jepsen.units import MILLISECOND
from holdfast_jepsen.workload.once.orders import OrderQueue
from holdfast_jepsen.workload.once.provider import Behaviour, Provider

if TYPE_CHECKING:
    from collections.abc import Callable, Mapping

    from holdfast_jepsen.workload.parameters import WorkloadParameters

CURRENCY: Final = "EUR"
BOOKED: Final = "booked"


@dataclass(frozen=True, slots=True)
class Request:
    """A payment worker's request to the order queue, the payment provider or the ledger.

    `text` depends on `action`: the idempotency key for `execute`, the lock key that `token` fences for `book`, and the handler's
    outcome for `acknowledge`.
    """

    action: Literal["take", "execute", "search", "book", "acknowledge"]
    order: Order | None = None
    token: int = 0
    text: str = ""


@dataclass(frozen=True, slots=True)
class Delivery:
    """An order delivered to a worker, with the probability that the worker injects a fault at each step of handling it."""

    order: Order
    fault_rate: float


class Backend:
    """Serves the workers' requests to the order queue, payment provider and ledger, and records the outcomes for the checker."""

    def __init__(self, mix: WorkloadParameters, seed: int, now: Callable[[], int]) -> None:
        from holdfast_ledger import Ledger  # SQLAlchemy is slow to import, and few runs need it

        lease_ns = mix.ttl_ms[0] * MILLISECOND
        self.queue = OrderQueue(mix.keys, Rng(seed, "orders"), redelivery_ns=2 * lease_ns)
        self.provider = Provider(Behaviour((0, lease_ns, math.inf)), Rng(seed, "provider"))
        self.fault_rate = 0.0
        self.worker_faults: Counter[tuple[str, str]] = Counter()
        """The number of injected worker faults, by kind and step."""
        self._now = now
        self._ledger = Ledger("sqlite://")
        self._outcomes: dict[str, list[str]] = {}
        self._altered_outcomes: dict[str, list[str]] = {}
        self._is_open = True

    def handle(self, request: Request) -> str:
        """Process one request atomically and return the response."""
        if request.action == "take":
            delivery = Delivery(self.queue.take(self._now()), self.fault_rate)
            return msgspec.json.encode(delivery).decode()
        order = request.order
        assert order is not None
        match request.action:
            case "execute":
                return self.provider.execute(order, request.text, request.token, self._now())
            case "search":
                return self.provider.search(order, request.token)
            case "book":
                return self._book(order, request.text, request.token)
            case "acknowledge":
                self._acknowledge(order, request.text)
                return ""

    def reconcile(self, order: Order, token: int) -> str:
        """Find out, as an operator would, whether the payment provider executed an order, and if so book it in the ledger.

        `token` is the fencing token of the attempt whose outcome is unknown.

        Returns:
            The provider's reference, or an empty string if no money moved.
        """
        reference = self.provider.search(order, token + 1)
        if reference:
            self._book(order, order.customer, self._ledger.floor(order.customer) or token)
        return reference

    def stop_orders(self) -> list[Order]:
        """Stop publishing the refunds and altered copies that follow finished orders, and return all orders created so far."""
        self._is_open = False
        return list(self.queue.orders.values())

    def audit(self, closed: Mapping[str, str]) -> checker.Audit:
        """Check the payment provider's records against the ledger, the workers' outcomes and the cluster's state of each order.

        `closed` maps each order key that the cluster refuses to grant again to the reason: `done`, or `in_doubt` (outcome unknown).
        """
        from holdfast_ledger import Unbalanced

        audit = checker.check(
            checker.Evidence(
                order,
                movements=self.provider.movements.get(key, ()),
                idempotency_keys=self.provider.idempotency_keys.get(key, ()),
                booked=self._booked_amount(order),
                closed=closed.get(key),
                outcomes=self._outcomes.get(key, ()),
                altered_outcomes=self._altered_outcomes.get(key, ()),
                unchecked_repeats=self.provider.unchecked_repeats.get(key, ()),
            )
            for key, order in self.queue.orders.items()
        )
        audit.counts.update(self.provider.counts)
        try:
            self._ledger.check_balanced()
        except Unbalanced as error:
            audit.violations.append(str(error))
        return audit

    def close(self) -> None:
        """Close the ledger."""
        self._ledger.close()

    def _book(self, order: Order, key: str, fence: int) -> str:
        from holdfast_ledger import Duplicate, NotCaptured, RefundRefused

        row: dict[str, Any] = {
            "payment": order.payment,
            "customer": order.customer,
            "amount": order.amount,
            "currency": CURRENCY,
            "fence": fence,
        }
        try:
            if order.action == COLLECT:
                self._ledger.capture(key, **row)
            else:
                self._ledger.refund(key, **row, refund_id=order.action)
        except Duplicate:
            return BOOKED
        except (Stale, NotCaptured, RefundRefused) as refusal:
            return str(refusal)
        return BOOKED

    def _booked_amount(self, order: Order) -> int | None:
        if order.action == COLLECT:
            row = self._ledger.payment(order.payment)
        else:
            row = self._ledger.payment(order.payment, "refund", refund_id=order.action)
        return None if row is None else row.amount

    def _acknowledge(self, order: Order, outcome: str) -> None:
        self.queue.acknowledge(order)
        if order != self.queue.orders[order.key]:
            self._altered_outcomes.setdefault(order.key, []).append(outcome)
            return
        outcomes = self._outcomes.setdefault(order.key, [])
        if self._is_open and checker.references([outcome]) and not checker.references(outcomes):
            self.queue.follow_up(order)
        outcomes.append(outcome)
