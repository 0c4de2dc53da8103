"""A fake provider and the books of a shop, for the tests of `payment`."""

from __future__ import annotations

from dataclasses import dataclass, field
from datetime import timedelta
from typing import Any

import pytest

import holdfast
from holdfast import Paid

PAID = Paid("ch_1")
KEY = "payments/p"
OPERATOR = {"operator": "on-call", "reason": "checked with the provider"}


@dataclass
class Shop:
    """`send` makes the next of `responses` the provider's `status`. Each step first raises the next of its errors, if any."""

    responses: list[Any] = field(default_factory=list)
    status: Any = None
    errors: dict[str, list[BaseException]] = field(default_factory=dict)
    sent: list[str] = field(default_factory=list)
    lookups: int = 0
    booked: list[holdfast.Outcome] = field(default_factory=list)

    def fail(self, step: str, *errors: BaseException) -> None:
        """Make `find`, `request`, `response` or `book` fail, by default once with a timeout."""
        self.errors.setdefault(step, []).extend(errors or [TimeoutError()])

    def _pass(self, step: str) -> None:
        if self.errors.get(step):
            raise self.errors[step].pop(0)

    def send(self, payment: str, amount: int) -> Any:
        self.sent.append(holdfast.current_grant().idempotency_key)
        self._pass("request")
        self.status = self.responses.pop(0) if self.responses else PAID
        self._pass("response")
        return self.status

    def find(self, payment: str, amount: int) -> Any:
        self.lookups += 1
        self._pass("find")
        return self.status

    def book(self, payment: str, amount: int, outcome: holdfast.Outcome) -> None:
        assert holdfast.current_grant().remaining() > 0
        self._pass("book")
        self.booked.append(outcome)

    @property
    def options(self) -> dict[str, Any]:
        return {"find": self.find, "book": self.book, "resend_for": timedelta(hours=23)}


class Site:
    """A shop whose client is replaced whenever time passes, so that no lease needs renewing."""

    def __init__(self, cluster):
        self.cluster, self.shop, self.options = cluster, Shop(), {}
        self.hf = cluster.connect_sync()

    @property
    def handler(self):
        return self.hf.payment("payments/{payment}", **self.shop.options | self.options)(
            self.shop.send
        )

    def call(self):
        return self.handler("p", 5)

    def fail_call(self, step):
        self.shop.fail(step)
        with pytest.raises(TimeoutError):
            self.call()

    def settle(self):
        return self.hf.settle(self.handler, "p", 5)

    def reconcile(self, **options):
        return [each.outcome for each in self.hf.reconcile(self.handler, **options).keys]

    def advance(self, seconds):
        self.hf.close()
        self.cluster.advance_sync(seconds)
        self.hf = self.cluster.connect_sync()

    @property
    def closed(self):
        return self.hf.read_lock(KEY).closed
