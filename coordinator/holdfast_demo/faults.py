"""The demo's fault schedules: which fault interrupts a handler at which step, and which messages and webhooks are lost."""

from __future__ import annotations

import math
from collections import Counter
from enum import StrEnum
from itertools import cycle, product
from typing import TYPE_CHECKING, Final

if TYPE_CHECKING:
    import random
    from collections.abc import Collection, Mapping, Sequence

    from holdfast_demo.messages.message_store import Order
    from holdfast_demo.provider.provider_rules import Webhook

LAST_DUE_SHARE: Final = 0.5
"""Every fault becomes due before this fraction of the orders is done, so that enough orders remain to trigger the fault."""

LOST_ORDERS_MAX: Final = 4
LOST_ORDERS_SHARE: Final = 0.25
"""The largest fraction of an action's orders, rounded up, whose messages are lost. `LOST_ORDERS_MAX` caps their number."""

WEBHOOK_COPIES: Final = (0, 2, 1)
"""The number of deliveries of successive webhooks of one type, as a cycle: lost, duplicated, delivered once."""


class Step(StrEnum):
    """A point in a payment handler at which a fault can be injected. The value is shown to the user."""

    BEFORE_PROVIDER = "before the provider call"
    AFTER_PROVIDER = "after the provider call"
    AFTER_WRITE = "after the ledger write"
    BEFORE_LOOKUP = "before the lookup"
    AFTER_LOOKUP = "after the lookup"
    AFTER_RECOVERY_WRITE = "after booking what the lookup found"
    BEFORE_ACK = "before acknowledging the message"
    IN_WRITE = "in the ledger write"
    """The step inside the ledger write's thread, which cannot be cancelled; only the freeze is injected here."""


BODY_STEPS: Final = (Step.BEFORE_PROVIDER, Step.AFTER_PROVIDER, Step.AFTER_WRITE, Step.BEFORE_ACK)
RECOVERY_STEPS: Final = (Step.BEFORE_LOOKUP, Step.AFTER_LOOKUP, Step.AFTER_RECOVERY_WRITE)


class Fault(StrEnum):
    """A way to interrupt a handler."""

    EXCEPTION = "exception"
    CANCELLATION = "cancellation"
    SIGTERM = "SIGTERM"


class FaultSchedule:
    """A schedule that injects every kind of fault once at every step of the charge and refund handlers, given enough payments."""

    def __init__(
        self, orders: Mapping[str, int], steps: Sequence[Step], rng: random.Random
    ) -> None:
        """Choose at random when each fault is due. `orders` maps each action (collect, refund) to its number of orders."""
        pairs = list(product(steps, Fault))
        self._due = {
            (action, step, fault): int(rng.uniform(0, LAST_DUE_SHARE) * count)
            for action, count in sorted(orders.items())
            for step, fault in rng.sample(pairs, min(count, len(pairs)))
        }

    def take_due_fault(self, action: str, step: Step, done: int) -> Fault | None:
        """Remove and return a fault that is due at `step` after `done` orders of `action`, if there is one."""
        for fault in Fault:
            due = self._due.get((action, step, fault))
            if due is not None and due <= done:
                del self._due[action, step, fault]
                return fault
        return None


class LossSchedule:
    """A schedule that decides which webhooks are lost or duplicated, and which payment messages are lost in a worker crash.

    A payment whose message is lost gets no duplicate messages or webhooks either, so only `reconcile` can finish it.
    """

    def __init__(self, orders: Collection[Order], rng: random.Random) -> None:
        """Choose at random the charges and refunds in `orders` whose queue messages will be lost in a crash."""
        self.crash_steps: dict[Order, Step] = {}
        """The step at which the handler of each lost order crashes."""
        for action in ("collect", "refund"):
            candidates = sorted(each for each in orders if each.action == action)
            count = min(LOST_ORDERS_MAX, math.ceil(LOST_ORDERS_SHARE * len(candidates)))
            steps = cycle((Step.AFTER_PROVIDER, Step.BEFORE_PROVIDER))
            self.crash_steps.update(zip(rng.sample(candidates, count), steps, strict=False))
        self._first_indexes: dict[Order, int] = {}
        self._webhooks: Counter[str] = Counter()

    def is_lost_duplicate(self, order: Order, index: int) -> bool:
        """Return whether to drop the message at `index`. If the message of `order` is to be lost, so are its duplicates."""
        return order in self.crash_steps and self._first_indexes.setdefault(order, index) != index

    def draw_webhook_copies(self, webhook: Webhook) -> int:
        """Return how many copies of a webhook to deliver; 0 means that the webhook is lost."""
        if webhook.charge.order in self.crash_steps:
            return 0
        number = self._webhooks[webhook.type]
        self._webhooks[webhook.type] += 1
        return WEBHOOK_COPIES[number % len(WEBHOOK_COPIES)]
