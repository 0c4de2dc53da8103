"""The last steps of the checkout. Oscar charges and then places the order; this view commits the order and then charges."""

from typing import Any

from django.contrib.auth.decorators import login_required
from django.db import transaction
from django.http import HttpRequest, HttpResponse
from django.shortcuts import redirect
from django.utils.decorators import method_decorator
from oscar.apps.basket.models import Basket
from oscar.apps.checkout.exceptions import FailedPreCondition
from oscar.apps.checkout.views import PaymentDetailsView
from oscar.apps.payment.models import SourceType

from billing.forms import PaymentForm
from billing.models import Transfer
from billing.sweep import try_to_pay


@method_decorator([transaction.non_atomic_requests, login_required], name="dispatch")
class PaymentView(PaymentDetailsView):
    def submit(self, basket: Basket, **submission: Any) -> HttpResponse:
        with transaction.atomic(durable=True):
            if Basket.objects.select_for_update().get(pk=basket.pk).status == Basket.OPEN:
                self.place_pending_order(basket, **submission)
            charge = self.find_last_charge(basket.pk)
        if charge is None:  # another request has merged this basket into a new one
            return redirect("basket:summary")
        try_to_pay(charge.pk)
        return redirect(charge)

    def place_pending_order(
        self, basket: Basket, order_kwargs: dict, payment_kwargs: dict, **details: Any
    ) -> None:
        """Close the basket, and create its order and the order's charge."""
        number = f"{self.generate_order_number(basket)}-{basket.order_set.count() + 1}"
        order = self.place_order(number, basket=basket, **details, **order_kwargs)
        basket.submit()
        stripe, _ = SourceType.objects.get_or_create(code="stripe", defaults={"name": "Stripe"})
        source = order.sources.create(source_type=stripe, amount_allocated=order.total_incl_tax)
        source.transfers.create(amount=order.total_incl_tax, method=payment_kwargs["method"])

    def find_last_charge(self, basket_id: int) -> Transfer | None:
        charges = Transfer.objects.filter(is_refund=False, source__order__user=self.request.user)
        return charges.filter(source__order__basket=basket_id).order_by("source_id").last()

    def check_pre_conditions(self, request: HttpRequest) -> None:
        """Show a repeated click its payment. Oscar would report an empty basket, and the customer might order again."""
        shown = request.POST.get("basket", "")
        is_outdated = shown.isdecimal() and int(shown) != request.basket.pk
        if is_outdated and (charge := self.find_last_charge(int(shown))):
            raise FailedPreCondition(charge.get_absolute_url())
        super().check_pre_conditions(request)

    def handle_place_order_submission(self, request: HttpRequest) -> HttpResponse:
        form = PaymentForm(request.POST)
        if not form.is_valid():
            return self.render_payment_details(request)
        submission = self.build_submission(payment_kwargs=form.cleaned_data)
        if request.POST.get("total") != f"{submission['order_total'].incl_tax:.2f}":
            return self.render_preview(request, error="Your total has changed. Please check it.")
        return self.submit(**submission)

    def get_context_data(self, **context: Any) -> dict[str, Any]:
        return super().get_context_data(form=PaymentForm(self.request.POST or None), **context)
