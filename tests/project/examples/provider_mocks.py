"""Small mocks of the PayPal and Adyen APIs on the loopback interface, for the handlers of examples/providers."""

from __future__ import annotations

import base64
import hmac
import json
from http.server import BaseHTTPRequestHandler, HTTPServer

HMAC_KEY = "0123456789ABCDEF"
MERCHANT = "Bookshop"


class Account:
    """A mock provider account that replays the response to an idempotency key for `window` seconds of the clock `now`."""

    window: float
    key_header: str

    def __init__(self, now):
        self.now = now
        self.replies = {}
        self.faults = []
        """What happens to the next writes: "lost request", "lost response", "500" or "garbled". Only the first has no effect."""
        self.writes = 0

    def write(self, path, body, key):
        self.writes += 1
        if key not in self.replies or self.now() - self.replies[key][0] >= self.window:
            self.replies[key] = self.now(), json.dumps(self.execute(path, body))
        return json.loads(self.replies[key][1])


class PayPal(Account):
    window, key_header = 6 * 3600, "PayPal-Request-Id"
    capture_status = "COMPLETED"

    def __init__(self, now):
        super().__init__(now)
        self.orders = {}
        self.captures = []

    def read(self, path):
        order = self.orders.get(path.rpartition("/")[2])
        return (200, order) if order else (404, {"name": "RESOURCE_NOT_FOUND"})

    def execute(self, path, body):
        if path == "/v2/checkout/orders":
            name = f"O{len(self.orders) + 1}"
            self.orders[name] = order = {"id": name, "status": "PAYER_ACTION_REQUIRED"}
            order["links"] = [{"rel": "payer-action", "href": f"approve/{name}"}]
            order["purchase_units"] = body["purchase_units"]
            return 200, order
        order = self.orders[path.split("/")[-2]]
        issue = {
            "PAYER_ACTION_REQUIRED": "ORDER_NOT_APPROVED",
            "COMPLETED": "ORDER_ALREADY_CAPTURED",
        }.get(order["status"])
        if issue or self.capture_status == "INSTRUMENT_DECLINED":
            details = [{"issue": issue or self.capture_status}]
            return 422, {"name": "UNPROCESSABLE_ENTITY", "details": details}
        (unit,) = order["purchase_units"]
        capture = {
            "id": f"C-{order['id']}",
            "status": self.capture_status,
            "amount": unit["amount"],
        }
        self.captures.append(capture)
        unit["payments"], order["status"] = {"captures": [capture]}, "COMPLETED"
        return 201, order

    def approve(self, link):
        self.orders[link.removeprefix("approve/")]["status"] = "APPROVED"

    def decide(self, status):
        for each in self.captures:
            each["status"] = status

    def list_paid(self):
        return [each["id"] for each in self.captures if each["status"] == "COMPLETED"]


class Adyen(Account):
    window, key_header = 7 * 86_400, "Idempotency-Key"
    result = "Authorised"

    def __init__(self, now):
        super().__init__(now)
        self.payments = []
        self.events = []

    def execute(self, path, body):
        assert path == "/payments"
        payment = body | {"psp": f"PSP{len(self.payments) + 1}", "is_paid": False}
        self.payments.append(payment)
        if self.result == "RedirectShopper":
            return 200, {"resultCode": self.result, "action": {"type": "redirect", "url": "bank"}}
        self._report(payment, "AUTHORISATION", self.result == "Authorised")
        return 200, {"resultCode": self.result, "pspReference": payment["psp"]}

    def report(self, code, success=True):
        """Record an Adyen event with the given code for every payment."""
        for each in self.payments:
            self._report(each, code, success)

    def _report(self, payment, code, success):
        payment["is_paid"] = code == "AUTHORISATION" and success
        event = {
            "pspReference": payment["psp"],
            "merchantAccountCode": payment["merchantAccount"],
            "merchantReference": payment["reference"],
            "amount": payment["amount"],
            "eventCode": code,
            "success": str(success).lower(),
        }
        self.events.append(event)

    def list_paid(self):
        return [each["psp"] for each in self.payments if each["is_paid"]]


def sign(event):
    """Return the notification in which Adyen delivers an event."""
    fields = event | event["amount"]
    names = "pspReference originalReference merchantAccountCode merchantReference value currency eventCode success"
    text = ":".join(str(fields.get(name, "")) for name in names.split())
    signature = base64.b64encode(hmac.digest(bytes.fromhex(HMAC_KEY), text.encode(), "sha256"))
    item = event | {"additionalData": {"hmacSignature": signature.decode()}}
    return {"notificationItems": [{"NotificationRequestItem": item}]}


class Endpoint(BaseHTTPRequestHandler):
    timeout = 60

    def do_GET(self):
        self._respond(*self.server.account.read(self.path))

    def do_POST(self):
        account = self.server.account
        body = self.rfile.read(int(self.headers.get("Content-Length", "0")))
        if self.path == "/v1/oauth2/token":
            self._respond(200, {"access_token": "t", "token_type": "Bearer", "expires_in": 10**9})
            return
        fault = account.faults.pop(0) if account.faults else None
        if fault == "lost request":
            return
        key = self.headers.get(account.key_header) or object()
        response = account.write(self.path, json.loads(body or "{}"), key)
        if fault != "lost response":
            self._respond(*{"500": (500, {}), "garbled": (200, None)}.get(fault, response))

    def _respond(self, status, body):
        self.send_response(status)
        self.send_header("Content-Type", "application/json")
        self.end_headers()
        self.wfile.write(b"<html>" if body is None else json.dumps(body).encode())

    def log_request(self, *_details):
        """Suppress the request log."""


class Server(HTTPServer):
    account: Account

    def __init__(self, port):
        super().__init__(("127.0.0.1", port), Endpoint)
        self.url = f"http://127.0.0.1:{port}"
