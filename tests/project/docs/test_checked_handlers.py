"""Tests that the Python `payment` handlers of the guides pass `check_handler`."""

from __future__ import annotations

from contextlib import ExitStack
from typing import Any

import pytest
from money_programs import run_in_shop
from page_handlers import call, find_handlers, read_pages
from sqlalchemy import StaticPool, create_engine, text
from sqlalchemy.orm import scoped_session, sessionmaker

import holdfast
from holdfast.testing import check_handler
from holdfast_ledger import Ledger

PAGES = read_pages()
ORDER = {"payment": "p-1", "customer": "1234", "amount": 1999, "currency": "EUR"}

PAYS = ("succeeded",)
DECLINES = ("failed",)
PAYS_AFTER_A_DECLINE = ("failed", "succeeded")
BOUNCES = ("processing", "succeeded", "returned")

CHECKED_HERE = {
    ("examples/recipes/README.md", "collect"): [PAYS, PAYS_AFTER_A_DECLINE, BOUNCES],
    ("docs/guide/ledger.md", "collect"): [PAYS_AFTER_A_DECLINE, BOUNCES],
    ("docs/guide/ledger.md", "refund"): [PAYS, DECLINES, PAYS_AFTER_A_DECLINE, BOUNCES],
    ("docs/guide/payments.md", "collect"): [PAYS, PAYS_AFTER_A_DECLINE, BOUNCES],
    ("examples/recipes/stalled-worker.md", "make_collect"): [PAYS],
}
"""The behaviours of the provider with which each handler is checked."""

IN_GATE = [("docs/guide/payments.md", "collect", BOUNCES)]
"""Each check takes many seconds. test_money_programs.py searches every handler in the gate, with fewer points of failure."""


class Provider:
    """A provider with idempotency keys. `advance` gives each transfer the next of `statuses`, and forgets the keys."""

    def __init__(self, statuses):
        self.statuses = statuses
        self.transfers = []
        self.by_key = {}

    def verify_card(self, payment):
        pass

    def charge(self, payment, amount, idempotency_key):
        return self.refund(payment, None, amount, idempotency_key)

    def refund(self, payment, part, amount, idempotency_key):
        if idempotency_key not in self.by_key:
            new = {"id": f"tr_{len(self.transfers)}", "of": (payment, part), "amount": amount}
            new |= {"currency": "EUR", "status": self.statuses[0], "code": "refused"}
            self.by_key[idempotency_key] = new
            self.transfers.append(new)
        return self.by_key[idempotency_key]

    def find(self, payment, part=None):
        return next((each for each in self.transfers if each["of"] == (payment, part)), None)

    def advance(self):
        self.by_key.clear()
        successors = dict(zip(self.statuses, self.statuses[1:], strict=False))
        for each in self.transfers:
            each["status"] = successors.get(each["status"], each["status"])

    def list_paid(self):
        return [each["amount"] for each in self.transfers if each["status"] == "succeeded"]


class ReplaceableLedger:
    """Passes calls on to a ledger that `reset` replaces, because a handler may keep the object that it was given."""

    def __init__(self):
        self.current = Ledger("sqlite://")

    def __getattr__(self, name):
        return getattr(self.current, name)


class Page:
    """A handler of a page, with the provider and the three kinds of books that the pages use."""

    def __init__(self, handler, statuses, stack):
        self.handler = handler
        self.provider = Provider(statuses)
        self.ledger = ReplaceableLedger()
        stack.callback(lambda: self.ledger.close())  # noqa: PLW0108 - reset replaces the ledger
        engine = create_engine("sqlite://", poolclass=StaticPool)
        stack.callback(engine.dispose)
        self.session = scoped_session(sessionmaker(engine))
        stack.callback(self.session.remove)
        self.database = engine.raw_connection()
        stack.callback(self.database.close)
        self.session.execute(text("CREATE TABLE paid (id text PRIMARY KEY)"))
        self.session.commit()
        self.names: dict[str, Any] = {
            "__name__": "page",
            "hf": stack.enter_context(holdfast.connect_sync("memory://")),
            "provider": self.provider,
            "ledger": self.ledger,
            "Session": self.session,
            "paid": {},
        }
        exec(compile(handler.program, handler.page, "exec", dont_inherit=True), self.names)  # noqa: S102 - our own page
        self.function = self.names[handler.name]
        if handler.name.startswith("make_"):
            self.function = call(self.function, self.names)

    def reset(self):
        self.provider.transfers.clear()
        self.provider.by_key.clear()
        self.names["paid"].clear()
        self.session.execute(text("DELETE FROM paid"))
        self.session.commit()
        if self.handler.mentions("ledger."):
            self.ledger.close()
            self.ledger.current = Ledger("sqlite://")
        if self.handler.mentions("provider.refund"):
            self.ledger.capture("setup", **ORDER, fence=1)

    def list_bookings(self):
        if self.handler.mentions("provider.refund"):
            return [each.amount for each in self.ledger.refunds("p-1") if not each.reversed]
        if self.handler.mentions("ledger."):
            return [each.amount for each in self.ledger.captures("p-1") if not each.reversed]
        if self.handler.mentions("Session"):
            return [ORDER["amount"] for _ in self.database.execute("SELECT id FROM paid")]
        return [amount for amount in self.names["paid"].values() if amount]


@pytest.mark.slow
@pytest.mark.parametrize(
    ("path", "name", "statuses"),
    [
        pytest.param(*place, each, marks=[] if (*place, each) in IN_GATE else pytest.mark.release)
        for place, behaviours in CHECKED_HERE.items()
        for each in behaviours
    ],
)
def test_handler_of_a_page_passes_the_checker(path, name, statuses):
    handlers = find_handlers(path, PAGES[path])
    (handler,) = (each for each in handlers if each.name == name and each.mentions("hf.payment("))
    with ExitStack() as stack:
        page = Page(handler, statuses, stack)
        check_handler(
            page.function,
            lambda deliver: call(page.function, ORDER | {"refund_id": "r-1"}, deliver),
            provider=page.provider,
            books=page.ledger.current,
            reset=page.reset,
            charges=page.provider.list_paid,
            bookings=page.list_bookings,
            later=[page.provider.advance] * max(1, len(statuses) - 1),
            pays="succeeded" in statuses,
        )


@pytest.mark.release
def test_handler_of_the_checkout_page_passes_the_checker():
    run_in_shop("checkout_check.py")
