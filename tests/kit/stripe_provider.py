"""The example's mock of Stripe behind an asynchronous server, with a fault for each payment.

A payment's name begins with the fault that its first request meets. A worker's API key ends with its language.
"""

from __future__ import annotations

import runpy
from collections import defaultdict
from pathlib import Path

from aiohttp import web

MOCK = Path(__file__).parents[2] / "examples" / "payments" / "mock_stripe.py"
AMOUNT = 1999
METHODS = {
    "declined": "pm_card_chargeDeclined",
    "authenticated": "pm_card_authenticationRequired",
    "debit": "pm_debit_succeeds",
}


def build_order(payment):
    method = METHODS.get(payment.partition("-")[0], "pm_card_visa")
    return {"payment": payment, "customer": f"cus_{payment}", "method": method, "amount": AMOUNT}


class StripeProvider:
    """Serves one account. `faults` has a coroutine function for each further fault, which runs after the charge."""

    def __init__(self):
        self.account = runpy.run_path(str(MOCK))["Account"]("")
        self.faults = {}
        self.senders = defaultdict(list)
        """The language of each request to charge a payment."""
        self.late = []
        """The requests that are still on their way."""
        self.app = web.Application()
        self.app.router.add_post("/v1/payment_intents", self._charge)
        self.app.router.add_get("/v1/payment_intents", self._look_up)

    def list_intents(self, payment):
        intents = self.account.intents.values()
        return [each for each in intents if each["metadata"]["payment"] == payment]

    async def _charge(self, request):
        form = dict(await request.post())
        payment, language = (
            form["metadata[payment]"],
            request.headers["Authorization"].rpartition("_")[2],
        )
        fault = None if self.senders[payment] else payment.partition("-")[0]
        self.senders[payment].append(language)
        write = (request.path, form, request.headers["Idempotency-Key"])
        if fault == "late":
            self.late.append(write)
            return web.Response(status=504)
        status, body = self.account.write(*write)
        if fault in self.faults:
            await self.faults[fault](language)
        elif fault == "failed":
            status, body = 500, {"error": {"type": "api_error", "message": "An error occurred."}}
        elif fault in ("timeout", "lost"):
            return web.Response(status=504)
        elif payment.startswith("reset"):  # every time, because Node's SDK repeats such a request
            request.transport.abort()
        return web.json_response(body, status=status)

    async def _look_up(self, request):
        status, body = self.account.read(request.path, dict(request.query))
        return web.json_response(body, status=status)
