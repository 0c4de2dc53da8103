"""A message queue that generates payment orders, delivers each of them at least twice, and carries the provider's webhooks."""

from __future__ import annotations

from collections import Counter
from dataclasses import dataclass, field, replace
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
UNRETURNED_SHARE: Final = 0.5
"""The share of the reconciled orders whose two messages are never redelivered, even after a failed delivery."""
EARLY_WEBHOOK_SHARE: Final = 0.15
"""The share of the reconciled orders for which a webhook comes before the provider has a payment."""
WEBHOOK_COPIES: Final = (0, 0, 0, 1, 2)
"""The choices of how often a webhook is sent: it may be lost or repeated."""
CHANGE_WEBHOOK_COPIES: Final = (0, 2, 3)
"""The choices of how often the webhook of a changed outcome is sent. Repeats race with lookups that lag behind the change."""


@dataclass(frozen=True, slots=True)
class Receipt:
    """The result of a payment handler: the provider's reference for the charge or refund."""

    reference: str

    def __bool__(self) -> bool:
        # Results such as None and 0 are false too, and `once` must not take them for a missing result.
        return False


@dataclass(frozen=True, slots=True)
class Message:
    """An order to execute or, if `is_webhook` is set, the provider's notice that it has news of the order."""

    order: Order
    is_webhook: bool = False
    is_replay: bool = field(default=False, compare=False)
    """Whether the message is sent again because the store has lost records."""


@dataclass(slots=True, eq=False)
class _Entry:
    message: Message
    is_redelivered: bool = True
    visible_at: int = 0


class OrderQueue:
    """A queue that creates orders on demand, and redelivers unacknowledged messages unless they are marked for one delivery."""

    def __init__(self, customers: tuple[str, ...], rng: Rng, *, redelivery_ns: int) -> None:
        self.orders: dict[str, Order] = {}
        """Every order by key, with its original amount."""
        self.is_reconciled = False
        """Whether new orders must be finished by webhooks and `reconcile`, without an operator."""
        self.counts: Counter[str] = Counter()
        self._customers = customers
        self._rng = rng
        self._redelivery_ns = redelivery_ns
        self._entries: list[_Entry] = []
        self._altered_share = ALTERED_SHARE

    def take(self, now: int) -> Message:
        """Return a random visible message, and hide it until it is due for redelivery."""
        while len(visible := [e for e in self._entries if e.visible_at <= now]) < DELIVERY_WINDOW:
            self._publish(self.create_collect())
        entry = self._rng.choice(visible[:DELIVERY_WINDOW])
        entry.visible_at = now + self._redelivery_ns
        if not entry.is_redelivered:
            self.counts["messages that never return"] += 1
            self._entries.remove(entry)
        return entry.message

    def acknowledge(self, message: Message) -> None:
        """Remove one delivered copy of the message."""
        for entry in self._entries:
            if entry.message == message and entry.visible_at:
                self._entries.remove(entry)
                return

    def create_collect(self) -> Order:
        """Create the order for a new payment, without publishing it."""
        customer, amount = self._rng.choice(self._customers), self._rng.between(300, 9_000)
        return self._create_order(f"p{len(self.orders) + 1}", COLLECT, customer, amount)

    def follow_up(self, order: Order, *, is_refundable: bool = True) -> None:
        """Publish a finished order's follow-up messages: refunds if it was a charge, and sometimes a copy with another amount."""
        if order.action == COLLECT and is_refundable:
            for action in REFUNDS:
                refund = self._create_order(
                    order.payment, action, order.customer, order.amount // 3
                )
                self._publish(refund)
        if self._rng.chance(self._altered_share):
            self._entries.append(_Entry(Message(replace(order, amount=order.amount + 1))))

    def stop_altering(self) -> None:
        """Remove the queued duplicates whose amount differs from their order's amount, and stop publishing such duplicates."""
        self._altered_share = 0.0
        self._entries = [
            each
            for each in self._entries
            if each.message.order == self.orders[each.message.order.key]
        ]

    def replay(self, messages: list[Message]) -> None:
        """Publish old messages again, ahead of all other messages. A replayed message is not redelivered after a failure."""
        self._entries[:0] = [_Entry(each, is_redelivered=False) for each in messages]

    def publish_webhook(self, order: Order, *, is_change: bool = False) -> bool:
        """Publish a random number of copies of an order's webhook. Return False for zero copies, which simulate a lost webhook.

        The copies go ahead of all other messages, so that they race with the handler that is executing the order.
        """
        copies = self._rng.choice(CHANGE_WEBHOOK_COPIES if is_change else WEBHOOK_COPIES)
        self.counts["webhooks sent" if copies else "webhooks lost"] += copies or 1
        self._entries[:0] = [_Entry(Message(order, is_webhook=True)) for _ in range(copies)]
        return copies > 0

    def _create_order(self, payment: str, action: str, customer: str, amount: int) -> Order:
        recoverable = self.is_reconciled or self._rng.chance(RECOVERABLE_SHARE)
        order = Order(payment, action, customer, amount, recoverable, self.is_reconciled)
        self.orders[order.key] = order
        return order

    def _publish(self, order: Order) -> None:
        if order.is_reconciled and self._rng.chance(EARLY_WEBHOOK_SHARE):
            self._entries.append(_Entry(Message(order, is_webhook=True)))
        is_redelivered = not (order.is_reconciled and self._rng.chance(UNRETURNED_SHARE))
        self._entries += [_Entry(Message(order), is_redelivered) for _ in range(2)]
