import logging
from argparse import ArgumentParser
from datetime import timedelta

from billing import payments
from billing.models import Transfer
from django.core.management.base import BaseCommand, CommandError
from django.utils import timezone

log = logging.getLogger(__name__)


class Command(BaseCommand):
    help = "Look up and book every recent transfer. Run this daily, and after a restore."

    def add_arguments(self, parser: ArgumentParser) -> None:
        parser.add_argument("days", type=int, help="the age of the oldest transfer to look up")

    def handle(self, days: int, **_options: object) -> None:
        since = timezone.now() - timedelta(days=days)
        failures = 0
        for transfer in Transfer.objects.filter(created__gte=since).order_by("created"):
            try:
                payments.recheck(transfer.pk)
            except Exception:
                log.exception("transfer %s was not rechecked", transfer.pk)
                failures += 1
        if failures:
            raise CommandError(f"{failures} of the transfers failed; run the command again")
