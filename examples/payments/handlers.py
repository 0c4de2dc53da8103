"""The payment handlers. Each order moves money once, however often it is delivered and wherever an attempt fails.

Each handler has three parts: the body sends the request, `find_*` looks up what an earlier request did, and `finish_*` turns
Stripe's object from either into a booking and a result. Every request carries its order as metadata, for lookups and webhooks.
"""

import os
from collections.abc import Iterator
from contextlib import contextmanager
from datetime import timedelta

import stripe
from orders import Capture, Charge, Order, Refund, decode_order

import holdfast
from holdfast import NOT_DONE, NotDone, Pending, current_grant
from holdfast_ledger import Ledger, NotCaptured, Payment, RefundRefused

hf = holdfast.connect_sync(
    os.environ.get("SHOP_LOCKS", "sqlite:///locks.db"), ttl=float(os.environ.get("SHOP_TTL", "10"))
)
ledger = Ledger(os.environ.get("SHOP_LEDGER", "ledger.db"))

stripe.enable_telemetry = False
api = stripe.StripeClient(
    os.environ.get("STRIPE_API_KEY", "sk_test_mock"),
    base_addresses={"api": os.environ.get("STRIPE_API_BASE", "http://127.0.0.1:12111")},
    http_client=stripe.RequestsClient(timeout=5),
    # If the SDK retried, a 429 could hide an earlier request that timed out, and would not be `no_effect`.
    max_network_retries=0,
).v1


class Declined(Exception):
    """Stripe or the bank has refused the order for good."""


class NotAuthorized(Exception):
    """A capture has overtaken its authorization."""


FINAL = (stripe.CardError, Declined, RefundRefused)


@contextmanager
def declining_invalid_requests() -> Iterator[None]:
    """Make a 400 final for one request. Listed in `final`, it would also decline a paid order whose lookup gets a 400."""
    try:
        yield
    except stripe.InvalidRequestError as error:
        raise Declined(error.user_message) from error


def read_orders(found: stripe.StripeObject) -> list[Order]:
    """Return the orders in the metadata of a Stripe object. One that this service did not create has none."""
    metadata = getattr(found, "metadata", None)
    names = ("charge_order", "capture_order", "refund_order")
    return [decode_order(text) for name in names if (text := getattr(metadata, name, None))]


def find_intent(order: Order) -> stripe.PaymentIntent | None:
    """Return the PaymentIntent of a payment. Stripe's lists show a write at once; its search does not."""
    for intent in api.payment_intents.list({"customer": order.customer}).auto_paging_iter():
        if any(each.payment == order.payment for each in read_orders(intent)):
            return intent
    return None


# -- charge and capture


def finish_intent(order: Charge | Capture, intent: stripe.PaymentIntent) -> str:
    if intent.status == "processing":
        raise Pending(f"{intent.id} is processing", check_after=timedelta(days=1))
    if intent.status in ("requires_payment_method", "canceled"):
        error = intent.last_payment_error
        raise Declined(error.message if error else f"{intent.id} was canceled")
    if intent.status == "succeeded":
        ledger.capture(
            current_grant(),
            payment=order.payment,
            customer=order.customer,
            amount=intent.amount_received,
            currency="EUR",
            reference=intent.id,
            exist_ok=True,
        )
    elif intent.status != "requires_capture":
        raise RuntimeError(f"{intent.id} has the unexpected status {intent.status}")
    return intent.id


def find_charge(order: Charge) -> str | NotDone:
    ledger.raise_floor(current_grant())
    intent = find_intent(order)
    return NOT_DONE if intent is None else finish_intent(order, intent)


@hf.once(
    "payments/{order.payment}/charge",
    recover=find_charge,
    verify=True,  # also looks before a first charge, if the store may have lost records
    keep=True,
    final=FINAL,
    no_effect=(stripe.RateLimitError,),
)
def charge(order: Charge) -> str:
    grant = current_grant()
    ledger.raise_floor(grant)  # stops a worker that another one has replaced
    with declining_invalid_requests():
        intent = api.payment_intents.create(
            {
                "amount": order.amount,
                "currency": "eur",
                "customer": order.customer,
                "payment_method": order.method,
                "capture_method": "manual" if order.manual else "automatic",
                "confirm": True,
                "off_session": True,
                "metadata": {"charge_order": order.to_json()},
            },
            {"idempotency_key": grant.idempotency_key},
        )
    return finish_intent(order, intent)


def find_capture(order: Capture) -> str | NotDone:
    ledger.raise_floor(current_grant())
    intent = find_intent(order)
    if intent is None or order not in read_orders(intent):
        return NOT_DONE
    return finish_intent(order, intent)


@hf.once(
    "payments/{order.payment}/captures/{order.capture_id}",
    recover=find_capture,
    verify=True,
    keep=True,
    final=FINAL,
    no_effect=(stripe.RateLimitError, NotAuthorized),
)
def capture(order: Capture) -> str:
    grant = current_grant()
    intent = find_intent(order)
    if intent is None:
        raise NotAuthorized(f"{order.payment} has not been authorized")
    ledger.raise_floor(grant)
    with declining_invalid_requests():
        intent = api.payment_intents.capture(
            intent.id,
            {"amount_to_capture": order.amount, "metadata": {"capture_order": order.to_json()}},
            {"idempotency_key": grant.idempotency_key},
        )
    return finish_intent(order, intent)


# -- refund

REFUND_FAILURES = ("failed", "canceled")


def book_refund(order: Refund, reference: str | None = None) -> Payment:
    return ledger.refund(
        current_grant(),
        payment=order.payment,
        refund_id=order.refund_id,
        customer=order.customer,
        amount=order.amount,
        currency="EUR",
        reference=reference,
        exist_ok=True,
    )


def reverse_refund(grant: holdfast.Grant, order: Refund) -> None:
    ledger.reverse_refund(grant, payment=order.payment, refund_id=order.refund_id, exist_ok=True)


def finish_refund(order: Refund, paid: stripe.Refund) -> str:
    book_refund(order, paid.id)
    if paid.status in REFUND_FAILURES:
        reverse_refund(current_grant(), order)
        raise Declined(f"{paid.id} has failed")
    if paid.status != "succeeded":
        raise Pending(f"{paid.id} is {paid.status}", check_after=timedelta(days=1))
    return paid.id


def find_refund(order: Refund) -> str | NotDone:
    ledger.raise_floor(current_grant())
    if captured := ledger.payment(order.payment):
        for paid in api.refunds.list({"payment_intent": captured.reference}).auto_paging_iter():
            if order in read_orders(paid):
                return finish_refund(order, paid)
    return NOT_DONE


@hf.once(
    "payments/{order.payment}/refunds/{order.refund_id}",
    recover=find_refund,
    verify=True,
    keep=True,
    final=FINAL,
    no_effect=(NotCaptured,),  # not a 429: by then the refund is booked
)
def refund(order: Refund) -> str:
    grant = current_grant()
    # Booking first keeps an excessive refund from Stripe, even while another one is in doubt.
    if book_refund(order).reversed:
        raise Declined(f"{order.refund_id} was refused in an earlier attempt")
    try:
        with declining_invalid_requests():
            paid = api.refunds.create(
                {
                    "payment_intent": ledger.captures(order.payment)[0].reference,
                    "amount": order.amount,
                    "metadata": {"refund_order": order.to_json()},
                },
                {"idempotency_key": grant.idempotency_key},
            )
    except FINAL:
        reverse_refund(grant, order)
        raise
    return finish_refund(order, paid)


HANDLERS = {Charge: charge, Capture: capture, Refund: refund}
