"""The HTTP client of the simulated provider. It stands for a provider's SDK, and never retries."""

from __future__ import annotations

from http import HTTPStatus
from typing import Final

import aiohttp
import msgspec

from holdfast_demo.messages.message_store import Message, Order
from holdfast_demo.provider.provider_rules import LookupFailed, ProviderStatement, WebhookPage
from holdfast_demo.provider.provider_rules import Transfer as Transfer
from holdfast_demo.provider.provider_rules import Webhook as Webhook

STATEMENT_TIMEOUT_SECONDS: Final = 60.0
"""Timeout for fetching the provider's statement: covers process startup, or listing a million movements."""


class NoResponse(Exception):
    """The provider did not answer. It may have executed the request."""


class ProviderClient:
    """Calls the provider. Every method raises `NoResponse` on a timeout or a connection error."""

    def __init__(self, url: str, timeout_seconds: float = STATEMENT_TIMEOUT_SECONDS) -> None:
        self._url = url
        self._timeout = aiohttp.ClientTimeout(total=timeout_seconds)

    async def charge(
        self, payment: str, customer: str, amount: int, currency: str, idempotency_key: str
    ) -> Transfer:
        """Ask the provider to charge `customer`, and return the charge, whose status may be pending or failed."""
        request = Message(payment, customer, "collect", amount, currency)
        return await self._execute_order(request, idempotency_key)

    async def refund(
        self,
        payment: str,
        refund_id: str,
        customer: str,
        amount: int,
        currency: str,
        idempotency_key: str,
    ) -> Transfer:
        """Ask the provider to refund all or part of a charge, and return the refund, whose status may be failed."""
        request = Message(payment, customer, "refund", amount, currency, refund_id)
        return await self._execute_order(request, idempotency_key)

    async def find_charge(self, payment: str) -> Transfer | None:
        """Ask the provider for the charge of `payment`; return None if there is none. Raise `LookupFailed` if the query fails."""
        return await self._find_transfer(Order(payment, "collect"))

    async def find_refund(self, payment: str, refund_id: str) -> Transfer | None:
        """Ask the provider for the refund `refund_id`; return None if there is none. Raise `LookupFailed` if the query fails."""
        return await self._find_transfer(Order(payment, "refund", refund_id))

    async def list_bounces(self) -> list[Webhook]:
        """Return a webhook for every bounced charge. With a real provider, this query would cover only the last few days."""
        return msgspec.json.decode(await self._request("GET", "/bounces"), type=list[Webhook])

    async def fetch_webhooks(self, after: int) -> WebhookPage:
        """Fetch the provider's webhooks, skipping the first `after` of them, and wait briefly if there are no new ones."""
        body = await self._request("GET", f"/webhooks?after={after}")
        return msgspec.json.decode(body, type=WebhookPage)

    async def fetch_statement(self) -> ProviderStatement:
        """Fetch the provider's books."""
        return msgspec.json.decode(await self._request("GET", "/statement"), type=ProviderStatement)

    async def _execute_order(self, request: Message, idempotency_key: str) -> Transfer:
        headers = {"Idempotency-Key": idempotency_key}
        body = await self._request("POST", "/execute", msgspec.json.encode(request), headers)
        return msgspec.json.decode(body, type=Transfer)

    async def _find_transfer(self, order: Order) -> Transfer | None:
        body = await self._request("POST", "/find", msgspec.json.encode(order))
        transfer: Transfer | None = msgspec.json.decode(body, type=Transfer | None)
        return transfer

    async def _request(
        self,
        method: str,
        path: str,
        body: bytes | None = None,
        headers: dict[str, str] | None = None,
    ) -> bytes:
        url = self._url + path
        try:
            async with aiohttp.request(
                method, url, data=body, headers=headers, timeout=self._timeout
            ) as response:
                if response.status == HTTPStatus.SERVICE_UNAVAILABLE:
                    raise LookupFailed(await response.text())
                response.raise_for_status()
                return await response.read()
        except (TimeoutError, aiohttp.ClientError) as error:
            raise NoResponse(
                f"the provider did not answer {url}: {type(error).__name__}"
            ) from error
