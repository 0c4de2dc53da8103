"""A fake payment provider, a fake ledger, and correct payment handlers whose parts a test can replace."""

from __future__ import annotations

from dataclasses import dataclass, field
from datetime import timedelta
from typing import TYPE_CHECKING, Any

import holdfast
from holdfast import NOT_DONE, Declined, Paid, Pending, Processing, Reversed, current_grant
from holdfast.testing import check_handler

if TYPE_CHECKING:
    from collections.abc import Callable

AMOUNT = 1999
WINDOW = timedelta(hours=23)


class ProviderError(Exception):
    pass


class CardDeclined(ProviderError):
    pass


class GatewayTimeout(ProviderError):
    """The provider's own timeout error, which does not inherit from `TimeoutError`."""


class RateLimited(ProviderError):
    """The provider's rejection of a single request because of a rate limit."""


@dataclass
class Charge:
    id: str
    order: str
    amount: int
    status: str


@dataclass
class Provider:
    """A fake payment provider. Each `advance` moves its charges to the next of `statuses` and forgets idempotency keys."""

    statuses: tuple[str, ...] = ("paid",)
    has_keys: bool = True
    charges: list[Charge] = field(default_factory=list)
    replies: dict[str, Charge] = field(default_factory=dict)

    def charge(self, order: str, amount: int, key: str | None = None) -> Charge:
        if key in self.replies:
            return self.replies[key]
        self.charges.append(
            made := Charge(f"ch_{len(self.charges)}", order, amount, self.statuses[0])
        )
        if key is not None and self.has_keys:
            self.replies[key] = made
        return made

    def lookup(self, order: str) -> Charge | None:
        return next((each for each in self.charges if each.order == order), None)

    def advance(self) -> None:
        self.replies.clear()
        for each in self.charges:
            each.status = self.statuses[
                min(self.statuses.index(each.status) + 1, len(self.statuses) - 1)
            ]

    def list_paid(self) -> list[int]:
        return [each.amount for each in self.charges if each.status == "paid"]


def to_outcome(charge: Charge) -> holdfast.Outcome:
    outcomes: dict[str, holdfast.Outcome] = {
        "paid": Paid(charge.id),
        "declined": Declined("no_funds"),
        "processing": Processing(),
        "bounced": Reversed(),
    }
    return outcomes[charge.status]


class Shop:
    """The shared parts of the `once` and `payment` test handlers. A subclass overrides one part to plant a mistake."""

    statuses: tuple[str, ...] = ("paid",)
    has_keys = True

    def __init__(self) -> None:
        self.provider = Provider(self.statuses, self.has_keys)
        self.rows: list[tuple[str, int]] = []

    def reset(self) -> None:
        self.provider = Provider(self.statuses, self.has_keys)
        self.rows.clear()

    def send(self, order: str, amount: int) -> Charge:
        return self.provider.charge(order, amount, current_grant().idempotency_key)

    def look(self, order: str) -> Charge | None:
        return self.provider.lookup(order)

    def add_row(self, order: str, amount: int) -> None:
        if (order, amount) not in self.rows:
            self.rows.append((order, amount))

    def decorate(self, hf: Any) -> Callable[..., object]:
        raise NotImplementedError

    def call(self, handler: Callable[..., object]) -> object:
        return handler("o-1", AMOUNT)

    def check(self, given: Any, **changes: Any) -> None:
        """Run `check_handler` on a handler, or on the handler that `decorate` builds for a client."""
        keywords: dict[str, Any] = {
            "call": self.call,
            "provider": self.provider,
            "reset": self.reset,
            "charges": lambda: self.provider.list_paid(),  # noqa: PLW0108 - `reset` replaces it
            "bookings": lambda: [amount for _, amount in self.rows],
            "later": [lambda: self.provider.advance()] * max(1, len(self.statuses) - 1),  # noqa: PLW0108
            "pays": "paid" in self.statuses,
        }
        is_client = isinstance(given, holdfast.Client | holdfast.AsyncClient)
        check_handler(self.decorate(given) if is_client else given, **keywords | changes)


class PaymentShop(Shop):
    """A shop with a correct `payment` handler."""

    template = "payments/{order}/collect"
    options: dict[str, Any] = {}  # noqa: RUF012 - never changed

    def collect(self, order: str, amount: int) -> Any:
        return to_outcome(self.send(order, amount))

    def find(self, order: str, amount: int) -> Any:
        charge = self.look(order)
        return None if charge is None else to_outcome(charge)

    def book(self, order: str, amount: int, outcome: holdfast.Outcome) -> None:
        if isinstance(outcome, Paid):
            self.add_row(order, amount)
        elif isinstance(outcome, Reversed):
            self.rows.clear()

    def decorate(self, hf: Any) -> Any:
        options = {"find": self.find, "book": self.book, "resend_for": WINDOW} | self.options
        return hf.payment(self.template, **options)(self.collect)


class OnceShop(Shop):
    """A shop with a correct `once` handler."""

    options: dict[str, Any] = {}  # noqa: RUF012 - never changed

    def finish(self, charge: Charge) -> Any:
        if charge.status == "declined":
            raise CardDeclined
        if charge.status == "processing":
            raise Pending
        self.add_row(charge.order, charge.amount)
        return charge.id

    def collect(self, order: str, amount: int) -> Any:
        return self.finish(self.send(order, amount))

    def recover(self, order: str, amount: int) -> Any:
        charge = self.look(order)
        return NOT_DONE if charge is None else self.finish(charge)

    def decorate(self, hf: Any) -> Any:
        options = {"recover": self.recover, "verify": True, "keep": True, "final": CardDeclined}
        return hf.once("payments/{order}/collect", **options | self.options)(self.collect)
