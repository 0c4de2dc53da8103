"""Tests of the checkout, with a fake gateway: `python manage.py test`."""

from unittest.mock import patch
from uuid import uuid4

from django.contrib.auth.models import User
from django.core.management import CommandError, call_command
from django.db import transaction
from django.http import HttpResponse
from django.test import TestCase, override_settings
from oscar.apps.catalogue.models import Product
from oscar.apps.order.models import Order

from billing.books import book
from billing.models import Transfer
from billing.sweep import sweep
from holdfast import Declined, Paid
from holdfast.contrib.django import get_client


@override_settings(HOLDFAST_ADDRESS="memory://class-setup", HOLDFAST_OPTIONS={})
class StoreTestCase(TestCase):
    def setUp(self) -> None:
        self.enterContext(self.settings(HOLDFAST_ADDRESS=f"memory://{uuid4()}"))
        self.addCleanup(get_client().close)


class CheckoutTests(StoreTestCase):
    def setUp(self) -> None:
        super().setUp()
        self.look_up = self.enterContext(patch("billing.gateway.look_up", return_value=None))
        self.send = self.enterContext(patch("billing.gateway.send", return_value=Paid("pi_1")))
        call_command("stock_shop")
        self.client.force_login(User.objects.create_user("ada"))
        self.client.post(f"/basket/add/{Product.objects.get().pk}/", {"quantity": 1})
        self.client.get("/checkout/", follow=True)

    def check_out(self) -> HttpResponse:
        form = {"action": "place_order", "method": "pm_card_visa", "total": "20.00"}
        return self.client.post("/checkout/preview/", form, follow=True)

    def check_out_with_timeout(self) -> None:
        with patch("billing.gateway.send", side_effect=TimeoutError), self.assertLogs("billing"):
            self.assertContains(self.check_out(), "Please do not pay again")

    def test_second_card_is_charged_under_a_new_key(self) -> None:
        self.send.side_effect = [Declined("card_declined"), Paid("pi_2")]
        self.assertContains(self.check_out(), "This order is cancelled")
        self.assertContains(self.check_out(), "We have received your payment")
        self.assertEqual(len({call.args[1] for call in self.send.call_args_list}), 2)

    def test_basket_that_has_changed_since_the_preview_is_shown_again(self) -> None:
        self.client.post(f"/basket/add/{Product.objects.get().pk}/", {"quantity": 4})
        self.assertContains(self.check_out(), 'name="total" value="100.00"')
        self.send.assert_not_called()

    def test_sweep_books_a_charge_whose_response_was_lost(self) -> None:
        self.check_out_with_timeout()
        self.look_up.return_value = Paid("pi_1")
        sweep()
        self.assertEqual(Order.objects.get().status, "Paid")
        self.send.assert_not_called()

    def test_sweep_does_not_charge_a_cancelled_order(self) -> None:
        self.check_out_with_timeout()
        Order.objects.get().set_status("Cancelled")
        sweep()
        self.assertEqual(Transfer.objects.get().get_state_display(), "Declined")
        self.send.assert_not_called()

    def test_recheck_repeats_a_booking_that_the_database_has_lost(self) -> None:
        with patch("billing.payments.pay"):
            self.check_out()
        backup = transaction.savepoint_create()
        sweep()
        transaction.savepoint_rollback(backup)
        sweep()
        self.assertEqual(Order.objects.get().status, "Pending")
        call_command("recheck", 1)
        self.assertEqual(Order.objects.get().status, "Paid")
        self.send.assert_called_once()

    def test_recheck_never_charges_and_reports_a_failed_lookup(self) -> None:
        self.check_out_with_timeout()
        call_command("recheck", 1)
        self.look_up.side_effect = TimeoutError
        with self.assertLogs("billing"), self.assertRaisesMessage(CommandError, "1 of the"):
            call_command("recheck", 1)
        self.send.assert_not_called()

    def test_repeated_and_outdated_outcomes_change_nothing(self) -> None:
        self.check_out()
        for outcome in (Paid("pi_1"), Declined("card_declined")):
            book(Transfer.objects.get().pk, outcome)
        order = Order.objects.get()
        self.assertEqual((order.status, order.sources.get().amount_debited), ("Paid", 20))

    def test_checkout_inside_a_transaction_fails_before_the_charge(self) -> None:
        with transaction.atomic(), self.assertRaisesMessage(RuntimeError, "durable"):
            self.check_out()
        self.send.assert_not_called()
