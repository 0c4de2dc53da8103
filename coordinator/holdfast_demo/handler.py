"""Payment handlers that charge and refund once. This is the code to copy.

Each handler calls the provider and books the result. If an attempt ends in any other way than a return or a `no_effect`
exception, `once` runs the `recover` function on the next delivery. That function asks the provider what happened and finishes
the job. The demo injects its faults from outside, so this module has no code for them.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from typing import NamedTuple

from holdfast import NOT_DONE, AsyncClient, NotDone, current_grant
from holdfast_demo.provider_client import Declined, ProviderClient
from holdfast_ledger import AsyncLedger


class PaymentNotYetCollected(Exception):
    """A refund arrived before its payment was collected. Deliver the message again later."""


class Handlers(NamedTuple):
    """The handlers of a worker. Each returns the provider's reference."""

    collect: Callable[[str, str, int, str], Awaitable[str]]
    refund: Callable[[str, str, str, int, str], Awaitable[str]]


def create_handlers(hf: AsyncClient, provider: ProviderClient, ledger: AsyncLedger) -> Handlers:
    """Create the collect and refund handlers."""

    async def book_charge(payment: str, customer: str, amount: int, currency: str) -> None:
        # The grant carries the fence. exist_ok: an earlier attempt may have failed after booking.
        await ledger.capture(
            current_grant(),
            payment=payment,
            customer=customer,
            amount=amount,
            currency=currency,
            exist_ok=True,
        )

    async def find_charge(payment: str, customer: str, amount: int, currency: str) -> str | NotDone:
        reference = await provider.find_charge(payment)
        if reference is None:
            return NOT_DONE
        await book_charge(payment, customer, amount, currency)
        return reference

    @hf.once(
        "payments/{payment}/collect",
        lock="customers/{customer}",
        recover=find_charge,
        no_effect=(Declined,),
    )
    async def collect(payment: str, customer: str, amount: int, currency: str) -> str:
        key = current_grant().idempotency_key
        reference = await provider.charge(payment, customer, amount, currency, key)
        await book_charge(payment, customer, amount, currency)
        return reference

    async def book_refund(
        payment: str, refund_id: str, customer: str, amount: int, currency: str
    ) -> None:
        await ledger.refund(
            current_grant(),
            payment=payment,
            refund_id=refund_id,
            customer=customer,
            amount=amount,
            currency=currency,
            exist_ok=True,
        )

    async def find_refund(
        payment: str, refund_id: str, customer: str, amount: int, currency: str
    ) -> str | NotDone:
        reference = await provider.find_refund(payment, refund_id)
        if reference is None:
            return NOT_DONE
        await book_refund(payment, refund_id, customer, amount, currency)
        return reference

    @hf.once(
        "payments/{payment}/refunds/{refund_id}",
        lock="customers/{customer}",
        recover=find_refund,
        no_effect=(Declined, PaymentNotYetCollected),
    )
    async def refund(
        payment: str, refund_id: str, customer: str, amount: int, currency: str
    ) -> str:
        if await ledger.payment(payment) is None:
            raise PaymentNotYetCollected(f"payment {payment} has not been collected")
        key = current_grant().idempotency_key
        reference = await provider.refund(payment, refund_id, customer, amount, currency, key)
        await book_refund(payment, refund_id, customer, amount, currency)
        return reference

    return Handlers(collect, refund)
