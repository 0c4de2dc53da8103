"""Repeats the call for each transfer until the transfer has an outcome."""

import logging
from uuid import UUID

from billing import payments
from billing.models import State, Transfer

log = logging.getLogger(__name__)


def try_to_pay(pk: UUID) -> None:
    try:
        payments.pay(pk)
    except Exception:
        log.exception("transfer %s is left to the next sweep", pk)


def sweep() -> None:
    for transfer in Transfer.objects.filter(state=State.PENDING).order_by("created"):
        try_to_pay(transfer.pk)
