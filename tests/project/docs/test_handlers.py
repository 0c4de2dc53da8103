"""Tests that every payment handler in the Markdown files survives a failure after each of its statements.

The first delivery fails at one point, the second at any point of the recovery or not at all, and two more run
undisturbed. The provider ignores idempotency keys, and its records decide the verdict. Where a handler supports them,
the tests also cover a refusal, a charge that succeeds or fails later, and a returned transfer. New handlers are found
and run automatically (`page_handlers.py`).
"""

from __future__ import annotations

import asyncio
import uuid
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, nullcontext
from functools import partial
from typing import Any

import pytest
from page_handlers import Handler, call, find_handlers, read_pages
from sqlalchemy import StaticPool, create_engine
from sqlalchemy import text as sql_text
from sqlalchemy.orm import Session, scoped_session

import holdfast
from holdfast_ledger import Ledger, RefundRefused
from kit.providers import AsyncPaymentProvider, PaymentProvider

PAGES = read_pages()
del PAGES["docs/guide/testing_workers.md"]  # wrong on purpose; tests/testing runs it
del PAGES["docs/guide/checkout.md"]  # needs Oscar; tests/project/examples/checkout runs it
del PAGES["docs/guide/queue-worker.md"]  # needs idempotency keys; test_queue_worker.py runs it
del PAGES["docs/guide/subscriptions.md"]  # needs its tables; test_subscriptions_page.py checks it
WITH_HANDLERS = {
    "docs/guide/ledger.md",
    "docs/guide/payments.md",
    "examples/recipes/README.md",
    "examples/recipes/stalled-worker.md",
}
"""Finding no handler in one of these pages means that the extraction is broken."""

FAILURES = ("exception", "shutdown", "kill")
AMOUNT = 1999
INTERRUPTED, IN_DOUBT, PENDING, DECLINED = object(), object(), object(), object()
OUTCOMES = {holdfast.Processing: PENDING, holdfast.Declined: DECLINED, holdfast.Reversed: DECLINED}


class Killed(BaseException):
    """An exception that simulates a killed worker. Its hold is ended first, so that its cleanup cannot change the key."""


class Trial:
    """A test driver that delivers messages to one documented handler, with its own lock table, ledger and provider."""

    def __init__(self, handler: Handler, failure: str, stack: ExitStack) -> None:
        self.handler, self.failure = handler, failure
        self.passed: list[str] = []
        self.fail_at: int | None = None
        self.injected: BaseException | None = None
        self.payments = 0
        self.is_refusing = False
        self.provider = PaymentProvider(self.failure_point)
        self.ledger = stack.enter_context(Ledger("sqlite://"))
        self.runner = stack.enter_context(asyncio.Runner())
        address = f"memory://{uuid.uuid4().hex}"
        self.operator = stack.enter_context(holdfast.connect_sync(address))
        if handler.is_async:
            hf = holdfast.connect(address)
            stack.callback(lambda: self.runner.run(hf.aclose()))
        else:
            hf = stack.enter_context(holdfast.connect_sync(address))
        self.hf = hf
        self.session = None
        if handler.mentions("Session"):
            engine = create_engine("sqlite://", poolclass=StaticPool)
            stack.callback(engine.dispose)
            self.session = stack.enter_context(Session(engine))
            with self.session.begin():
                self.session.execute(sql_text("CREATE TABLE paid (id text PRIMARY KEY)"))
        names = {
            "__name__": f"page_{uuid.uuid4().hex}",
            "holdfast": holdfast,
            "hf": hf,
            "ADDRESS": address,
            "ledger": self.ledger,
            "provider": AsyncPaymentProvider(self.provider) if handler.is_async else self.provider,
            "Session": scoped_session(lambda: self.session),
            "failure_point": self.failure_point,
        }
        code, self.unreached = handler.instrument()
        exec(code, names)  # noqa: S102 - our own page
        self.function: Any = names[handler.name]
        if handler.name.startswith("make_"):
            self.function = call(self.function, names)

    def failure_point(self, point: str, value: Any = None) -> Any:
        self.unreached.discard(point)
        self.passed.append(point)
        if len(self.passed) - 1 != self.fail_at:
            return value
        if self.failure == "exception":
            self.injected = TimeoutError()
        elif self.failure == "shutdown":
            self.injected = asyncio.CancelledError() if self.handler.is_async else SystemExit(143)
        else:
            self.injected = Killed()
            with ThreadPoolExecutor(
                1
            ) as pool:  # a blocking client must not be called on an event loop
                pool.submit(self.end_holds).result()
        raise self.injected

    def end_holds(self) -> None:
        held = {
            hold.token: lock.key
            for lock in self.operator.list_locks().locks
            for hold in lock.holders
        }
        for token, key in held.items():
            self.operator.force_release(key, token=token, reason="killed", operator="test")

    def deliver_until_decided(self, message: dict[str, Any], fail_at: int | None) -> object:
        """Deliver a message, and deliver it again after the provider's decision if the payment is pending.

        `fail_at` counts the failure points of both deliveries.
        """
        self.passed, self.fail_at, self.injected = [], fail_at, None
        result = self.deliver(message)
        if result is PENDING:
            self.provider.decide_charges("failed" if self.is_refusing else "succeeded")
            return self.deliver(message)
        return result

    def deliver(self, message: dict[str, Any]) -> object:
        try:
            with nullcontext() if self.session is None else self.session.begin():
                result = call(self.function, message)
            result = self.runner.run(result) if self.handler.is_async else result
            return OUTCOMES.get(type(result), result)
        except holdfast.InDoubt:
            return IN_DOUBT
        except RefundRefused:
            return DECLINED
        except TimeoutError, asyncio.CancelledError, SystemExit, Killed:
            if self.injected is None:
                raise
            return INTERRUPTED

    def run(self, *failures: int) -> tuple[str, ...]:
        """Process a new payment with one failed delivery for each of `failures`, and return the next delivery's failure points."""
        self.payments += 1
        payment = f"p-{self.payments}"
        order = {"payment": payment, "customer": "1234", "amount": AMOUNT, "currency": "EUR"}
        is_refund = self.handler.mentions("provider.refund")
        if is_refund:
            self.ledger.capture("setup", **(order | {"amount": 3 * AMOUNT}), fence=1)
        message = order | {"refund_id": "r-1", "shipment": "s-1"}
        story = f"{self.handler}, {self.failure}"
        if self.is_refusing:
            self.provider.refusing.add(payment)
            story += ", refused once"
        for fail_at in failures:
            self.deliver_until_decided(message, fail_at)
            story += f", {self.passed[fail_at]}"
        result = self.deliver_until_decided(message, None)
        points = tuple(self.passed)
        duplicate = self.deliver_until_decided(message, None)

        sent = [each for each in self.provider.transfers if each["payment"] == payment]
        paid = [each["amount"] for each in sent if each["status"] == "succeeded"]
        assert len(sent) <= 1, f"paid twice: {story}"
        assert duplicate == result, f"a duplicate got another result: {story}"
        if result is IN_DOUBT and failures and not self.handler.mentions("provider.find"):
            return points  # a handler without recovery leaves the decision to an operator
        assert result is not IN_DOUBT, f"not recovered: {story}"
        if self.is_refusing and result is DECLINED:
            assert not paid, f"declined but paid: {story}"
        else:  # a refusal that a failure has hidden is not repeated
            assert result not in (PENDING, DECLINED), f"no result: {story}"
            assert paid == [AMOUNT], f"never paid: {story}"
        if self.session is not None:
            with self.session.begin():
                booked = self.session.scalars(sql_text("SELECT id FROM paid")).all()
            assert (payment in booked) == bool(paid), f"not booked as paid: {story}"
        if self.handler.mentions("ledger."):
            assert self.list_booked(payment) == paid, f"not booked as paid: {story}"
        if paid and self.handler.mentions("'returned'"):
            sent[0]["status"] = "returned"
            with nullcontext() if self.session is None else self.session.begin():
                outcome = call(self.function, message, partial(self.hf.settle, self.function))
            assert isinstance(outcome, holdfast.Reversed), f"not reversed: {story}"
            assert self.list_booked(payment) == [], f"not reversed: {story}"
        return points

    def list_booked(self, payment: str) -> list[int]:
        is_refund = self.handler.mentions("provider.refund")
        bookings = (self.ledger.refunds if is_refund else self.ledger.captures)(payment)
        return [each.amount for each in bookings if not each.reversed]

    def run_refunds_that_the_ledger_refuses(self) -> None:
        """Deliver a refund that exceeds its payment, one whose booking is reversed, and one that was booked before a bounce."""
        order = {"payment": "refused", "customer": "1234", "amount": AMOUNT, "currency": "EUR"}
        self.ledger.capture("setup", **order, fence=1)
        self.ledger.refund("setup", **order, refund_id="reversed", fence=1)
        self.ledger.reverse_refund("setup", payment="refused", refund_id="reversed", fence=1)
        bounced = {"payment": "bounced", "refund_id": "booked"}
        self.ledger.capture("setup", **order | {"payment": "bounced"}, fence=1)
        self.ledger.refund("setup", **order | bounced, fence=1)
        self.ledger.reverse_capture("setup", payment="bounced", fence=1)
        large = {"refund_id": "large", "amount": AMOUNT + 1}
        for fields in ({"refund_id": "reversed"}, large, bounced):
            self.deliver_until_decided(order | fields, None)
            assert not self.provider.transfers, f"paid although refused: {self.handler}, {fields}"


def check(handler: Handler, failure: str) -> None:
    with ExitStack() as stack:
        trial = Trial(handler, failure, stack)
        scenarios = [(False, "succeeded")]
        if handler.mentions("except RefundRefused"):
            trial.run_refunds_that_the_ledger_refuses()
        if handler.mentions("Declined("):
            scenarios += [(True, "succeeded")]
        if handler.mentions("Processing(") and handler.mentions("provider.charge"):
            scenarios += [(False, "processing"), (True, "processing")]
        for is_refusing, first_status in scenarios:
            trial.is_refusing, trial.provider.first_status = is_refusing, first_status
            # Many first failures lead to the same path through the recovery. Each distinct path is interrupted at every point.
            recoveries = {trial.run(first): first for first in range(len(trial.run()))}
            for path, first in recoveries.items():
                for second in range(len(path)):
                    trial.run(first, second)
        assert not trial.unreached, f"{handler} has statements that this test does not reach"


PAGES_IN_GATE = ("README.md", "docs/guide/once.md", "docs/guide/payments.md")


@pytest.mark.slow
@pytest.mark.parametrize(
    "page",
    [
        pytest.param(each, marks=[] if each in PAGES_IN_GATE else pytest.mark.release)
        for each in sorted(PAGES.keys() | WITH_HANDLERS)
    ],
)
def test_payment_examples_in_the_docs_charge_exactly_once_under_injected_failures(
    page: str,
) -> None:
    handlers = find_handlers(page, PAGES[page])
    assert handlers or page not in WITH_HANDLERS
    for handler in handlers:
        for failure in FAILURES:
            check(handler, failure)


CONTROL = """
```python
async def collect(payment: str, amount: int) -> str:
    try:
        async with hf.lock(f"payments/{payment}/collect") as grant:
            noted = grant.previous_checkpoint
            if noted is None:
                reference = (await provider.charge(payment, amount))["id"]
                await grant.checkpoint(reference)
            else:
                reference = noted.value
            await grant.complete(reference, retain=24 * 3600)
            return reference
    except holdfast.AlreadyDone as done:
        return done.result
```
"""
"""A handler that looks safe, but has only a lock, a checkpoint and a done record."""


@pytest.mark.parametrize("failure", FAILURES)
def test_payment_example_without_the_once_decorator_charges_twice_after_a_failure(
    failure: str,
) -> None:
    """The check of the documentation's payment examples must catch a handler that looks safe but can charge twice.

    This handler takes a lock, saves its progress after the charge and stores its result, but does not use `once`.
    """
    (handler,) = find_handlers("control", CONTROL)
    with pytest.raises(AssertionError, match="paid twice"):
        check(handler, failure)


@pytest.mark.release
@pytest.mark.parametrize(
    ("right", "wrong", "finding"),
    [
        (
            ":= provider.find(payment)",
            ":= ledger.payment(payment) and provider.find(payment)",
            "paid twice",
        ),
        ("is None:\n        return None", "is None:\n        return Paid('x')", "never paid"),
        ("if isinstance(outcome, Paid):", "if isinstance(outcome, Processing):", "not booked"),
        ("ledger.reverse_capture(grant, payment=payment, exist_ok=True)", "pass", "not reversed"),
    ],
)
def test_checker_detects_a_bug_planted_in_a_payment_example_from_the_docs(
    right: str, wrong: str, finding: str
) -> None:
    handler = find_handlers("edited", PAGES["docs/guide/ledger.md"].replace(right, wrong))[0]
    with pytest.raises(AssertionError, match=finding):
        check(handler, "exception")


@pytest.mark.release
@pytest.mark.parametrize(
    ("right", "wrong", "finding"),
    [
        ("amount).reversed:", "amount) is None:", "paid although refused"),
        (
            "Reversed) or not each.reference:",
            "Reversed):",
            "not booked as paid: .*refused once",
        ),
    ],
)
def test_checker_detects_a_refund_example_that_mishandles_a_refusal(
    right: str, wrong: str, finding: str
) -> None:
    handler = find_handlers("edited", PAGES["docs/guide/ledger.md"].replace(right, wrong))[1]
    with pytest.raises(AssertionError, match=finding):
        check(handler, "exception")


@pytest.mark.parametrize(
    "code",
    [
        "with hf.lock('k'): provider.payout('p', 1)",
        "await asyncio.to_thread(shop.charge, 'p', 1)",
        "class Command:\n    def handle(self): self.provider.charge('p', 1)",
    ],
)
def test_docs_check_fails_on_a_payment_example_that_it_cannot_run(code: str) -> None:
    """A new payment example in the documentation must not be silently left untested."""
    with pytest.raises(AssertionError, match=r"new\.md:2 calls a provider"):
        find_handlers("new.md", f"```python\n{code}\n```\n")
