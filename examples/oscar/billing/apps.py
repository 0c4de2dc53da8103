"""Connects the books to Oscar's orders."""

from django.apps import AppConfig
from oscar.apps.order.signals import order_status_changed


class BillingConfig(AppConfig):
    name = "billing"

    def ready(self) -> None:
        from billing import books

        order_status_changed.connect(books.undo_cancelled_order)
