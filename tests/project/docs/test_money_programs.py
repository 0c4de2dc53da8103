"""Tests that every documented Python program that moves money survives late outcomes, reversals and changed prices."""

from __future__ import annotations

import logging
from contextlib import ExitStack
from functools import partial

import money_histories as histories
import money_programs as programs
import pytest
from money_histories import (
    ALL_COURSES,
    BOUNCES,
    BOUNCES_AFTER_A_DECLINE,
    DECLINES,
    DECLINES_LATER,
    PAYS,
    PAYS_AFTER_A_DECLINE,
    PAYS_LATER,
)
from money_inventory import has_money, list_senders, read_sources
from page_handlers import ROOT, parse_page

LEDGER = "docs/guide/ledger.md"
NO_REVERSAL = (PAYS, DECLINES, PAYS_LATER, DECLINES_LATER, PAYS_AFTER_A_DECLINE)


def guide(name: str, courses=ALL_COURSES, part=None):
    return partial(programs.Guide, page=f"docs/guide/{name}.md"), courses, part


def recipe(name: str, courses=ALL_COURSES):
    return partial(programs.Guide, page=f"examples/recipes/{name}.md"), courses, None


SEARCHES = {
    "docs/guide/ledger.md:collect": guide("ledger"),
    "docs/guide/ledger.md:refund": guide("ledger", part="r-1"),
    "docs/guide/payments.md:collect": guide("payments"),
    "docs/guide/queue-worker.md:capture": (programs.QueueWorker, (PAYS, DECLINES), None),
    "docs/guide/queue-worker.md:refund": (programs.QueueWorker, (PAYS, DECLINES), "r-1"),
    "docs/guide/testing_workers.md:collect": guide("testing_workers", (PAYS,)),
    "coordinator/holdfast_demo/handler.py:collect": (programs.Demo, ALL_COURSES, None),
    "coordinator/holdfast_demo/handler.py:pay_refund": (programs.Demo, ALL_COURSES, "r-1"),
    "examples/payments/handlers.py:capture": (programs.StripeCapture, (PAYS, PAYS_LATER), None),
    "examples/payments/handlers.py:charge": (programs.StripeService, NO_REVERSAL, None),
    "examples/payments/handlers.py:dispute": (programs.StripeDispute, (PAYS, BOUNCES), "dp_1"),
    "examples/payments/handlers.py:refund": (programs.StripeService, (PAYS, BOUNCES), "r-1"),
    "examples/providers/adyen_webhook.py:collect": (programs.Adyen, ALL_COURSES, None),
    "examples/providers/paypal_capture.py:capture": (programs.PayPal, NO_REVERSAL, None),
    "examples/recipes/README.md:collect": recipe("README"),
    "examples/recipes/stalled-worker.md:collect": recipe("stalled-worker", (PAYS,)),
    "examples/subscriptions/billing.py:collect": (programs.Subscriptions, ALL_COURSES, None),
}
"""For each function that moves money: its program, the courses that its provider can take, and the id of a refund."""

AT_RELEASE = {"examples/subscriptions/billing.py:collect"}
"""This program books in a file, which makes its search slow. The gate gives it to `check_handler`."""

SEARCHED_IN_THE_SHOP = {"examples/oscar/billing/payments.py:pay", "docs/guide/checkout.md:pay"}
"""tests/project/examples/checkout/test_project.py holds the page equal to the example."""

COPIES = {"docs/guide/subscriptions.md:collect"}
"""test_subscriptions_page.py holds the page equal to the example."""

ALL_SENDERS = SEARCHES.keys() | SEARCHED_IN_THE_SHOP | COPIES

WITHOUT_A_PROVIDER = {
    "README.md": "tests/project/docs/test_readme_transfers.py",
    # These add to a balance in their own database. Their fault is a lost update, which their tests provoke.
    "docs/guide/celery.md": "tests/contrib/celery_tasks/test_celery_page.py",  # its payment task only calls `collect`
    "docs/guide/coming-from.md": "tests/contrib/applications/test_advisory_port.py",
    "docs/guide/django.md": "tests/contrib/applications/test_django_page.py",
    "docs/guide/fastapi.md": "tests/contrib/applications/test_fastapi_page.py",
    "docs/guide/flask.md": "tests/contrib/applications/test_flask_page.py",
    "docs/guide/locks-and-databases.md": "tests/contrib/applications/test_rule_page.py",
    # These only show a call of a lock or of the ledger.
    "docs/guide/client.md": "tests/client/test_page.py",
    "docs/guide/redis-port.md": "tests/coordinator/redis_port/test_clients.py",
    "docs/operations/contention.md": "tests/project/docs/test_contention_page.py",
}
"""The pages whose code handles money but has no provider, and so no outcome that could be late, with the test that runs each."""


@pytest.fixture(autouse=True)
def _without_logging():
    """Every history logs its failures, and formatting their tracebacks would double the time."""
    logging.disable()
    yield
    logging.disable(logging.NOTSET)


def test_every_function_that_asks_a_provider_to_move_money_is_searched() -> None:
    found = {
        f"{path}:{name}"
        for path, code in read_sources().items()
        for name in list_senders(path, code)
    }
    assert found == ALL_SENDERS


def test_every_page_or_example_that_handles_money_is_searched_or_has_no_provider() -> None:
    def name_program(path: str) -> str:
        return path if path.endswith(".md") else "/".join(path.split("/")[:2])

    searched = {name_program(each.partition(":")[0]) for each in ALL_SENDERS}
    found = {name_program(path) for path, code in read_sources().items() if has_money(code)}
    assert found - searched == WITHOUT_A_PROVIDER.keys()
    assert [test for test in WITHOUT_A_PROVIDER.values() if not (ROOT / test).exists()] == []


@pytest.mark.parametrize(
    "code",
    [
        "@hf.payment('k', find=find, book=book, resend_for=0)\nasync def new(): ...",
        "@payment('k', book=book)\ndef new(): ...",
        "def new(): return get_client().payment('k', **options)(send)",
        "def make(client):\n    @client.payment('k', book=book)\n    def new(): ...",
        "@hf.once('k')\ndef new(): stripe.PaymentIntent.create(amount=1)",
        "def new():\n    with hf.lock('k'): provider.send('p', 1)",
        "class Shop:\n    def new(self): self.gateway.refund('p', 1)",
    ],
)
def test_new_function_that_moves_money_is_noticed_however_it_is_declared(code: str) -> None:
    statements = parse_page("new.md", f"```python\nledger.payment('p-1')\n{code}\n```\n")
    assert list_senders("new.md", statements) == {"new"}


@pytest.mark.parametrize(
    "code",
    ["await charge('p')", "books.capture(grant)", "user.balance -= 1", "api.payouts.create()"],
)
def test_new_page_that_handles_money_is_noticed(code: str) -> None:
    assert has_money(parse_page("new.md", f"```python\n{code}\n```\n"))


@pytest.mark.slow
@pytest.mark.parametrize(
    "place",
    [pytest.param(it, marks=pytest.mark.release if it in AT_RELEASE else []) for it in SEARCHES],
)
def test_program_keeps_its_books_equal_to_the_provider_in_every_history(place: str) -> None:
    load, courses, part = SEARCHES[place]
    with ExitStack() as stack:
        histories.search(load(stack), courses, part)


@pytest.mark.slow
def test_shop_keeps_its_books_equal_to_the_provider_in_every_history() -> None:
    programs.run_in_shop("checkout_search.py")


@pytest.mark.slow
@pytest.mark.parametrize(
    ("right", "wrong", "course", "part", "finding"),
    [
        ('(charge["amount"], charge["currency"]) != (amount, "EUR")', "False", PAYS, None, "not paid"),
        ('transfer["amount"] != amount', "False", PAYS, "r-1", "not paid"),
        ("Reversed) and ledger.payment(payment)", "Reversed) and False", BOUNCES, None, "has booked"),
        ("late_id if is_late else refund_id", "refund_id", PAYS_AFTER_A_DECLINE, "r-1", "raises"),
        ('"already_moved": True', '"already_moved": False', PAYS_AFTER_A_DECLINE, "r-1", "raises"),
        ("in (refund_id, late_id)", "== refund_id", BOUNCES_AFTER_A_DECLINE, "r-1", "has booked"),
        ("ledger.net_amount(payment) < 0", "False", PAYS, "r-1", "does not cover"),
    ],
)  # fmt: skip
def test_search_finds_a_mistake_that_is_planted_in_the_ledger_page(
    right: str, wrong: str, course: tuple[str, ...], part: str | None, finding: str
) -> None:
    page = programs.read_page(LEDGER)
    assert page.count(right) == 1
    with ExitStack() as stack:
        program = programs.Guide(stack, LEDGER, page.replace(right, wrong))
        with pytest.raises(AssertionError, match=f"^the program [^\\n]*{finding}"):
            histories.search(program, (course,), part)


def test_record_has_expired_after_the_wait_that_the_search_uses_for_that() -> None:
    with ExitStack() as stack:
        program = programs.Guide(stack, "docs/guide/payments.md")
        program.deliver(histories.Order("p-1", None, histories.PRICE))
        program.wait(histories.RETAIN_SECONDS)
        with pytest.raises(ValueError, match="another amount"):  # not PayloadMismatch
            program.deliver(histories.Order("p-1", None, histories.NEW_PRICE))
