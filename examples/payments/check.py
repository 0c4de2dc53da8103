"""Test each handler with crashes, timeouts, late requests and duplicates.

Money must move at most once, and the ledger must agree with Stripe.
The handlers get a mock and a ledger of their own. The arguments name scenarios; without any, all of them run.
"""

import sys
import threading
from collections.abc import Sequence
from typing import NamedTuple

import handlers
import mock_stripe
import stripe
from orders import Capture, Charge, Order, Refund

from holdfast.testing import check_handler
from holdfast_ledger import Ledger


class Scenario(NamedTuple):
    """The order to check, the charge that precedes it, and whether money ever moves."""

    order: Order
    earlier: Charge | None = None
    pays: bool = True


def charge(method: str, *, manual: bool = False) -> Charge:
    return Charge("p-1", "cus_1", 5000, method, manual)


REFUND = Refund("p-1", "cus_1", 2000, "r-1")
SCENARIOS = {
    "charge": Scenario(charge("pm_card_visa")),
    "decline": Scenario(charge("pm_card_chargeDeclined"), pays=False),
    "authentication": Scenario(charge("pm_card_authenticationRequired")),
    "debit": Scenario(charge("pm_debit_succeeds")),
    "capture": Scenario(Capture("p-1", "cus_1", 3000, "c-1"), charge("pm_card_visa", manual=True)),
    "refund": Scenario(REFUND, charge("pm_card_visa")),
    "refused-refund": Scenario(REFUND, charge("pm_card_createDispute"), pays=False),
    "failing-refund": Scenario(REFUND, charge("pm_card_refundFail")),
}


def check(server: mock_stripe.Server, order: Order, earlier: Charge | None, pays: bool) -> None:
    """Raise `UnsafeHandler` with the shortest story in which the handler of `order` fails."""

    def reset() -> None:
        server.account = mock_stripe.Account("")
        handlers.ledger.close()
        handlers.ledger = Ledger("sqlite://")
        if earlier is not None:
            set_up_charge(server.account, earlier)

    def list_transfers() -> Sequence[int]:
        if isinstance(order, Refund):
            refunds = server.account.refunds.values()
            return [each["amount"] for each in refunds if each["status"] == "succeeded"]
        intents = server.account.intents.values()
        return [each["amount_received"] for each in intents if each["status"] == "succeeded"]

    def list_bookings() -> Sequence[int]:
        read = handlers.ledger.refunds if isinstance(order, Refund) else handlers.ledger.captures
        # A refund without a reference only reserves its amount.
        return [it.amount for it in read(order.payment) if it.reference and not it.reversed]

    check_handler(
        handlers.HANDLERS[type(order)],
        lambda handler: handler(order),
        provider=handlers.api,
        books=handlers.ledger,
        reset=reset,
        charges=list_transfers,
        bookings=list_bookings,
        later=lambda: server.account.advance(),  # noqa: PLW0108 - reset replaces the account
        pays=pays,
    )


def set_up_charge(account: mock_stripe.Account, order: Charge) -> None:
    """Put a finished charge or authorization into both sets of books."""
    form = {
        "amount": order.amount,
        "currency": "eur",
        "customer": order.customer,
        "payment_method": order.method,
        "capture_method": "manual" if order.manual else "automatic",
        "metadata[charge_order]": order.to_json(),
    }
    _, intent = account.write("/v1/payment_intents", form, "set-up")
    if not order.manual:
        row = {"payment": order.payment, "customer": order.customer, "amount": order.amount}
        handlers.ledger.capture("set-up", **row, currency="EUR", reference=intent["id"], fence=1)


def main(names: Sequence[str]) -> None:
    with handlers.hf, mock_stripe.Server(0, "") as server:
        threading.Thread(target=server.serve_forever, daemon=True).start()
        addresses = {"api": f"http://127.0.0.1:{server.server_port}"}
        client = stripe.StripeClient(
            "sk_test_mock", base_addresses=addresses, max_network_retries=0
        )
        handlers.api = client.v1
        try:
            for name in names:
                check(server, *SCENARIOS[name])
                print(f"passed   {name}", flush=True)  # noqa: T201 - the program's output
        finally:
            server.shutdown()
            handlers.ledger.close()


if __name__ == "__main__":
    if unknown := set(sys.argv[1:]) - SCENARIOS.keys():
        sys.exit(f"there is no scenario {min(unknown)!r}; choose from {', '.join(SCENARIOS)}")
    main(sys.argv[1:] or list(SCENARIOS))
