"""Payment handlers that charge and refund once, and finish every payment without an operator. This is the code to copy.

A handler calls the provider and books the answer. If it is interrupted, or the answer is "pending", its `recover` function later
asks the provider and books that answer. Whichever comes first runs it: the next delivery, a webhook, or `reconcile`.

Acknowledge a message when its handler returns, or raises `Pending`, `Declined` or `RefundRefused`. After any other error, deliver
it again. The demo injects its faults from outside, so this module has no code for them.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from contextlib import suppress
from typing import NamedTuple

from holdfast import NOT_DONE, AsyncClient, NotDone, Pending, current_grant
from holdfast_demo.provider_client import ProviderClient, Transfer, Webhook
from holdfast_ledger import AsyncLedger, RefundRefused


class Declined(Exception):
    """The provider refused a charge or refund for good. No money moved."""


class PaymentNotYetCollected(Exception):
    """A refund arrived before its payment was collected. Deliver the message again later."""


class Handlers(NamedTuple):
    """The handlers of a worker. `collect` and `refund` return the provider's reference."""

    collect: Callable[[str, str, int, str], Awaitable[str]]
    refund: Callable[[str, str, str, int, str], Awaitable[str]]
    webhook: Callable[[Webhook], Awaitable[None]]
    reconcile: Callable[[float, float], Awaitable[None]]


def create_handlers(hf: AsyncClient, provider: ProviderClient, ledger: AsyncLedger) -> Handlers:
    """Create the handlers for messages and webhooks, and the periodic job."""
    # -- charges

    async def book_charge(
        charge: Transfer, payment: str, customer: str, amount: int, currency: str
    ) -> str:
        if charge.status == "pending":
            raise Pending(check_after=charge.decided_within_seconds)
        if charge.status == "failed":
            raise Declined(charge.reason)
        await ledger.capture(
            current_grant(),  # carries the fence
            payment=payment,
            customer=customer,
            amount=amount,
            currency=currency,
            reference=charge.reference,
            exist_ok=True,  # an earlier attempt may have failed after booking
        )
        return charge.reference

    async def find_charge(payment: str, customer: str, amount: int, currency: str) -> str | NotDone:
        charge = await provider.find_charge(payment)
        if charge is None:
            return NOT_DONE
        return await book_charge(charge, payment, customer, amount, currency)

    @hf.once(
        "payments/{payment}/collect",
        lock="customers/{customer}",
        recover=find_charge,
        verify=True,  # also looks before a first charge, if the store may have lost records
        keep=True,  # so that `reconcile` needs no message
        final=(Declined,),
    )
    async def collect(payment: str, customer: str, amount: int, currency: str) -> str:
        key = current_grant().idempotency_key
        charge = await provider.charge(payment, customer, amount, currency, key)
        return await book_charge(charge, payment, customer, amount, currency)

    # -- refunds

    async def book_refund(
        reference: str | None,
        payment: str,
        refund_id: str,
        customer: str,
        amount: int,
        currency: str,
    ) -> None:
        await ledger.refund(
            current_grant(),
            payment=payment,
            refund_id=refund_id,
            customer=customer,
            amount=amount,
            currency=currency,
            reference=reference,
            exist_ok=True,
        )

    async def finish_refund(
        paid: Transfer, payment: str, refund_id: str, customer: str, amount: int, currency: str
    ) -> str:
        if paid.status == "failed":
            grant = current_grant()
            await ledger.reverse_refund(grant, payment=payment, refund_id=refund_id, exist_ok=True)
            raise Declined(paid.reason)
        await book_refund(paid.reference, payment, refund_id, customer, amount, currency)
        return paid.reference

    async def find_refund(
        payment: str, refund_id: str, customer: str, amount: int, currency: str
    ) -> str | NotDone:
        paid = await provider.find_refund(payment, refund_id)
        if paid is None:
            return NOT_DONE
        return await finish_refund(paid, payment, refund_id, customer, amount, currency)

    @hf.once(
        "payments/{payment}/refunds/{refund_id}",
        lock="customers/{customer}",
        recover=find_refund,
        verify=True,
        keep=True,
        final=(Declined, RefundRefused),
    )
    async def pay_refund(
        payment: str, refund_id: str, customer: str, amount: int, currency: str
    ) -> str:
        # Book first: the ledger refuses a refund above what is left, and must do so before money moves.
        await book_refund(None, payment, refund_id, customer, amount, currency)
        key = current_grant().idempotency_key
        paid = await provider.refund(payment, refund_id, customer, amount, currency, key)
        return await finish_refund(paid, payment, refund_id, customer, amount, currency)

    async def refund(
        payment: str, refund_id: str, customer: str, amount: int, currency: str
    ) -> str:
        # Outside `once`, so that waiting for a charge that never succeeds cannot leave a key in doubt.
        if await ledger.payment(payment) is None:
            raise PaymentNotYetCollected(f"payment {payment} has not been collected")
        return await pay_refund(payment, refund_id, customer, amount, currency)

    # -- what finishes a payment if no message does

    async def webhook(event: Webhook) -> None:
        charge = event.charge
        # Webhooks come early, late and twice. `settle` asks the provider for the present state, and never charges.
        with suppress(Declined, Pending):
            await hf.settle(
                collect, charge.payment, charge.customer, charge.amount, charge.currency
            )
        if event.type == "bounced":
            async with hf.lock(f"customers/{charge.customer}", wait=30) as grant:
                await ledger.reverse_capture(
                    grant, payment=charge.payment, reference=event.reference, exist_ok=True
                )

    async def reconcile(older_than: float, reopen_after: float) -> None:
        # rerun: an order that never reached the provider is carried out, not just reopened.
        await hf.reconcile(
            collect, pay_refund, rerun=True, older_than=older_than, reopen_after=reopen_after
        )
        # The key of a booked charge is done, so only the provider's list reveals a bounce whose webhook was lost.
        for event in await provider.list_bounces():
            booked = await ledger.payment(event.charge.payment)
            if booked is None or not booked.reversed:
                await webhook(event)

    return Handlers(collect, refund, webhook, reconcile)
