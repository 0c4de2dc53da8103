"""The payment handlers. Each order moves money once, however often it is delivered and wherever an attempt fails."""

from collections.abc import Callable
from functools import partial

from provider import CardDeclined, Provider, Receipt

from holdfast import NOT_DONE, Client, NotDone, current_grant
from holdfast_ledger import Ledger, NotCaptured, RefundRefused


def collect_handler(
    hf: Client, ledger: Ledger, provider: Provider
) -> Callable[[str, str, int], Receipt]:
    """Build the handler that charges a customer and then books the capture."""
    book = partial(ledger.capture, currency="EUR", exist_ok=True)

    def find_charge(payment: str, customer: str, amount: int) -> Receipt | NotDone:
        grant = current_grant()
        ledger.raise_floor(grant)
        receipt = provider.find(payment)
        if receipt is None:
            return NOT_DONE
        book(grant, payment=payment, customer=customer, amount=amount)
        return receipt

    @hf.once("payments/{payment}/collect", recover=find_charge, no_effect=(CardDeclined,))
    def collect(payment: str, customer: str, amount: int) -> Receipt:
        grant = current_grant()
        ledger.raise_floor(grant)
        receipt = provider.charge(payment, amount, idempotency_key=grant.idempotency_key)
        book(grant, payment=payment, customer=customer, amount=amount)
        return receipt

    return collect


def refund_handler(
    hf: Client, ledger: Ledger, provider: Provider
) -> Callable[[str, str, str, int], Receipt]:
    """Build the handler that books a refund and then pays it.

    Booking first keeps an excessive refund from the provider, even while another refund of the payment is in doubt.
    """
    book = partial(ledger.refund, currency="EUR", exist_ok=True)

    def find_refund(payment: str, refund_id: str, customer: str, amount: int) -> Receipt | NotDone:
        ledger.raise_floor(current_grant())
        return provider.find(payment, refund_id) or NOT_DONE

    @hf.once(
        "payments/{payment}/refunds/{refund_id}",
        recover=find_refund,
        no_effect=(NotCaptured, RefundRefused),
    )
    def refund(payment: str, refund_id: str, customer: str, amount: int) -> Receipt:
        grant = current_grant()
        book(grant, payment=payment, refund_id=refund_id, customer=customer, amount=amount)
        return provider.refund(payment, refund_id, amount, idempotency_key=grant.idempotency_key)

    return refund
