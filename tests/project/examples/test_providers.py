"""Tests of the handlers in examples/providers with the providers' real SDKs, checked against mock servers."""

from __future__ import annotations

import json
import socket
import threading
from contextlib import ExitStack, closing
from types import SimpleNamespace

import pytest
import requests

import holdfast
from holdfast import Declined, Paid, Processing, Reversed
from holdfast.testing import Cluster, check_handler
from holdfast_coordinator.local_cluster import find_free_ports
from kit.provider_examples import load_provider_example

from . import provider_mocks as mocks

pytestmark = pytest.mark.slow

HOUR, DAY = 3600, 86_400
ORDER = ("p-1", "50.00", "EUR")
PAYMENT = ("p-1", {"value": 5000, "currency": "EUR"}, {"type": "ideal"})


@pytest.fixture(scope="module")
def server():
    (port,) = find_free_ports(1)
    with mocks.Server(port) as server:
        thread = threading.Thread(target=server.serve_forever, args=(0.01,))
        thread.start()
        yield server
        server.shutdown()
        thread.join()


@pytest.fixture(autouse=True)
def _only_loopback(monkeypatch):
    """Fail the test before any DNS lookup or connection if an SDK tries to reach a host other than its mock."""
    resolve = socket.getaddrinfo

    def resolve_loopback(host, *args, **keywords):
        if host != "127.0.0.1":
            pytest.fail(f"an SDK has tried to reach {host}")
        return resolve(host, *args, **keywords)

    monkeypatch.setattr(socket, "getaddrinfo", resolve_loopback)
    monkeypatch.setenv("no_proxy", "*")


class Shop:
    """Runs one handler on a simulated cluster, against a new account of the mock."""

    def __init__(self, server, account_class, program, stack, **names):
        self.server, self.account_class, self.stack = server, account_class, stack
        self.cluster = stack.enter_context(Cluster())
        self.books = {}
        self.hf = stack.enter_context(self.cluster.connect_sync(ttl=DAY))
        names |= {"hf": self.hf, "book": self.book, "DATABASE": ":memory:", "RETURN_URL": "shop"}
        self.example = load_provider_example(program, **names)
        stack.enter_context(closing(self.example.db))
        self.reset()

    def book(self, payment, *arguments):
        self.books[payment] = arguments[-1]

    def reset(self):
        self.account = self.server.account = self.account_class(self.cluster.now)
        self.books.clear()
        db = self.example.db
        for (table,) in db.execute(
            "SELECT name FROM sqlite_master WHERE type = 'table'"
        ).fetchall():
            db.execute(f"DELETE FROM {table}")  # noqa: S608 - the example's own tables

    def list_booked(self):
        return [each.reference for each in self.books.values() if isinstance(each, Paid)]

    def assert_paid(self, *references):
        assert self.account.list_paid() == self.list_booked() == list(references)

    def lose_records(self):
        for each in self.hf.closures("payments/").closed:
            self.hf.resolve(each.key, token=each.token, reason="lost", operator="test")
        assert not self.hf.closures("payments/").closed

    def approve(self, order=ORDER):
        self.account.approve(self.example.pay(*order).action)

    def notify(self, *events):
        for each in events or self.account.events:
            self.example.receive(mocks.sign(each))

    def check(self, handler, arguments, **options):
        check_handler(
            handler,
            lambda each: each(*arguments),
            charges=lambda: self.account.list_paid(),  # noqa: PLW0108 - reset replaces the account
            bookings=self.list_booked,
            **options,
        )


@pytest.fixture
def paypal(server, monkeypatch):
    # The SDKs are imported late, because every worker of the fast tier collects this module.
    from paypalserversdk.configuration import Configuration, Environment, Server
    from paypalserversdk.http.auth.o_auth_2 import ClientCredentialsAuthCredentials
    from paypalserversdk.paypal_serversdk_client import PaypalServersdkClient

    addresses = {each: {Server.DEFAULT: server.url} for each in Environment}
    monkeypatch.setattr(Configuration, "environments", addresses)
    credentials = ClientCredentialsAuthCredentials("id", "secret")
    client = PaypalServersdkClient(client_credentials_auth_credentials=credentials)
    with ExitStack() as stack:
        yield Shop(server, mocks.PayPal, "paypal_capture.py", stack, paypal=client)


@pytest.fixture
def adyen(server):
    import Adyen

    client = Adyen.Adyen(xapikey="key")
    client.checkout.payments_api.baseUrl = server.url
    names = {"adyen": client, "MERCHANT": mocks.MERCHANT, "HMAC_KEY": mocks.HMAC_KEY}
    with ExitStack() as stack:
        yield Shop(server, mocks.Adyen, "adyen_webhook.py", stack, **names)


def fail(shop, fault, call, *arguments):
    """Call a handler while the provider injects `fault` into its write, and assert that it raises and books nothing."""
    from Adyen.exceptions import AdyenError
    from paypalserversdk.exceptions.api_exception import ApiException

    errors = {"500": (AdyenError, ApiException), "garbled": (KeyError, AttributeError)}
    shop.account.faults.append(fault)
    with pytest.raises(errors.get(fault, requests.ConnectionError)):
        call(*arguments)
    assert (shop.account.faults, shop.books) == ([], {})


# -- PayPal


def test_paypal_gives_one_link_and_captures_once_after_the_approval(paypal):
    pay = paypal.example.pay
    assert [pay(*ORDER).action, pay(*ORDER).action] == ["approve/O1"] * 2
    paypal.assert_paid()
    paypal.approve()
    assert [pay(*ORDER), pay(*ORDER)] == [Paid("C-O1")] * 2
    paypal.lose_records()
    assert pay(*ORDER) == Paid("C-O1")
    paypal.assert_paid("C-O1")
    assert paypal.account.writes == 2


def test_paypal_order_whose_response_was_lost_is_never_offered(paypal):
    fail(paypal, "lost response", paypal.example.pay, *ORDER)
    paypal.approve()
    assert paypal.example.pay(*ORDER) == Paid("C-O2")
    paypal.assert_paid("C-O2")


@pytest.mark.parametrize("seconds", [60, 8 * HOUR])
@pytest.mark.parametrize("fault", ["lost response", "500", "garbled"])
def test_paypal_capture_without_a_response_is_found_inside_and_after_the_window(
    paypal, fault, seconds
):
    paypal.approve()
    fail(paypal, fault, paypal.example.pay, *ORDER)
    paypal.cluster.advance_sync(seconds)
    assert paypal.example.pay(*ORDER) == Paid("C-O1")
    paypal.assert_paid("C-O1")
    assert paypal.account.writes == 2


def test_paypal_approved_order_whose_capture_never_arrived_is_captured_by_reconcile(paypal):
    paypal.approve()
    fail(paypal, "lost request", paypal.example.pay, *ORDER)
    paypal.hf.reconcile(paypal.example.capture, older_than=0)
    paypal.assert_paid("C-O1")


def test_paypal_order_that_is_gone_after_a_lost_response_stays_in_doubt(paypal):
    paypal.approve()
    fail(paypal, "lost response", paypal.example.pay, *ORDER)
    paypal.account.orders.clear()
    paypal.cluster.advance_sync(8 * HOUR)
    paypal.hf.reconcile(paypal.example.capture, older_than=0)
    assert [each.by for each in paypal.hf.closures("payments/").closed] == ["in_doubt"]
    assert paypal.books == {}


def test_paypal_declined_instrument_is_never_captured_again_and_a_new_payment_succeeds(paypal):
    pay, second = paypal.example.pay, ("p-2", *ORDER[1:])
    paypal.approve()
    paypal.account.capture_status = "INSTRUMENT_DECLINED"
    assert pay(*ORDER) == Declined("INSTRUMENT_DECLINED")
    paypal.account.capture_status = "COMPLETED"
    paypal.approve(second)
    assert pay(*second) == Paid("C-O2")
    paypal.cluster.advance_sync(8 * HOUR)
    paypal.lose_records()
    assert pay(*ORDER) == Declined("INSTRUMENT_DECLINED")
    paypal.assert_paid("C-O2")


@pytest.mark.parametrize("other", [("p-1", "500.00", "EUR"), ("p-1", "50.00", "GBP")])
def test_paypal_order_of_another_amount_or_currency_is_not_captured(paypal, other):
    paypal.approve()
    for call in (paypal.example.pay, paypal.example.capture):
        with pytest.raises(ValueError, match=r"is for 50\.00 EUR"):
            call(*other)
    paypal.assert_paid()


@pytest.mark.parametrize(
    ("status", "outcome"), [("COMPLETED", Paid("C-O1")), ("DECLINED", Declined("DECLINED"))]
)
def test_paypal_webhooks_in_any_order_settle_a_pending_capture(paypal, status, outcome):
    paypal.approve()
    assert paypal.hf.settle(paypal.example.capture, *ORDER) is holdfast.NOT_DONE
    paypal.account.capture_status = "PENDING"
    assert paypal.example.pay(*ORDER) == Processing()
    paypal.account.decide(status)
    assert paypal.hf.settle(paypal.example.capture, *ORDER) == outcome
    assert paypal.example.pay(*ORDER) == outcome  # a late CHECKOUT.ORDER.APPROVED
    assert (paypal.books, paypal.account.writes) == ({"p-1": outcome}, 2)


@pytest.mark.release
def test_paypal_handler_passes_the_checker(paypal):
    from paypalserversdk.exceptions.error_exception import ErrorException

    server_error = ErrorException("failed", SimpleNamespace(status_code=500, text="{}"))

    def reset():
        paypal.reset()
        unit = {"amount": {"value": ORDER[1], "currency_code": ORDER[2]}}
        paypal.account.execute("/v2/checkout/orders", {"purchase_units": [unit]})
        paypal.account.approve("O1")
        paypal.example.db.execute("INSERT INTO orders VALUES ('p-1', 'O1', NULL)")

    paypal.check(
        paypal.example.capture,
        ORDER,
        provider=paypal.example.paypal.orders,
        reset=reset,
        errors=[requests.ReadTimeout(), server_error],
    )


# -- Adyen


@pytest.mark.parametrize(
    ("result", "outcome"), [("Authorised", Paid("PSP1")), ("Refused", Declined("Refused"))]
)
def test_adyen_duplicates_webhooks_and_a_lost_record_send_nothing(adyen, result, outcome):
    adyen.account.result = result
    collect = adyen.example.collect
    assert [collect(*PAYMENT), collect(*PAYMENT)] == [outcome] * 2
    adyen.lose_records()
    assert collect(*PAYMENT) == outcome
    adyen.notify()
    assert (adyen.books, adyen.account.writes) == ({"p-1": outcome}, 1)


def test_adyen_redirect_gives_every_caller_the_action_until_the_webhook_arrives(adyen):
    adyen.account.result = "RedirectShopper"
    assert [adyen.example.collect(*PAYMENT).action["url"] for _ in range(2)] == ["bank"] * 2
    adyen.account.report("AUTHORISATION")
    adyen.notify()
    adyen.assert_paid("PSP1")
    assert (adyen.example.collect(*PAYMENT), adyen.account.writes) == (Paid("PSP1"), 1)


@pytest.mark.parametrize("fault", ["lost request", "lost response", "500", "garbled"])
def test_adyen_request_without_a_response_is_repeated_inside_the_window(adyen, fault):
    fail(adyen, fault, adyen.example.collect, *PAYMENT)
    adyen.cluster.advance_sync(5 * DAY)
    assert adyen.example.collect(*PAYMENT) == Paid("PSP1")
    adyen.assert_paid("PSP1")


@pytest.mark.parametrize("is_record_lost", [False, True])
def test_adyen_lost_response_waits_for_the_webhook_after_the_window(adyen, is_record_lost):
    fail(adyen, "lost response", adyen.example.collect, *PAYMENT)
    adyen.cluster.advance_sync(7 * DAY)
    if is_record_lost:
        adyen.lose_records()
    with pytest.raises(holdfast.InDoubt):
        adyen.example.collect(*PAYMENT)
    adyen.hf.reconcile(adyen.example.collect, older_than=0)
    assert (adyen.books, adyen.account.writes) == ({}, 1)
    adyen.notify()
    adyen.assert_paid("PSP1")


@pytest.mark.parametrize("step", [1, -1])
@pytest.mark.parametrize(
    ("events", "outcome"),
    [
        ([("AUTHORISATION", False), ("AUTHORISATION", True)], Paid("PSP1")),
        ([("AUTHORISATION", True), ("CAPTURE_FAILED", True)], Reversed()),
        ([("AUTHORISATION", False), ("OFFER_CLOSED", True)], Declined("Refused")),
    ],
)
def test_adyen_webhooks_in_any_order_give_the_same_outcome(adyen, events, outcome, step):
    adyen.account.result = "RedirectShopper"
    adyen.example.collect(*PAYMENT)
    for each in events:
        adyen.account.report(*each)
    adyen.notify(*adyen.account.events[::step] * 2)
    assert adyen.example.collect(*PAYMENT) == outcome
    assert adyen.list_booked() == adyen.account.list_paid()


def test_adyen_event_with_a_wrong_signature_account_reference_or_amount_books_nothing(adyen):
    fail(adyen, "lost response", adyen.example.collect, *PAYMENT)
    (event,) = adyen.account.events
    altered = mocks.sign(event | {"success": "false"})
    altered["notificationItems"][0]["NotificationRequestItem"]["success"] = "true"
    with pytest.raises(PermissionError):
        adyen.example.receive(altered)
    adyen.notify(event | {"merchantAccountCode": "Other"}, event | {"merchantReference": "p-2"})
    for amount in ({"value": 50, "currency": "EUR"}, {"value": 5000, "currency": "GBP"}):
        with pytest.raises(ValueError, match="another amount"):
            adyen.notify(event | {"amount": amount})
    assert adyen.books == {}


@pytest.mark.release
def test_adyen_handler_passes_the_checker(adyen):
    def reset():
        adyen.reset()
        adyen.account.result = "RedirectShopper"

    def deliver_events():
        """Store the provider's events as the page's `receive` function does, but leave the `settle` call to the checker."""
        adyen.account.report("AUTHORISATION")
        adyen.account.replies.clear()
        for each in adyen.account.events:
            adyen.example.db.execute("INSERT INTO events VALUES ('p-1', ?)", [json.dumps(each)])

    adyen.check(
        adyen.example.collect,
        PAYMENT,
        provider=adyen.example.adyen.checkout.payments_api,
        reset=reset,
        later=deliver_events,
    )
