"""The example's payments.py without Holdfast: the first request and its success are committed, and no lock spans a call."""

from datetime import timedelta
from uuid import UUID

from billing import gateway
from billing.books import book
from billing.models import State, Transfer
from django.db import models
from django.utils import timezone

from holdfast import Declined, Paid, Processing  # the plain values that the gateway returns

DATABASE = "default"
RESEND_FOR = timedelta(hours=23)


class Sent(models.Model):
    id = models.UUIDField(primary_key=True)
    created = models.DateTimeField(auto_now_add=True)
    reference = models.CharField(max_length=255, blank=True)


def pay(pk: UUID, may_send: bool = True) -> None:
    transfer = Transfer.objects.get(pk=pk)
    outcome = gateway.look_up(transfer)
    if outcome is None and may_send and transfer.state == State.PENDING:
        sent, is_first = Sent.objects.using(DATABASE).get_or_create(pk=pk)
        age = timezone.now() - sent.created
        if sent.reference:
            outcome = Paid(sent.reference)
        elif transfer.is_cancelled() or age > RESEND_FOR + timedelta(hours=1):
            outcome = Declined("not_found")
        elif is_first or age < RESEND_FOR:
            outcome = gateway.send(transfer, str(pk))
            if isinstance(outcome, Paid):
                Sent.objects.using(DATABASE).filter(pk=pk).update(reference=outcome.reference)
    if not isinstance(outcome, Processing | None):
        book(pk, outcome)


def settle(pk: UUID) -> None:
    pay(pk, may_send=False)
