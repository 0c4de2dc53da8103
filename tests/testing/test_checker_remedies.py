"""Tests that `check_handler` gives each mistake its own remedy, and that the handler passes once it follows that remedy.

Each class has one mistake, and does what the remedy says if `is_mended` is true.
"""

from __future__ import annotations

import asyncio
import contextlib
import re
import uuid
from typing import Any

import pytest

import holdfast
from holdfast import UNKNOWN, Declined, Paid, Reversed, current_grant
from holdfast.testing import UnsafeHandler
from testing.fake_shop import PaymentShop, ProviderError

pytestmark = pytest.mark.slow


class Wallet:
    """Books with a balance and marks. Each method is one transaction."""

    def __init__(self):
        self.balance = 0
        self.marks = set()

    def mark(self, name):
        self.marks.add(name)

    def add(self, amount):
        self.balance += amount

    def add_once(self, name, amount):
        if name not in self.marks:
            self.marks.add(name)
            self.balance += amount


class WalletShop(PaymentShop):
    """A correct handler that books in a `Wallet`."""

    remedy: str
    """A pattern that the finding must contain. The finding may name `resend_for=0` only if the pattern does."""
    resend_for = 3600

    def __init__(self, *, is_mended):
        super().__init__()
        self.is_mended = is_mended
        self.wallet = Wallet()

    def reset(self):
        super().reset()
        self.wallet.balance = 0
        self.wallet.marks.clear()

    def credit(self, amount):
        self.wallet.add_once("paid", amount)

    def undo(self, amount, outcome):
        if isinstance(outcome, Reversed) and "paid" in self.wallet.marks:
            self.wallet.add_once("undone", -amount)

    def book(self, order, amount, outcome):
        if isinstance(outcome, Paid):
            self.credit(amount)
        else:
            self.undo(amount, outcome)

    def guard(self, hf):
        return contextlib.nullcontext()

    def decorate(self, hf):
        def collect(order: str, amount: int) -> Any:
            with self.guard(hf):
                return self.collect(order, amount)

        async def collect_async(order: str, amount: int) -> Any:
            async with self.guard(hf):
                await asyncio.sleep(0)
                return self.collect(order, amount)

        async def find_async(order, amount):
            return self.find(order, amount)

        async def book_async(order, amount, outcome):
            self.book(order, amount, outcome)

        options = {"resend_for": self.resend_for, **self.options}
        if isinstance(hf, holdfast.AsyncClient):
            decorate = hf.payment(self.template, find=find_async, book=book_async, **options)
            return decorate(collect_async)
        return hf.payment(self.template, find=self.find, book=self.book, **options)(collect)

    def list_bookings(self):
        return [self.wallet.balance] if self.wallet.balance else []

    def check(self, given):
        super().check(given, books=self.wallet, bookings=self.list_bookings)


# -- bookings


class CreditsAgain(WalletShop):
    remedy = "idempotent"

    def credit(self, amount):
        if self.is_mended:
            super().credit(amount)
        else:
            self.wallet.add(amount)


class ReversesAgain(WalletShop):
    remedy = "idempotent"
    statuses = ("paid", "bounced")

    def undo(self, amount, outcome):
        if self.is_mended:
            super().undo(amount, outcome)
        elif "paid" in self.wallet.marks:
            self.wallet.add(-amount)


class MarksAndThenCredits(WalletShop):
    remedy = "half a booking.*one transaction"

    def credit(self, amount):
        if self.is_mended:
            super().credit(amount)
        elif "paid" not in self.wallet.marks:
            self.wallet.mark("paid")
            self.wallet.add(amount)


class CreditsAndThenMarks(WalletShop):
    remedy = "idempotent.*one transaction"

    def credit(self, amount):
        if self.is_mended:
            super().credit(amount)
        elif "paid" not in self.wallet.marks:
            self.wallet.add(amount)
            self.wallet.mark("paid")


class ReversesWhatItNeverBooked(WalletShop):
    remedy = "Reverse only a payment that is in the books"
    statuses = ("processing", "paid", "bounced")

    def undo(self, amount, outcome):
        if self.is_mended:
            super().undo(amount, outcome)
        elif isinstance(outcome, Reversed):
            self.wallet.add_once("undone", -amount)


class RaisesForAReversalAfterThreeUnseenChanges(WalletShop):
    remedy = "Reverse only a payment that is in the books"
    statuses = ("processing", "declined", "paid", "bounced")

    def undo(self, amount, outcome):
        if isinstance(outcome, Declined):
            self.wallet.mark("declined")
        elif not (self.wallet.marks or self.is_mended):
            raise LookupError("the order has no row")
        super().undo(amount, outcome)


# -- swallowed errors


class BookSwallowsErrors(WalletShop):
    remedy = "TimeoutError of books.add_once was caught in book. Re-raise"

    def credit(self, amount):
        try:
            super().credit(amount)
        except TimeoutError:
            if self.is_mended:
                raise


class FindSwallowsErrors(WalletShop):
    remedy = "provider.lookup was caught in find. Re-raise"

    def look(self, order):
        try:
            return super().look(order)
        except ProviderError:
            if self.is_mended:
                raise
            return None


class BodySwallowsErrors(WalletShop):
    remedy = "provider.charge was caught in the handler. Re-raise"

    def collect(self, order, amount):
        try:
            return super().collect(order, amount)
        except ProviderError:
            if self.is_mended:
                raise
        return Declined("failed")


# -- double charges


class SendsRandomKeys(WalletShop):
    remedy = "idempotency keys differed.*Send current_grant.*resend_for=0"

    def send(self, order, amount):
        key = current_grant().idempotency_key if self.is_mended else str(uuid.uuid4())
        return self.provider.charge(order, amount, key)


class NumbersTheKeysOfItsRetries(WalletShop):
    remedy = "idempotency keys differed.*unchanged"

    def send(self, order, amount):
        key = current_grant().idempotency_key
        with contextlib.suppress(TimeoutError):
            return self.provider.charge(order, amount, key)
        return self.provider.charge(order, amount, key if self.is_mended else f"{key}-2")


class ResendsToAProviderWithoutKeys(WalletShop):
    remedy = "same idempotency key.*no idempotency keys, pass resend_for=0"
    has_keys = False

    @property
    def resend_for(self):
        return 0 if self.is_mended else 3600


class RetriesAtAProviderWithoutKeys(ResendsToAProviderWithoutKeys):
    remedy = "saw no idempotency key.*remove the retry from the handler, and pass resend_for=0"

    def send(self, order, amount):
        if not self.is_mended:
            with contextlib.suppress(TimeoutError):
                return self.provider.charge(order, amount)
        return self.provider.charge(order, amount)


class TakesSilenceForNoPayment(WalletShop):
    remedy = "find missed a payment.*return UNKNOWN"
    has_keys = False
    resend_for = 0

    def send(self, order, amount):
        self.wallet.mark("sent")
        charge = super().send(order, amount)
        self.wallet.mark("answered")
        return charge

    def find(self, order, amount):
        if "answered" in self.wallet.marks:
            return super().find(order, amount)
        return UNKNOWN if self.is_mended and "sent" in self.wallet.marks else None


# -- refunds that are booked first


class RefundShop(WalletShop):
    """A correct handler that books the amount under two further locks before it calls the provider."""

    options = {"lock": "accounts/{order}"}  # noqa: RUF012 - never changed

    def guard(self, hf):
        self.key = current_grant().idempotency_key
        return hf.lock("customers/1234", ttl=20)

    def is_refundable(self):
        return "undone" not in self.wallet.marks

    def send(self, order, amount):
        return self.provider.charge(order, amount, self.key)

    def collect(self, order, amount):
        if not self.is_refundable():
            return Declined("not refundable")
        self.credit(amount)
        return super().collect(order, amount)

    def undo(self, amount, outcome):
        super().undo(amount, Reversed())


class KeepsADeclinedRefund(RefundShop):
    remedy = "let book undo that when it gets Declined"
    statuses = ("processing", "paid", "bounced")

    def undo(self, amount, outcome):
        if self.is_mended or isinstance(outcome, Reversed):
            super().undo(amount, outcome)


class CountsItsOwnRefundAgainstTheLimit(RefundShop):
    remedy = "Let its precondition accept what an earlier attempt"

    def is_refundable(self):
        return super().is_refundable() and (self.is_mended or not self.wallet.balance)


IN_THE_GATE = (
    CreditsAgain,
    MarksAndThenCredits,
    ReversesWhatItNeverBooked,
    SendsRandomKeys,
    CountsItsOwnRefundAgainstTheLimit,
)
IN_A_RELEASE = (
    ReversesAgain,
    CreditsAndThenMarks,
    RaisesForAReversalAfterThreeUnseenChanges,
    BookSwallowsErrors,
    FindSwallowsErrors,
    BodySwallowsErrors,
    NumbersTheKeysOfItsRetries,
    ResendsToAProviderWithoutKeys,
    RetriesAtAProviderWithoutKeys,
    TakesSilenceForNoPayment,
    KeepsADeclinedRefund,
)


@pytest.fixture(params=["blocking", pytest.param("async", marks=pytest.mark.release)])
def client(request, hf, production):
    return hf if request.param == "blocking" else holdfast.connect(production)


@pytest.mark.parametrize(
    "shop",
    [*IN_THE_GATE, *(pytest.param(each, marks=pytest.mark.release) for each in IN_A_RELEASE)],
)
def test_mistake_gets_its_own_remedy(client, shop):
    with pytest.raises(UnsafeHandler) as raised:
        shop(is_mended=False).check(client)
    problem = raised.value.problem
    assert re.search(shop.remedy, problem), str(raised.value)
    assert ("resend_for=0" in problem) == ("resend_for=0" in shop.remedy)


@pytest.mark.release
@pytest.mark.parametrize("shop", IN_THE_GATE + IN_A_RELEASE)
def test_handler_that_follows_the_remedy_passes(client, shop):
    shop(is_mended=True).check(client)


@pytest.mark.release
def test_refund_that_is_booked_before_its_request_passes(hf):
    RefundShop(is_mended=True).check(hf)
