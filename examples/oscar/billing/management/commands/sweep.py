from billing.models import State, Transfer
from billing.sweep import sweep
from django.core.management.base import BaseCommand


class Command(BaseCommand):
    help = "Try to finish every pending charge and refund. Run this every minute."

    def handle(self, **_options: object) -> str:
        sweep()
        return f"{Transfer.objects.filter(state=State.PENDING).count()} pending"
