"""The forms of the checkout and of a refund."""

import uuid
from decimal import Decimal

from django import forms


class PaymentForm(forms.Form):
    """Offers the mock's payment methods. A real shop gets the method's id from Stripe.js."""

    method = forms.ChoiceField(
        choices={
            "pm_card_visa": "A good card",
            "pm_card_chargeDeclined": "A declined card",
            "pm_card_authenticationRequired": "A declined card that is authenticated later",
            "pm_unknown": "A card that Stripe does not know",
            "pm_card_refundFail": "A card whose refunds fail later",
            "pm_card_createDispute": "A card whose refunds are refused",
            "pm_debit_succeeds": "A bank debit that succeeds later",
            "pm_debit_fails": "A bank debit that fails later",
        }
    )


class RefundForm(forms.Form):
    """Carries the refund's id, so that a form that is submitted twice makes one refund."""

    pk = forms.UUIDField(initial=uuid.uuid4, widget=forms.HiddenInput)
    amount = forms.DecimalField(min_value=Decimal("0.01"), max_digits=12, decimal_places=2)
