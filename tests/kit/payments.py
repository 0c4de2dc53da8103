"""A fake payment provider and shop ledger for tests of the `payment` decorator."""

from __future__ import annotations

import contextlib
from dataclasses import dataclass, field
from datetime import timedelta
from typing import Any
from unittest import mock

import pytest

import holdfast
from holdfast import UNKNOWN, Declined, Paid, Processing, Reversed
from holdfast.payments import progress

PAID = Paid("ch_1")
KEY = "payments/p"
OPERATOR = {"operator": "on-call", "reason": "checked with the provider"}


@dataclass
class Shop:
    """A scripted payment provider and ledger, with the `find`, `send` and `book` steps of a payment handler.

    `send` takes the next item of `responses` as the provider's `status`. Each step first raises its next queued error.
    """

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
    """A `Shop` with a Holdfast client that is replaced whenever virtual time advances, so that no lease needs renewing."""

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


CHARGEBACK = Reversed("chargeback")
NO_FUNDS = Declined("no_funds")

STATES = {
    # The name of the key: the label, the references and the reason, whether it is booked, and a part of the next step.
    "no-outcome": ("no outcome yet", "", "no", "which asks the provider"),
    "unknown": ("outcome unknown", "", "no", "cannot tell what became"),
    "processing": ("processing", "", "no", "Wait for the provider's webhook"),
    "too-long": ("processing too long", "", "no", "check the payment at the provider"),
    "missing": ("no longer found", "", "no", "check the payment at the provider"),
    "unbooked-paid": ("paid but not booked", "ch_1", "no", "Do not resolve"),
    "unbooked-refusal": ("declined but not booked", "no_funds", "no", "Do not resolve"),
    "unbooked-bounce": ("reversed but not booked", "ch_1, chargeback", "no", "Do not resolve"),
    "decided": ("resolved as paid but not booked", "ch_1", "no", "Do not resolve"),
    "twice": ("paid twice", "ch_1, ch_2", "partly", "Refund it or book it yourself"),
    "retried": ("declined but processing again", "no_funds", "yes", "Wait for"),
    "retried-missing": ("declined but no longer found", "no_funds", "yes", "Correct your books"),
    "reported": ("reversed but reported as paid", "ch_1, chargeback", "yes", "may be outdated"),
    "confirmed": ("reversed but confirmed as paid", "ch_1, chargeback", "partly", "key as paid"),
    "denied": ("paid but confirmed as declined", "ch_1", "partly", "key as declined"),
    "reopened": ("paid and being checked again", "ch_1", "yes", "asking the provider"),
    "finished-paid": ("paid", "ch_1", "yes", "Nothing has to be done"),
    "finished-refusal": ("declined", "no_funds", "yes", "Nothing has to be done"),
    "finished-bounce": ("reversed", "ch_1, chargeback", "yes", "Nothing has to be done"),
    "unreadable": ("unreadable record", "", "unknown", "Upgrade Holdfast"),
}


class Payment:
    """A driver for one payment with its own fake `Shop`. Its methods ignore the errors that leave a payment unfinished."""

    def __init__(self, hf: holdfast.Client, key: str, **options: Any) -> None:
        self.hf, self.key, self.shop = hf, key, Shop()
        declare = hf.payment(key, **self.shop.options | options)
        self.collect = declare(self.shop.send)

    @property
    def closed(self) -> holdfast.Closure:
        return self.hf.read_lock(self.key).closed

    def call(self, response: Any = PAID, fail: str | None = None) -> Payment:
        """Deliver the payment's message. `fail` names the step that times out."""
        self.shop.responses = [response]
        return self._run(self.collect, fail)

    def settle(self, status: Any, fail: str | None = None) -> Payment:
        """Deliver a webhook after the provider's status has become `status`."""
        self.shop.status = status
        return self._run(lambda *arguments: self.hf.settle(self.collect, *arguments), fail)

    def _run(self, call: Any, fail: str | None) -> Payment:
        if fail is not None:
            self.shop.fail(fail)
        with contextlib.suppress(TimeoutError, holdfast.InDoubt, holdfast.LockLost):
            call("p", 5)
        return self


def leave_every_state(hf: holdfast.Client, prefix: str) -> None:
    """Bring one payment below `prefix` into each of `STATES`, by running its handler."""

    def new(name: str, **options: Any) -> Payment:
        return Payment(hf, prefix + name, **options)

    new("no-outcome").call(fail="response")
    new("unknown", resend_for=0).call(fail="response").settle(UNKNOWN)
    new("processing").call(Processing())
    new("too-long", processing_max=0.001).call(Processing()).settle(Processing())
    new("missing").call(Processing(0)).settle(None)
    new("unbooked-paid").call(fail="book")
    new("unbooked-refusal").call(NO_FUNDS, fail="book")
    new("unbooked-bounce").call().settle(CHARGEBACK, fail="book")
    token = new("decided").call(fail="response").closed.token
    hf.resolve(prefix + "decided", token=token, result="ch_1", reason="seen", operator="ops")
    new("twice").call().settle(Paid("ch_2"))
    new("retried").call(NO_FUNDS).settle(Processing())
    new("retried-missing").call(NO_FUNDS).settle(Processing(0)).settle(None)
    new("reported").call().settle(CHARGEBACK).settle(PAID)
    with mock.patch.object(progress, "CONFIRM_AFTER_MS", 0):
        new("confirmed").call().settle(CHARGEBACK).settle(PAID).settle(PAID)
        new("denied").call().settle(NO_FUNDS).settle(NO_FUNDS)
    new("finished-paid").call()
    new("finished-refusal").call(NO_FUNDS)
    new("finished-bounce").call().settle(CHARGEBACK)
    notes = {
        "reopened": '{"$holdfast":"ch_1"}',  # as a `settle` that dies in `find` leaves it
        "unreadable": '{"$holdfast":["$payment",{"disputed":["Paid","ch_1"]}]}',
    }
    for name, note in notes.items():
        with mock.patch.object(progress.Progress, "encode_note", return_value=note):
            new(name).call(fail="book")
