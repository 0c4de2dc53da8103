from django.core.management.base import BaseCommand
from oscar.apps.catalogue.models import ProductClass
from oscar.apps.partner.models import Partner


class Command(BaseCommand):
    help = "Put a ticket for 20 euros into the catalogue."

    def handle(self, **_options: object) -> None:
        tickets, _ = ProductClass.objects.get_or_create(name="Ticket", requires_shipping=False)
        product, _ = tickets.products.get_or_create(title="Concert ticket")
        partner, _ = Partner.objects.get_or_create(name="Box office")
        product.stockrecords.get_or_create(
            partner=partner, partner_sku="ticket", defaults={"price": 20, "num_in_stock": 1000}
        )
