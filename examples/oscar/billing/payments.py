"""Moves the money of each transfer once."""

from datetime import timedelta
from uuid import UUID

import holdfast
from billing import gateway
from billing.books import book
from billing.models import Transfer
from holdfast.contrib.django import get_client

hf = get_client()


def find(pk: UUID) -> holdfast.Outcome | None:
    return gateway.look_up(Transfer.objects.get(pk=pk))


@hf.payment("shop/transfers/{pk}", find=find, book=book, resend_for=timedelta(hours=23), wait=3)
def pay(pk: UUID) -> holdfast.Outcome:
    transfer = Transfer.objects.get(pk=pk)
    if transfer.is_cancelled():
        return holdfast.Declined("cancelled")
    return gateway.send(transfer, holdfast.current_grant().idempotency_key)


def settle(pk: UUID) -> None:
    hf.settle(pay, pk)


def recheck(pk: UUID) -> None:
    outcome = hf.settle(pay, pk)
    if isinstance(outcome, holdfast.Paid | holdfast.Declined | holdfast.Reversed):
        book(pk, outcome)  # a restore may have erased a booking that Holdfast has recorded as made
