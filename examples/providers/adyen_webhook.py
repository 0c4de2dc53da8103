"""A payment handler for Adyen, to copy and adapt. It is tested with the official SDK against a mock, not against the live API.

Your module `shop` supplies the client `hf`, `book`, the constants, and `adyen`, which is an `Adyen.Adyen`. An `amount` is like
`{"value": 5000, "currency": "EUR"}`, and a `method` is like `{"type": "ideal"}`. Holdfast stores the arguments, so pass a stored
payment method's id and never card data.

Adyen cannot be asked about a payment, so `find` reads what the shop has stored: a row that is committed before the request, the
response, and the verified events. It returns `UNKNOWN` for a request with neither a response nor an event. Holdfast repeats such a
request for six days. After that, the payment waits for its webhook or a person, also if Adyen has kept rejecting the request.

* Pass `outcome.action` to Adyen's component in the browser, and forward the details with which the customer returns to
  `/payments/details`.
* The handler assumes automatic capture, and treats a failed capture as final. Give manual captures, refunds and chargebacks keys of
  their own.
* Keep the rows for as long as a message can be redelivered. Without its row and Holdfast's record, a payment looks new.
"""

import hmac
import json
import sqlite3
from datetime import timedelta

from Adyen.util import generate_notification_sig
from shop import DATABASE, HMAC_KEY, MERCHANT, RETURN_URL, adyen, book, hf

import holdfast
from holdfast import Declined, Paid, Processing, Reversed

# Stands for your database. Each statement commits at once, outside the caller's transaction.
db = sqlite3.connect(DATABASE, isolation_level=None, check_same_thread=False)
db.execute("CREATE TABLE IF NOT EXISTS requests (payment TEXT PRIMARY KEY, args TEXT, reply TEXT)")
db.execute("CREATE TABLE IF NOT EXISTS events (payment TEXT, event TEXT, UNIQUE (payment, event))")


def read_row(payment):
    return db.execute("SELECT args, reply FROM requests WHERE payment = ?", [payment]).fetchone()


def read_reply(reply):
    if reply["resultCode"] == "Authorised":
        return Paid(reply["pspReference"])
    if reply["resultCode"] in ("Refused", "Cancelled", "Error"):
        return Declined(reply["resultCode"])
    return Processing(action=reply.get("action"))


def find(payment, amount, method):
    if (row := read_row(payment)) is None:
        return None
    rows = db.execute("SELECT event FROM events WHERE payment = ? ORDER BY rowid", [payment])
    events = {(it["eventCode"], it["success"]): it for it in (json.loads(text) for (text,) in rows)}
    paid = events.get(("AUTHORISATION", "true"))
    if json.loads(row[0])[0] != amount or (paid and paid["amount"] != amount):
        raise ValueError(f"{payment} was requested or paid with another amount than {amount}")
    if events.keys() & {("CAPTURE_FAILED", "true"), ("CANCELLATION", "true")}:
        return Reversed()
    if paid:
        return Paid(paid["pspReference"])
    if events.keys() & {("AUTHORISATION", "false"), ("OFFER_CLOSED", "true")}:
        return Declined("Refused")
    return read_reply(json.loads(row[1])) if row[1] else holdfast.UNKNOWN


@hf.payment("payments/{payment}/collect", find=find, book=book, resend_for=timedelta(days=6))
def collect(payment: str, amount: dict, method: dict):
    args = json.dumps([amount, method])
    db.execute("INSERT OR IGNORE INTO requests VALUES (?, ?, NULL)", [payment, args])
    request = {"reference": payment, "amount": amount, "paymentMethod": method}
    request |= {"merchantAccount": MERCHANT, "returnUrl": RETURN_URL}
    key = holdfast.current_grant().idempotency_key
    reply = adyen.checkout.payments_api.payments(request, idempotency_key=key).message
    outcome = read_reply(reply)  # raises for an unreadable reply, which must not be stored
    db.execute("UPDATE requests SET reply = ? WHERE payment = ?", [json.dumps(reply), payment])
    return outcome


def receive(notification):  # your webhook: answer 200 if it returns
    for item in notification["notificationItems"]:
        event = item["NotificationRequestItem"]
        signature = event["additionalData"]["hmacSignature"].encode()
        if not hmac.compare_digest(signature, generate_notification_sig(event, HMAC_KEY)):
            raise PermissionError("the event does not have Adyen's signature")
        payment = event["merchantReference"]
        if event["merchantAccountCode"] == MERCHANT and (row := read_row(payment)):
            db.execute("INSERT OR IGNORE INTO events VALUES (?, ?)", [payment, json.dumps(event)])
            hf.settle(collect, payment, *json.loads(row[0]))
