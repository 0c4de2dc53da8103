"""The steps of a handler, the faults that interrupt it, and the schedule that pairs them."""

from __future__ import annotations

from enum import StrEnum
from itertools import product
from typing import TYPE_CHECKING, Final

if TYPE_CHECKING:
    import random
    from collections.abc import Mapping, Sequence

LAST_DUE_SHARE: Final = 0.5
"""Fraction of the orders by which every fault is due, leaving the remaining orders to trigger it."""


class Step(StrEnum):
    """A point between two effects of a handler. The value is shown to the user."""

    BEFORE_PROVIDER = "before the provider call"
    AFTER_PROVIDER = "after the provider call"
    AFTER_WRITE = "after the ledger write"
    BEFORE_LOOKUP = "in recover, before the lookup"
    AFTER_LOOKUP = "in recover, after the lookup"
    AFTER_RECOVERY_WRITE = "in recover, after the ledger write"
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
    """Schedules each fault once at each step of each action, but no more faults than the action has orders."""

    def __init__(
        self, orders: Mapping[str, int], steps: Sequence[Step], rng: random.Random
    ) -> None:
        """Draw the schedule. `orders` has the number of orders of each action."""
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
