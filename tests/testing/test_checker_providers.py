"""Tests of `check_handler` with correct and faulty handlers modelled on PayPal, Adyen, Mollie and GoCardless.

Each faulty handler is a subclass of the most similar correct one.
"""

from __future__ import annotations

import operator
import sys
import uuid
import warnings
from contextlib import nullcontext
from dataclasses import dataclass, field
from types import ModuleType
from typing import TYPE_CHECKING, Any, ClassVar, NamedTuple

import msgspec
import pydantic
import pytest

import holdfast
from holdfast import UNKNOWN, Declined, Paid, Processing, Reversed, current_grant
from holdfast.testing import UnsafeHandler, check_handler

if TYPE_CHECKING:
    from collections.abc import Callable

pytestmark = pytest.mark.release

OTHER_ORDER = "another order"
PAID = ("COMPLETED", "Authorised", "paid", "confirmed")


@dataclass(frozen=True)
class Checkout:
    id: int
    token: str
    customer: str


Order = Checkout | str | int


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
    """A correct payment handler for a provider that can list a customer's payments."""

    statuses: tuple[str, ...] = ("paid",)
    needs_faults = False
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

    def collect(self, order: Order, customer: str, amount: int) -> Any:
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

    def check(self, hf: holdfast.Client, **keywords: Any) -> None:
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
            **keywords,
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
    needs_faults = True
    statuses: tuple[str, ...] = ("Authorised",)

    def collect(self, order: Order, customer: str, amount: int) -> Any:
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


@wrong("processing for ever.*UNKNOWN")
class AdyenTakesSilenceForProcessing(AdyenRedirect):
    def find(self, order: Any, customer: str, amount: int) -> Any:
        found = super().find(order, customer, amount)
        return Processing() if found is UNKNOWN else found


@wrong(OTHER_ORDER)
class AdyenFindsEventsByShopper(AdyenRedirect):
    def find(self, order: Any, customer: str, amount: int) -> Any:
        events = (each for each in self.rows.values() if each and each["customer"] == customer)
        return next(map(self.read, events), UNKNOWN if order in self.rows else None)


@right
class AdyenOnlyAcknowledges(Shop):
    def collect(self, order: Order, customer: str, amount: int) -> Any:
        self.send(order, customer, amount)
        return Processing()


# -- PayPal: an order is created and then captured, and is found only by PayPal's id


@right
class PayPal(Shop):
    needs_faults = True
    statuses = ("APPROVED",)

    def collect(self, order: Order, customer: str, amount: int) -> Any:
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


@wrong("processing for ever.*return None")
class PayPalTakesApprovedForProcessing(PayPal):
    def read_uncaptured(self, payment: dict[str, Any]) -> Any:
        return Processing()


@wrong("the provider has no money.*captured")
class PayPalTakesApprovedForPaid(PayPal):
    def read_uncaptured(self, payment: dict[str, Any]) -> Any:
        return Paid(payment["id"])


@wrong("disagree.*capture-tr_0.*one function")
class PayPalReturnsTwoKindsOfId(PayPal):
    def collect(self, order: Order, customer: str, amount: int) -> Any:
        return Paid(f"capture-{super().collect(order, customer, amount).reference}")


@right
class PayPalFindsByItsOwnToken(Shop):
    template = "payments/{order.id}/capture"
    arguments = (Checkout(1, "5O190127TN", "cus_1"), "cus_1", 1999)

    def look(self, order: Any, customer: str, amount: int) -> list[dict[str, Any]]:
        return [each for each in self.api.select() if self.matches(each["order"], order)]

    def matches(self, one: Checkout, other: Checkout) -> bool:
        return one.token == other.token


@wrong(OTHER_ORDER)
class PayPalFindsByPayer(PayPalFindsByItsOwnToken):
    def matches(self, one: Checkout, other: Checkout) -> bool:
        return one.customer == other.customer


# -- Mollie: a checkout page, and a list that has no filter for the shop's id


@right
class MollieExpires(Shop):
    statuses: tuple[str, ...] = ("open", "expired")


@right
class MollieStillWaits(Shop):
    statuses = ("open", "pending")


@wrong("processing for ever.*'expired'.*Declined")
class MollieMissesTheExpiry(MollieExpires):
    outcomes: ClassVar[dict[str, Any]] = {"failed": Declined("failed")}


@wrong("disagree.*Processing.*Declined")
class MollieFindsOpenAsDeclined(Shop):
    statuses = ("open", "paid")

    def find(self, order: Any, customer: str, amount: int) -> Any:
        found = super().find(order, customer, amount)
        return Declined("unpaid") if isinstance(found, Processing) else found


@wrong(f"{OTHER_ORDER}.*whole id")
class MollieFindsByCustomer(Shop):
    def look(self, order: Any, customer: str, amount: int) -> list[dict[str, Any]]:
        return self.api.select(customer=customer)


@wrong(OTHER_ORDER)
class MollieFindsByAmount(Shop):
    def look(self, order: Any, customer: str, amount: int) -> list[dict[str, Any]]:
        return [each for each in self.api.select() if each["amount"] == amount]


@wrong(OTHER_ORDER)
class MollieFindsTheLatest(Shop):
    def look(self, order: Any, customer: str, amount: int) -> list[dict[str, Any]]:
        return self.api.select()[-1:]


@wrong(OTHER_ORDER)
class MollieFindsByPrefix(Shop):
    arguments = (1, "cus_1", 1999)

    def look(self, order: Any, customer: str, amount: int) -> list[dict[str, Any]]:
        return [each for each in self.api.select() if f"Order {order}" in f"Order {each['order']}"]


class OneOrderApi(Api):
    def select(self, **fields: Any) -> list[dict[str, Any]]:
        return super().select()


@right
class FakeIgnoresTheFilter(Shop):
    def __init__(self) -> None:
        super().__init__()
        self.api = OneOrderApi(self.statuses)

    def look(self, order: Any, customer: str, amount: int) -> list[dict[str, Any]]:
        return self.api.select(order=order)


@right
class FakeKnowsOneOrder(Shop):
    def send(self, order: Any, customer: str, amount: int) -> dict[str, Any]:
        return super().send("o-1", customer, amount)


@right
class KeyEndsWithTheCustomer(Shop):
    template = "payments/{order}/{customer}"

    def look(self, order: Any, customer: str, amount: int) -> list[dict[str, Any]]:
        return [each for each in self.api.select() if each["order"] == order]


@right
class MollieRefund(Shop):
    template = "payments/{order.token}/refunds/{order.id}"
    arguments = (Checkout(1, "tr_7", "cus_1"), "cus_1", 1999)


@wrong(OTHER_ORDER)
class MollieFindsAnyRefundOfThePayment(MollieRefund):
    def look(self, order: Any, customer: str, amount: int) -> list[dict[str, Any]]:
        return [each for each in self.api.select() if each["order"].token == order.token]


# -- GoCardless: debits that bounce and are retried


@right
class GoCardlessRefuses(Shop):
    statuses = ("failed",)


@wrong("disagree.*Declined.*Processing")
class GoCardlessFindsFailureAsProcessing(GoCardlessRefuses):
    def find(self, order: Any, customer: str, amount: int) -> Any:
        return Processing() if self.look(order, customer, amount) else None


@wrong("disagree.*Declined.*Reversed")
class GoCardlessFindsFailureAsReversal(GoCardlessRefuses):
    def find(self, order: Any, customer: str, amount: int) -> Any:
        return Reversed() if self.look(order, customer, amount) else None


@wrong("the provider has no money.*Reversed")
class GoCardlessTakesABounceForADecline(Shop):
    statuses = ("confirmed", "failed")


@wrong("the provider has no money.*Reversed")
class GoCardlessMissesTheChargeback(Shop):
    statuses = ("confirmed", "charged_back")
    outcomes: ClassVar[dict[str, Any]] = {}


@right
class GoCardlessRetriesABouncedDebit(Shop):
    needs_faults = True
    statuses = ("confirmed", "charged_back", "submitted", "confirmed")


@right
class GoCardlessRetriesAFailedDebit(Shop):
    statuses = ("failed", "submitted", "confirmed")


@right
class GoCardlessReportsFailureAsReversal(Shop):
    statuses = ("submitted", "charged_back", "confirmed")


def shorten_search(monkeypatch: pytest.MonkeyPatch, *, needs_faults: bool) -> None:
    """Make `check_handler` skip its slowest scenarios, which `test_checker_verdicts.py` covers."""
    name = "_list_second_faults" if needs_faults else "_list_faults"
    monkeypatch.setattr(f"holdfast.testing.checker.search._Search.{name}", lambda *_: ())


@pytest.mark.parametrize("name", WRONG)
def test_wrong_handler_is_found(
    hf: holdfast.Client, monkeypatch: pytest.MonkeyPatch, name: str
) -> None:
    shop, message = WRONG[name]
    shorten_search(monkeypatch, needs_faults=shop.needs_faults and OTHER_ORDER not in message)
    with pytest.raises(UnsafeHandler, match=rf"\A.*({message})"):
        shop().check(hf)


@pytest.mark.parametrize("name", RIGHT)
def test_right_handler_passes(
    hf: holdfast.Client, monkeypatch: pytest.MonkeyPatch, name: str
) -> None:
    shorten_search(monkeypatch, needs_faults=RIGHT[name].needs_faults)
    RIGHT[name]().check(hf)


# -- the shapes of an order


class OrderTuple(NamedTuple):
    id: str
    customer: str


class OrderStruct(msgspec.Struct, frozen=True):
    id: uuid.UUID
    customer: str


class OrderModel(pydantic.BaseModel, frozen=True):
    id: str
    customer: str


@pytest.mark.parametrize("field_name", ["id", "customer"])
@pytest.mark.parametrize(
    "order",
    [
        OrderTuple("first", "c1"),
        OrderStruct(uuid.UUID(int=1), "c1"),
        OrderModel(id="o-1", customer="c1"),
    ],
    ids=type,
)
def test_other_order_is_invented_for_each_kind_of_argument(hf, monkeypatch, order, field_name):
    class Shaped(Shop):
        template, arguments = "payments/{order.id}", (order, "c1", 1999)

        def collect(
            self, order: OrderTuple | OrderStruct | OrderModel, customer: str, amount: int
        ) -> Any:
            return self.read(self.send(order, customer, amount))

        def look(self, order, customer, amount):
            read = operator.attrgetter(field_name)
            return [each for each in self.api.select() if read(each["order"]) == read(order)]

    shorten_search(monkeypatch, needs_faults=False)
    with nullcontext() if field_name == "id" else pytest.raises(UnsafeHandler, match=OTHER_ORDER):
        Shaped().check(hf)


# -- the errors of an SDK


@pytest.mark.parametrize(
    ("folder", "error", "given", "warns"),
    [
        ("site-packages", "ApiException", [], True),
        ("site-packages", "ApiException", [OSError("502")], False),
        ("site-packages", "GatewayTimeout", [], False),
        ("tests", "CardDeclined", [], False),
    ],
    ids=["undiscovered", "given", "discovered_in_a_submodule", "plain_fake"],
)
def test_check_warns_only_of_an_sdk_whose_errors_are_unknown(
    hf, monkeypatch, folder, error, given, warns
):
    module = ModuleType(f"acme_{error}.client")
    module.__file__ = f"/{folder}/acme/client.py"
    monkeypatch.setitem(sys.modules, module.__name__, module)
    vars(module)["Api"] = Api
    source = f"class {error}(Exception): ...\nclass Client(Api):\n    def create(*args, **it): return Api.create(*args, **it)"
    exec(source, vars(module))  # noqa: S102 - the test's own SDK
    shop = Shop()
    shop.api = module.Client(shop.statuses)
    shorten_search(monkeypatch, needs_faults=False)
    with warnings.catch_warnings(record=True, action="always") as caught:
        shop.check(hf, errors=given)
    assert [(each.filename, "errors=[" in str(each.message)) for each in caught] == [
        (__file__, True)
    ] * warns
