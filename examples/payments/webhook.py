"""Receive Stripe's events on the port given as the argument. An event only prompts a lookup, so it never moves money."""

import logging
import os
import sys
from http import HTTPStatus
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

import stripe
from handlers import HANDLERS, hf, ledger, read_orders

SECRET = os.environ.get("STRIPE_WEBHOOK_SECRET", "whsec_mock")
BODY_BYTES_MAX = 1 << 20

log = logging.getLogger("webhook")


def handle(body: bytes, signature: str) -> HTTPStatus:
    """Process one event. Stripe delivers it again unless the status is 2xx."""
    try:
        subject = stripe.Webhook.construct_event(body, signature, SECRET).data.object
    except ValueError, stripe.SignatureVerificationError:
        return HTTPStatus.BAD_REQUEST
    try:
        for order in read_orders(subject):
            hf.settle(HANDLERS[type(order)], order)
    except Exception:
        log.exception("an event was not processed, and Stripe will repeat it")
        return HTTPStatus.SERVICE_UNAVAILABLE
    return HTTPStatus.OK


class Endpoint(BaseHTTPRequestHandler):
    """Stands in for a view of your web framework."""

    timeout = 10

    def do_POST(self) -> None:
        length = self.headers.get("Content-Length", "")
        if length.isdecimal() and int(length) <= BODY_BYTES_MAX:
            status = handle(self.rfile.read(int(length)), self.headers.get("Stripe-Signature", ""))
        else:
            status = HTTPStatus.BAD_REQUEST
        self.send_response(status)
        self.end_headers()

    def log_request(self, *_details: object) -> None:
        """Keep the terminal quiet."""


if __name__ == "__main__":
    with hf, ledger, ThreadingHTTPServer(("127.0.0.1", int(sys.argv[1])), Endpoint) as server:
        server.serve_forever()
