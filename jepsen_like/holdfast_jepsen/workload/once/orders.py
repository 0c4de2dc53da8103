"""A message queue that generates payment orders and delivers each of them at least twice."""

from __future__ import annotations

from dataclasses import dataclass, replace
from typing import TYPE_CHECKING, Final

from holdfast_jepsen.history.payments import COLLECT, Order

if TYPE_CHECKING:
    from holdfast_jepsen.rng import Rng

REFUNDS: Final = ("refund-1", "refund-2")
"""Two partial refunds of the same amount, which only their ids distinguish."""
DELIVERY_WINDOW: Final = 3
"""The number of visible messages from which a delivery is drawn. It is small, so that duplicates run concurrently."""
RECOVERABLE_SHARE: Final = 0.7
"""The share of orders whose handler has a `recover` function."""
ALTERED_SHARE: Final = 0.3
"""Share of the finished orders that are sent again with another amount."""


@dataclass(frozen=True, slots=True)
class Receipt:
    """The result of a payment handler: the provider's reference for the charge or refund."""

    reference: str

    def __bool__(self) -> bool:
        # Results such as None and 0 are false too, and `once` must not take them for a missing result.
        return False


@dataclass(slots=True, eq=False)
class _Message:
    order: Order
    visible_at: int = 0


class OrderQueue:
    """Creates orders on demand, and redelivers a message until it is acknowledged."""

    def __init__(self, customers: tuple[str, ...], rng: Rng, *, redelivery_ns: int) -> None:
        self.orders: dict[str, Order] = {}
        """Every order by key, with its original amount."""
        self._customers = customers
        self._rng = rng
        self._redelivery_ns = redelivery_ns
        self._messages: list[_Message] = []

    def take(self, now: int) -> Order:
        """Return the order of a random visible message, and hide that message until it is due for redelivery."""
        while len(visible := [m for m in self._messages if m.visible_at <= now]) < DELIVERY_WINDOW:
            customer, amount = self._rng.choice(self._customers), self._rng.between(300, 9_000)
            self._publish(f"p{len(self.orders) + 1}", COLLECT, customer, amount)
        message = self._rng.choice(visible[:DELIVERY_WINDOW])
        message.visible_at = now + self._redelivery_ns
        return message.order

    def acknowledge(self, order: Order) -> None:
        """Remove one delivered message of the order."""
        for message in self._messages:
            if message.order == order and message.visible_at:
                self._messages.remove(message)
                return

    def follow_up(self, order: Order) -> None:
        """Publish a finished order's follow-up messages: refunds if it was a charge, and sometimes a copy with another amount."""
        if order.action == COLLECT:
            for action in REFUNDS:
                self._publish(order.payment, action, order.customer, order.amount // 3)
        if self._rng.chance(ALTERED_SHARE):
            self._messages.append(_Message(replace(order, amount=order.amount + 1)))

    def _publish(self, payment: str, action: str, customer: str, amount: int) -> None:
        order = Order(payment, action, customer, amount, self._rng.chance(RECOVERABLE_SHARE))
        self.orders[order.key] = order
        self._messages += [_Message(order), _Message(order)]
