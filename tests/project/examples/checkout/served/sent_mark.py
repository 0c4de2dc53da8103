"""The example's payments.py without Holdfast: the time of the first request is committed, and no lock is held during a call."""

from datetime import timedelta
from uuid import UUID

from billing import gateway
from billing.books import book
from billing.models import State, Transfer
from django.db import models
from django.utils import timezone

from holdfast import Declined, Processing  # the plain values that the gateway returns

RESEND_FOR = timedelta(hours=23)


class Sent(models.Model):
    id = models.UUIDField(primary_key=True)
    created = models.DateTimeField(auto_now_add=True)


def pay(pk: UUID, may_send: bool = True) -> None:
    transfer = Transfer.objects.get(pk=pk)
    outcome = gateway.look_up(transfer)
    if outcome is None and may_send and transfer.state == State.PENDING:
        sent, is_first = Sent.objects.get_or_create(pk=pk)
        age = timezone.now() - sent.created
        if transfer.is_cancelled() or age > RESEND_FOR + timedelta(hours=1):
            outcome = Declined("not_found")
        elif is_first or age < RESEND_FOR:
            outcome = gateway.send(transfer, str(pk))
    if not isinstance(outcome, Processing | None):
        book(pk, outcome)


def settle(pk: UUID) -> None:
    pay(pk, may_send=False)
