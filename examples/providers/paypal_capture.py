"""A payment handler for PayPal, to copy and adapt. It is tested with the official SDK against a mock, not against the live API.

Your module `shop` supplies the client `hf`, `book`, the constants, and `paypal`, which is a `PaypalServersdkClient`. A `value` is
a string in PayPal's format, such as "50.00".

The shop creates an order, the customer approves it at PayPal, and the shop captures it. Only the capture moves money, so only the
capture is a `payment`. One handler cannot make both steps, because a key that has returned `Processing` never runs its handler
again.

* Call `pay` at checkout, and redirect the customer to `outcome.action`. Call it again when the customer returns, and for the
  webhook `CHECKOUT.ORDER.APPROVED`, in case the customer does not return.
* For the `PAYMENT.CAPTURE.*` webhooks, call `hf.settle(capture, payment, value, currency)`. Verify each event, and take the
  amount from your own order, which its `custom_id` names.
* After `INSTRUMENT_DECLINED`, start a payment with a new id, which gets a new order and a new key.
* If an order expires after an attempt to capture it, the key stays in doubt until a person resolves it.
"""

import sqlite3
import uuid
from datetime import timedelta

from paypalserversdk.exceptions.error_exception import ErrorException
from shop import DATABASE, RETURN_URL, book, hf, paypal

import holdfast
from holdfast import Declined, Paid, Processing

# Stands for your database. Each statement commits at once, outside the caller's transaction.
db = sqlite3.connect(DATABASE, isolation_level=None, check_same_thread=False)
db.execute("CREATE TABLE IF NOT EXISTS orders (payment TEXT PRIMARY KEY, id TEXT, refusal TEXT)")


def read_row(payment):
    return db.execute("SELECT id, refusal FROM orders WHERE payment = ?", [payment]).fetchone()


def fetch_order(payment, value, currency):
    order = paypal.orders.get_order({"id": read_row(payment)[0]}).body
    amount = order.purchase_units[0].amount
    if (amount.value, amount.currency_code) != (value, currency):
        raise ValueError(f"order {order.id} is for {amount.value} {amount.currency_code}")
    return order


def read_capture(order):
    found = order.purchase_units[0].payments.captures[0]
    if found.status in ("COMPLETED", "PARTIALLY_REFUNDED", "REFUNDED"):  # a refund has its own key
        return Paid(found.id)
    return Declined(found.status) if found.status in ("DECLINED", "FAILED") else Processing()


def find(payment, value, currency):
    order = fetch_order(payment, value, currency)
    if order.status == "COMPLETED":
        return read_capture(order)
    refusal = read_row(payment)[1]
    return Declined(refusal) if refusal else None  # None: the capture has not been made


@hf.payment("payments/{payment}/capture", find=find, book=book, resend_for=timedelta(hours=5))
def capture(payment: str, value: str, currency: str):
    request = {"id": read_row(payment)[0], "prefer": "return=representation"}
    request["paypal_request_id"] = holdfast.current_grant().idempotency_key
    try:
        return read_capture(paypal.orders.capture_order(request).body)
    except ErrorException as error:
        if "INSTRUMENT_DECLINED" not in [each.issue for each in error.details or []]:
            raise
    # The row keeps the refusal, so that a late duplicate cannot capture the order even if Holdfast's record is gone.
    db.execute("UPDATE orders SET refusal = 'INSTRUMENT_DECLINED' WHERE payment = ?", [payment])
    return Declined("INSTRUMENT_DECLINED")


def pay(payment, value, currency):
    """Create the order if there is none, and capture it once the customer has approved it.

    This is safe to repeat: the table keeps one order for a payment, and the customer gets only that order's link. The row also
    gives `find` PayPal's id before any money moves, so a lost response never ends as a decline.
    """
    if read_row(payment) is None:
        unit = {"custom_id": payment, "amount": {"value": value, "currency_code": currency}}
        source = {"paypal": {"experience_context": {"return_url": RETURN_URL}}}
        body = {"intent": "CAPTURE", "purchase_units": [unit], "payment_source": source}
        request = {"body": body, "paypal_request_id": str(uuid.uuid4())}
        created = paypal.orders.create_order(request).body
        db.execute("INSERT OR IGNORE INTO orders VALUES (?, ?, NULL)", [payment, created.id])
    order = fetch_order(payment, value, currency)
    if order.status == "PAYER_ACTION_REQUIRED" and not read_row(payment)[1]:
        return Processing(action=next(it.href for it in order.links if it.rel == "payer-action"))
    return capture(payment, value, currency)
