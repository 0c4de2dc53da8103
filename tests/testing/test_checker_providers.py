"""`check_handler` with handlers modelled on PayPal, Adyen, Mollie and GoCardless. Each wrong one extends its nearest right one."""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Any, ClassVar

import pytest

import holdfast
from holdfast import UNKNOWN, Declined, Paid, Processing, Reversed, current_grant
from holdfast.testing import UnsafeHandler, check_handler

if TYPE_CHECKING:
    from collections.abc import Callable

pytestmark = pytest.mark.slow

PAID = ("COMPLETED", "Authorised", "paid", "confirmed")


@dataclass
class Api:
    """A provider whose payments go through `statuses`, one for each `advance`."""

    statuses: tuple[str, ...]
    payments: dict[str, dict[str, Any]] = field(default_factory=dict)

    def create(self, key: str, **fields: Any) -> dict[str, Any]:
        new = {"id": f"tr_{len(self.payments)}", "status": self.statuses[0], "step": 0}
        return dict(self.payments.setdefault(key, new | fields))

    def capture(self, payment: str) -> dict[str, Any]:
        (found,) = (each for each in self.payments.values() if each["id"] == payment)
        found["status"] = "COMPLETED"
        return dict(found)

    def select(self, **fields: Any) -> list[dict[str, Any]]:
        return [dict(each) for each in self.payments.values() if fields.items() <= each.items()]

    def advance(self) -> None:
        for each in self.payments.values():
            each["step"] += 1
            each["status"] = self.statuses[each["step"]]


class Shop:
    """A right handler for a provider that lists a customer's payments."""

    statuses: tuple[str, ...] = ("paid",)
    template = "payments/{order}/collect"
    arguments: tuple[Any, ...] = ("o-1", "cus_1", 1999)
    outcomes: ClassVar[dict[str, Any]] = {
        "failed": Declined("failed"),
        "expired": Declined("expired"),
        "Refused": Declined("Refused"),
        "charged_back": Reversed(),
    }

    def __init__(self) -> None:
        self.api = Api(self.statuses)
        self.rows: dict[Any, Any] = {}
        self.booked: dict[tuple[Any, str], int] = {}

    def reset(self) -> None:
        for each in (self.api.payments, self.rows, self.booked):
            each.clear()

    def later(self) -> None:
        self.api.advance()

    def read(self, payment: dict[str, Any]) -> Any:
        if payment["status"] in PAID:
            return Paid(payment["id"])
        return self.outcomes.get(payment["status"], Processing(action="https://pay.example/1"))

    def send(self, order: Any, customer: str, amount: int) -> dict[str, Any]:
        key = current_grant().idempotency_key
        return self.api.create(key, order=order, customer=customer, amount=amount)

    def look(self, order: Any, customer: str, amount: int) -> list[dict[str, Any]]:
        return [each for each in self.api.select(customer=customer) if each["order"] == order]

    def collect(self, order: Any, customer: str, amount: int) -> Any:
        return self.read(self.send(order, customer, amount))

    def find(self, order: Any, customer: str, amount: int) -> Any:
        return next(map(self.read, self.look(order, customer, amount)), None)

    def book(self, order: Any, customer: str, amount: int, outcome: holdfast.Outcome) -> None:
        if not isinstance(outcome, Declined):  # as a ledger does, under a unique key
            self.booked.setdefault((order, type(outcome).__name__), amount)

    def list_bookings(self) -> list[int]:
        return [
            it for (order, _), it in self.booked.items() if (order, "Reversed") not in self.booked
        ]

    def decorate(self, hf: holdfast.Client) -> Any:
        return hf.payment(self.template, find=self.find, book=self.book, resend_for=3000)(
            self.collect
        )

    def check(self, hf: holdfast.Client) -> None:
        check_handler(
            self.decorate(hf),
            lambda handler: handler(*self.arguments),
            provider=self.api,
            reset=self.reset,
            charges=lambda: [
                it["amount"] for it in self.api.payments.values() if it["status"] in PAID
            ],
            bookings=self.list_bookings,
            later=[self.later] * (len(self.statuses) - 1),
            pays=any(each in (*PAID, "APPROVED") for each in self.statuses),
        )


WRONG: dict[str, tuple[type[Shop], str]] = {}
RIGHT: dict[str, type[Shop]] = {}


def wrong(message: str) -> Callable[[type[Shop]], type[Shop]]:
    def register(shop: type[Shop]) -> type[Shop]:
        WRONG[shop.__name__] = shop, message
        return shop

    return register


def right(shop: type[Shop]) -> type[Shop]:
    RIGHT[shop.__name__] = shop
    return shop


# -- Adyen: no lookup, and results by webhook


@right
class AdyenCard(Shop):
    statuses: tuple[str, ...] = ("Authorised",)

    def collect(self, order: Any, customer: str, amount: int) -> Any:
        self.rows.setdefault(order, None)
        payment = self.send(order, customer, amount)
        if not isinstance(outcome := self.read(payment), Processing):
            self.rows[order] = payment
        return outcome

    def later(self) -> None:
        super().later()
        self.rows |= {each["order"]: dict(each) for each in self.api.payments.values()}

    def find(self, order: Any, customer: str, amount: int) -> Any:
        if order not in self.rows:
            return None
        return UNKNOWN if self.rows[order] is None else self.read(self.rows[order])


@right
class AdyenRedirect(AdyenCard):
    statuses = ("RedirectShopper", "Authorised")


@wrong("a decline, although money has moved|moves money twice")
class AdyenTakesSilenceForNoPayment(AdyenCard):
    def find(self, order: Any, customer: str, amount: int) -> Any:
        return self.rows.get(order) and self.read(self.rows[order])


@wrong("does not send a new payment")
class AdyenNeverKnows(AdyenCard):
    def find(self, order: Any, customer: str, amount: int) -> Any:
        return UNKNOWN


@wrong("never finishes")
class AdyenIgnoresEvents(AdyenRedirect):
    def find(self, order: Any, customer: str, amount: int) -> Any:
        return UNKNOWN if order in self.rows else None


# -- PayPal: an order is created and then captured, and is found only by PayPal's id


@right
class PayPal(Shop):
    statuses = ("APPROVED",)

    def collect(self, order: Any, customer: str, amount: int) -> Any:
        self.rows.setdefault(order, None)
        self.rows[order] = self.send(order, customer, amount)["id"]
        return self.read(self.api.capture(self.rows[order]))

    def find(self, order: Any, customer: str, amount: int) -> Any:
        if self.rows.get(order) is None:
            return UNKNOWN if order in self.rows else None
        (payment,) = self.api.select(id=self.rows[order])
        return (
            self.read_uncaptured(payment) if payment["status"] == "APPROVED" else self.read(payment)
        )

    def read_uncaptured(self, payment: dict[str, Any]) -> Any:
        return None


# -- GoCardless: debits that bounce and are retried


@right
class GoCardlessRetriesABouncedDebit(Shop):
    statuses = ("confirmed", "charged_back", "submitted", "confirmed")


@right
class GoCardlessRetriesAFailedDebit(Shop):
    statuses = ("failed", "submitted", "confirmed")


@right
class GoCardlessReportsFailureAsReversal(Shop):
    statuses = ("submitted", "charged_back", "confirmed")


@pytest.mark.parametrize("name", WRONG)
def test_wrong_handler_is_found(hf: holdfast.Client, name: str) -> None:
    shop, message = WRONG[name]
    with pytest.raises(UnsafeHandler, match=rf"\A.*({message})"):
        shop().check(hf)


@pytest.mark.parametrize("name", RIGHT)
def test_right_handler_passes(hf: holdfast.Client, name: str) -> None:
    RIGHT[name]().check(hf)
