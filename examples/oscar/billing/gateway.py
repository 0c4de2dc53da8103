"""Calls of Stripe. An exception from this module means that the outcome is unknown."""

import stripe
from django.conf import settings

from billing.models import Transfer
from holdfast import Declined, Outcome, Paid, Processing, Reversed

REFUSALS = {"charge_disputed", "resource_missing"}  # repeating such a request cannot help

stripe.enable_telemetry = False
api = stripe.StripeClient(
    settings.STRIPE_API_KEY,
    base_addresses={"api": settings.STRIPE_API_BASE},
    http_client=stripe.RequestsClient(timeout=settings.STRIPE_TIMEOUT_SECONDS),
    max_network_retries=0,  # the sweep retries, so that the customer does not wait
).v1


def look_up(transfer: Transfer) -> Outcome | None:
    """Return the transfer's outcome at Stripe, or None. Stripe's lists, unlike its search, show the latest writes."""
    if transfer.is_refund:
        listing = api.refunds.list({"payment_intent": transfer.source.reference})
    else:
        listing = api.payment_intents.list({"customer": get_customer(transfer)})
    for each in listing.auto_paging_iter():
        if read_transfer_id(each) == str(transfer.pk):
            if (each.amount, each.currency) != (transfer.amount * 100, "eur"):
                raise ValueError(f"{each.id} has another amount than transfer {transfer.pk}")
            return read_outcome(each)
    return None


def send(transfer: Transfer, idempotency_key: str) -> Outcome:
    """Ask Stripe to move the money."""
    fields = {"amount": int(transfer.amount * 100), "metadata": {"transfer": str(transfer.pk)}}
    if transfer.is_refund:
        service = api.refunds
        fields |= {"payment_intent": transfer.source.reference}
    else:
        service = api.payment_intents
        fields |= {"customer": get_customer(transfer), "payment_method": transfer.method}
        fields |= {"currency": "eur", "confirm": True}
    try:
        return read_outcome(service.create(fields, {"idempotency_key": idempotency_key}))
    except stripe.StripeError as error:
        if isinstance(error, stripe.CardError) or error.code in REFUSALS:
            return Declined(error.code)
        raise


def read_outcome(found: stripe.PaymentIntent | stripe.Refund) -> Outcome:
    if found.status == "succeeded":
        return Paid(found.id)
    if found.status in ("failed", "canceled"):  # a refund can fail after it has succeeded
        return Reversed(found.status)
    error = getattr(found, "last_payment_error", None)
    return Declined(error.code) if error else Processing()


def read_transfer_id(found: stripe.StripeObject) -> str | None:
    return (found.to_dict().get("metadata") or {}).get("transfer")


def get_customer(transfer: Transfer) -> str:
    """Return the id of Stripe's customer. The mock accepts any id; a real shop stores it with the user."""
    return f"cus_{transfer.source.order.user_id}"
