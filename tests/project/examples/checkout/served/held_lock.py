"""The example's payments.py without Holdfast: the transfer's row stays locked while the provider is called."""

from datetime import timedelta
from uuid import UUID

from billing import gateway
from billing.books import book
from billing.models import State, Transfer
from django.db import connection, transaction
from django.utils import timezone

from holdfast import Declined, Processing  # the plain values that the gateway returns

STALL_SECONDS_MAX = 15


@transaction.atomic
def pay(pk: UUID, may_send: bool = True) -> None:
    with connection.cursor() as cursor:
        cursor.execute(f"SET LOCAL idle_in_transaction_session_timeout = '{STALL_SECONDS_MAX}s'")
    transfer = Transfer.objects.select_for_update(nowait=True).get(pk=pk)
    outcome = gateway.look_up(transfer)
    if outcome is None and may_send and transfer.state == State.PENDING:
        age = timezone.now() - transfer.created
        if transfer.is_cancelled() or age > timedelta(hours=24):
            outcome = Declined("not_found")
        elif age < timedelta(hours=23):
            outcome = gateway.send(transfer, str(pk))
    if not isinstance(outcome, Processing | None):
        book(pk, outcome)


def settle(pk: UUID) -> None:
    pay(pk, may_send=False)
