"""Tests of `check_handler` with each form of handler, fake and ledger, and with arguments that would make it vacuous."""

from __future__ import annotations

import asyncio
import functools
import importlib
import logging
import sqlite3
import sys
from contextlib import closing, suppress
from types import ModuleType, SimpleNamespace
from typing import TYPE_CHECKING, Any
from unittest import mock

import pytest

import holdfast
from holdfast import Declined, Paid, current_grant
from holdfast.testing import UnsafeHandler, check_handler
from testing.fake_shop import AMOUNT, Charge, OnceShop, PaymentShop, Provider, to_outcome

if TYPE_CHECKING:
    from collections.abc import AsyncIterator, Callable


class Appending(PaymentShop):
    def add_row(self, order: str, amount: int) -> None:
        self.rows.append((order, amount))


class NestedAsyncSdk:
    """Has its methods one attribute deep, as in `api.charges.create`."""

    class Charges:
        def __init__(self, shop: PaymentShop) -> None:
            self._shop = shop

        async def create(self, order: str, amount: int, key: str | None) -> Charge:
            await asyncio.sleep(0)
            return self._shop.provider.charge(order, amount, key)

        def search(self, order: str) -> Any:
            return asyncio.to_thread(self._shop.provider.lookup, order)

    def __init__(self, shop: PaymentShop) -> None:
        self.charges = self.Charges(shop)


def check_async_payment(client: holdfast.AsyncClient, *, has_key: bool) -> None:
    shop = PaymentShop()
    api = NestedAsyncSdk(shop)

    async def find(order: str, amount: int) -> holdfast.Outcome | None:
        charge = await api.charges.search(order)
        return charge and to_outcome(charge)

    @client.payment("payments/{order}", find=find, book=shop.book, resend_for=3600)
    async def collect(order: str, amount: int) -> holdfast.Outcome:
        key = current_grant().idempotency_key if has_key else None
        return to_outcome(await api.charges.create(order, amount, key))

    shop.check(collect, provider=api)


@pytest.fixture
async def async_hf(production: str) -> AsyncIterator[holdfast.AsyncClient]:
    async with holdfast.connect(production, timeout=1) as client:
        yield client


# -- the report


def test_failure_lists_the_shortest_story_and_restores_every_patch(hf: holdfast.Client) -> None:
    shop = Appending()
    handler = shop.decorate(hf)
    function = handler.__holdfast_once__
    state, methods, body = vars(hf), dict(vars(Provider)), function.body
    with pytest.raises(UnsafeHandler) as raised:
        shop.check(handler)
    assert str(raised.value).splitlines() == [
        "PaymentShop.collect books twice: charges() is [1999], and bookings() is [1999, 1999]. Make the booking idempotent.",
        "  1. The handler is called.",
        "  2. find returns None.",
        "  3. provider.charge in the handler moves money.",
        "  4. The handler returns Paid(reference='ch_0').",
        "  5. book gets Paid(reference='ch_0').",
        "  6. The bookings become [1999].",
        "  7. The worker is killed after book ends.",
        "  8. 2 minutes later, the handler is called again.",
        "  9. find returns Paid(reference='ch_0').",
        "  10. book gets Paid(reference='ch_0').",
        "  11. The bookings become [1999, 1999].",
        "  12. The call returns Paid(reference='ch_0').",
    ]
    assert vars(hf) is state
    assert dict(vars(Provider)) == methods
    assert function.body == body
    assert function.prepare_lookup(("o-1", AMOUNT), {}, any_digest=False).function is function
    assert not logging.getLogger("holdfast").disabled


# -- handlers


@pytest.mark.slow
def test_async_handler_is_checked_from_a_blocking_test(production: str) -> None:
    client = holdfast.connect(production)
    check_async_payment(client, has_key=True)
    with pytest.raises(UnsafeHandler, match=r"(?s)twice.*provider\.charges\.create"):
        check_async_payment(client, has_key=False)


@pytest.mark.release
async def test_async_handler_is_checked_inside_a_loop(async_hf: holdfast.AsyncClient) -> None:
    with pytest.raises(UnsafeHandler, match="moves money twice"):
        check_async_payment(async_hf, has_key=False)


@pytest.mark.release
async def test_blocking_handler_is_checked_inside_a_loop(hf: holdfast.Client) -> None:
    OnceShop().check(hf)


@pytest.mark.slow
def test_bound_method_under_a_decorator_is_checked_without_it(hf: holdfast.Client) -> None:
    shop = Appending()

    def traced(function: Callable[..., object]) -> Callable[..., object]:
        return functools.wraps(function)(lambda *_: pytest.fail("the decorator has run"))

    class Service:
        def find(self, order: str, amount: int) -> Any:
            return shop.find(order, amount)

        def book(self, order: str, amount: int, outcome: holdfast.Outcome) -> None:
            shop.book(order, amount, outcome)

        @traced
        @hf.payment("payments/{order}", find=find, book=book, resend_for=60)
        def collect(self, order: str, amount: int) -> Any:
            return shop.collect(order, amount)

    with pytest.raises(UnsafeHandler, match="books twice"):
        shop.check(Service().collect)


@pytest.mark.slow
def test_lock_that_the_handler_takes_goes_to_the_simulated_cluster(hf: holdfast.Client) -> None:
    class Locking(PaymentShop):
        def add_row(self, order: str, amount: int) -> None:
            with hf.lock("stock"):
                super().add_row(order, amount)

    Locking().check(hf)


@pytest.mark.slow
def test_killed_handler_has_no_further_effect(hf: holdfast.Client) -> None:
    class ActsAfterDeath(PaymentShop):
        def collect(self, order: str, amount: int) -> Any:
            try:
                return super().collect(order, amount)
            except Exception:
                raise
            except BaseException:  # noqa: BLE001 - only a kill comes here
                if self.provider.charges:
                    self.rows += [(order, 1), (order, 2)]
                self.provider.charge(order, amount)
                return Declined("killed")

    ActsAfterDeath().check(hf)


# -- fakes


def as_module(charge: Any, lookup: Any) -> Any:
    module = ModuleType(__name__)
    vars(module).update(charge=charge, lookup=lookup)
    return module


def as_mock(charge: Any, lookup: Any) -> Any:
    return mock.Mock(**{"charge.side_effect": charge, "lookup.side_effect": lookup})


def as_class(charge: Any, lookup: Any) -> Any:
    return type("Api", (), {"charge": staticmethod(charge), "lookup": staticmethod(lookup)})


def as_lazy(kind: Any) -> Any:
    def build(charge: Any, lookup: Any) -> Any:
        return type("Api", (), {"v1": kind(lambda _: as_class(charge, lookup)())})()

    return build


@pytest.mark.slow
@pytest.mark.parametrize(
    "build",
    [
        SimpleNamespace,
        pytest.param(as_module, marks=pytest.mark.release),
        as_mock,
        pytest.param(as_class, marks=pytest.mark.release),
        pytest.param(as_lazy(property), marks=pytest.mark.release),
        pytest.param(as_lazy(functools.cached_property), marks=pytest.mark.release),
    ],
    ids=["namespace", "module", "mock", "class", "property", "cached_property"],
)
def test_calls_of_each_kind_of_fake_are_made_late(hf: holdfast.Client, build: Any) -> None:
    class Routed(PaymentShop):
        def send(self, order: str, amount: int) -> Any:
            return (api.v1 if "v1" in dir(api) else api).charge(order, amount)

    shop = Routed()
    api = build(
        charge=lambda *given: shop.provider.charge(*given),  # noqa: PLW0108 - `reset` replaces it
        lookup=lambda order: shop.provider.lookup(order),  # noqa: PLW0108 - `reset` replaces it
    )
    finding = r"(?s)moves money twice.*\.charge in the handler raises"
    with pytest.raises(UnsafeHandler, match=finding):
        shop.check(hf, provider=api)


@pytest.mark.release
def test_lazily_exported_class_and_error_of_stripe_are_used(hf: holdfast.Client) -> None:
    import stripe

    class Transport(stripe.HTTPClient):
        name = "fake"

        def request(self, method: str, url: str, headers: Any, *_: Any, **__: Any) -> Any:
            charge = shop.provider.charge("o-1", AMOUNT, headers["Idempotency-Key"])
            return f'{{"object": "payment_intent", "id": "{charge.id}"}}', 200, {}

    class Declining(PaymentShop):
        def collect(self, order: str, amount: int) -> Any:
            key = current_grant().idempotency_key
            try:
                return Paid(stripe.PaymentIntent.create(api_key="test", idempotency_key=key).id)
            except stripe.StripeError:
                return Declined("error")

    shop = Declining()
    story = r"PaymentIntent\.create in the handler raises APIConnectionError after"
    with (
        mock.patch.multiple(stripe, default_http_client=Transport(), enable_telemetry=False),
        pytest.raises(UnsafeHandler, match=story),
    ):
        shop.check(hf, provider=stripe)


@pytest.mark.slow
def test_given_error_is_injected(hf: holdfast.Client) -> None:
    class Hiccup(Exception):
        pass

    class Declining(PaymentShop):
        def collect(self, order: str, amount: int) -> Any:
            try:
                return super().collect(order, amount)
            except Hiccup:
                return Declined("hiccup")

    with pytest.raises(UnsafeHandler, match="raises Hiccup after"):
        Declining().check(hf, errors=[Hiccup()])


@pytest.mark.release
@pytest.mark.parametrize(("package", "base"), [("requests", "Timeout"), ("aiohttp", "ClientError")])
def test_errors_of_an_imported_http_client_are_injected(hf, monkeypatch, package, base):
    monkeypatch.setitem(globals(), package, module := importlib.import_module(package))

    class Declining(PaymentShop):
        def collect(self, order, amount):
            with suppress(getattr(module, base)):
                return super().collect(order, amount)
            return Declined("error")

    with pytest.raises(UnsafeHandler, match="a decline, although money has moved"):
        Declining().check(hf)


# -- books


def test_booking_in_a_task_that_is_not_awaited_is_found(production):
    class Hurried(PaymentShop):
        async def collect(self, order, amount):
            return super().collect(order, amount)

        async def book(self, order, amount, outcome):
            asyncio.get_running_loop().call_soon(super().book, order, amount, outcome)

    with pytest.raises(UnsafeHandler, match="does not await"):
        Hurried().check(holdfast.connect(production))


@pytest.mark.slow
def test_booking_in_two_calls_is_interrupted_between_them(hf: holdfast.Client) -> None:
    class Books:
        def mark(self, order: str) -> bool:
            is_new = order not in marked
            marked.add(order)
            return is_new

    class MarksFirst(PaymentShop):
        def reset(self) -> None:
            super().reset()
            marked.clear()

        def add_row(self, order: str, amount: int) -> None:
            if books.mark(order):
                self.rows.append((order, amount))

    books, marked = Books(), set[str]()
    with pytest.raises(UnsafeHandler, match=r"after books\.mark|books\.mark in book raises"):
        MarksFirst().check(hf, books=books)


@pytest.mark.slow
def test_sqlite_books_of_the_calling_thread_pass(hf: holdfast.Client) -> None:
    class InSqlite(PaymentShop):
        def reset(self) -> None:
            super().reset()
            db.executescript("DROP TABLE IF EXISTS paid; CREATE TABLE paid (id UNIQUE, amount)")

        def book(self, order: str, amount: int, outcome: holdfast.Outcome) -> None:
            if isinstance(outcome, Paid):
                with db:
                    db.execute("INSERT OR IGNORE INTO paid VALUES (?, ?)", (order, amount))

    with closing(sqlite3.connect(":memory:")) as db:
        InSqlite().check(
            hf, books=db, bookings=lambda: [row[0] for row in db.execute("SELECT amount FROM paid")]
        )


@pytest.mark.slow
def test_session_commits_after_each_call_and_rolls_back_after_a_kill(hf: holdfast.Client) -> None:
    from sqlalchemy import create_engine, text
    from sqlalchemy.orm import scoped_session, sessionmaker

    engine = create_engine("sqlite://")
    session = scoped_session(sessionmaker(engine))

    class InSession(OnceShop):
        options = {"transaction": session}  # noqa: RUF012

        def reset(self) -> None:
            super().reset()
            session.execute(text("DROP TABLE IF EXISTS paid"))
            session.execute(text("CREATE TABLE paid (id UNIQUE, amount)"))
            session.commit()

        def add_row(self, order: str, amount: int) -> None:
            row = {"id": order, "amount": amount}
            session.execute(text("INSERT OR IGNORE INTO paid VALUES (:id, :amount)"), row)

    try:
        InSession().check(
            hf, bookings=lambda: session.scalars(text("SELECT amount FROM paid")).all()
        )
    finally:
        session.remove()
        engine.dispose()


# -- checks that would prove nothing


MISUSES: dict[str, tuple[Callable[[PaymentShop, Any], dict[str, Any]], str]] = {
    "other_provider": (lambda *_: {"provider": SimpleNamespace()}, "outside any call of provider"),
    "reset_does_nothing": (lambda *_: {"reset": list}, "after reset"),
    "reset_keeps_the_keys": (
        lambda shop, _: {
            "reset": lambda: (shop.rows.clear(), shop.provider.charges.clear()),
            "later": (),
        },
        "reset must undo all",
    ),
    "books_read_the_provider": (
        lambda shop, _: {"bookings": lambda: shop.provider.list_paid()},  # noqa: PLW0108 - `reset` replaces it
        "not the provider",
    ),
    "charges_read_the_books": (
        lambda shop, _: {"charges": lambda: [amount for _, amount in shop.rows]},
        "let charges read the fake",
    ),
    "readers_read_nothing": (lambda *_: {"charges": list, "bookings": list}, "has no money"),
    "bookings_read_nothing": (lambda *_: {"bookings": list}, "books that differ"),
    "reader_counts": (lambda *_: {"charges": int}, "return a list"),
    "pays_is_wrong": (lambda *_: {"pays": False}, "although pays is False"),
    "call_takes_nothing": (lambda *_: {"call": lambda: None}, "one parameter"),
    "call_calls_nothing": (lambda *_: {"call": lambda _: None}, "calls its argument once"),
    "call_uses_the_real_handler": (
        lambda _, handler: {"call": lambda _: handler("o-1", AMOUNT)},
        "the real handler",
    ),
    "errors_are_classes": (lambda *_: {"errors": [OSError]}, "takes instances"),
}


@pytest.mark.parametrize("name", MISUSES)
def test_wrong_argument_fails_with_a_remedy(hf: holdfast.Client, name: str) -> None:
    shop, (change, message) = PaymentShop(), MISUSES[name]
    handler = shop.decorate(hf)
    with pytest.raises((TypeError, ValueError, UnsafeHandler), match=message):
        shop.check(handler, **change(shop, handler))


def test_fake_that_declines_needs_pays_false(hf: holdfast.Client) -> None:
    shop = type("Declining", (PaymentShop,), {"statuses": ("declined",)})()
    with pytest.raises(ValueError, match="charges stays empty"):
        shop.check(hf, pays=True)
    with pytest.raises(ValueError, match="no call of provider"):
        shop.check(hf, provider=sys.flags)


def test_undecorated_function_is_refused() -> None:
    with pytest.raises(TypeError, match="pass the decorated function"):
        check_handler(print, print, provider=None, reset=list, charges=list, bookings=list)


@pytest.mark.slow
def test_lookup_that_bypasses_the_provider_is_refused(hf: holdfast.Client) -> None:
    class Peeking(PaymentShop):
        def look(self, order: str) -> Charge | None:
            return next(iter(self.provider.charges), None)

    with pytest.raises(ValueError, match="find finds the payment without a call of provider"):
        Peeking().check(hf)
