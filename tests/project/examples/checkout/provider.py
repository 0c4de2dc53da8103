"""The Stripe mock of examples/payments, which a test can also take down, delay, or make ignore idempotency keys."""

import contextlib
import runpy
import threading
from collections import deque
from pathlib import Path

from kit.waiting import WITHIN_SECONDS

ROOT = Path(__file__).parents[4]
MOCK = runpy.run_path(str(ROOT / "examples" / "payments" / "mock_stripe.py"))


class Gate:
    """Holds one request, before or after it takes effect."""

    def __init__(self, is_before):
        self.is_before = is_before
        self.reached, self.opened, self.passed = (threading.Event() for _ in range(3))

    def hold(self):
        self.reached.set()
        self.opened.wait(WITHIN_SECONDS)

    def open(self):
        self.opened.set()
        assert self.passed.wait(WITHIN_SECONDS)


class Endpoint(MOCK["Endpoint"]):
    gate = None

    def handle(self):
        if not self.server.is_down:
            with contextlib.suppress(ConnectionError):  # the worker has been killed
                super().handle()
        if self.gate:
            self.gate.passed.set()

    def _write(self, account, form):
        if not self.server.has_keys:
            del self.headers["Idempotency-Key"]
        with account.mutex:
            self.gate = self.server.gates.popleft() if self.server.gates else None
        if self.gate and self.gate.is_before:
            self.gate.hold()
        super()._write(account, form)

    def _respond(self, status, body):
        if self.gate:
            self.gate.hold()
        super()._respond(status, body)


class Provider(MOCK["Server"]):
    def __init__(self, port, webhook_url):
        super().__init__(port, webhook_url)
        self.RequestHandlerClass = Endpoint
        self.is_down, self.has_keys, self.gates = False, True, deque()

    def change_charge(self, user, status):
        """Give a user's only charge another status, and queue the event."""
        account = self.account
        with account.mutex:
            (charge,) = (
                each for each in account.intents.values() if each["customer"] == f"cus_{user}"
            )
            account._update(charge, status, status=status, last_payment_error=None)

    def list_moves(self, user):
        """Return the euros of a user's successful charges, and of the successful refunds as negative numbers."""
        account = self.account
        with account.mutex:
            charges = {k: v for k, v in account.intents.items() if v["customer"] == f"cus_{user}"}
            refunds = [v for v in account.refunds.values() if v["payment_intent"] in charges]
            return [
                sign * each["amount"] / 100
                for sign, moves in ((1, charges.values()), (-1, refunds))
                for each in moves
                if each["status"] == "succeeded"
            ]
