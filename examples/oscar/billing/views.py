"""The status of a payment, refunds and the webhook. No view calls the provider inside a transaction."""

from uuid import UUID

import stripe
from django.conf import settings
from django.contrib.auth.decorators import login_required, permission_required
from django.db import transaction
from django.http import HttpRequest, HttpResponse, HttpResponseBadRequest
from django.shortcuts import get_object_or_404, redirect, render
from django.views.decorators.csrf import csrf_exempt
from oscar.apps.order.models import Order

from billing import books, gateway, payments
from billing.forms import RefundForm
from billing.models import Transfer
from billing.sweep import try_to_pay


@login_required
def show_payment(request: HttpRequest, pk: UUID) -> HttpResponse:
    order = get_object_or_404(Order, sources__transfers=pk, user=request.user)
    return render(request, "billing/payment.html", {"order": order})


@transaction.non_atomic_requests
@permission_required("billing.add_transfer", raise_exception=True)
def refund_order(request: HttpRequest, number: str) -> HttpResponse:
    order = get_object_or_404(Order, number=number)
    form = RefundForm(request.POST or None)
    if form.is_valid():
        if books.add_refund(order, **form.cleaned_data):
            try_to_pay(form.cleaned_data["pk"])
            return redirect(request.path)
        form.add_error("amount", "This is more than is left, or this form has been used already.")
    refunds = Transfer.objects.filter(source__order=order, is_refund=True).order_by("created")
    context = {"order": order, "form": form, "refunds": refunds}
    return render(request, "billing/refund.html", context)


@transaction.non_atomic_requests
@csrf_exempt
def receive_event(request: HttpRequest) -> HttpResponse:
    """Look up the transfer that an event names. After an exception, Django answers 500 and Stripe repeats the event."""
    signature, secret = request.headers.get("Stripe-Signature", ""), settings.STRIPE_WEBHOOK_SECRET
    try:
        event = stripe.Webhook.construct_event(request.body, signature, secret)
    except ValueError, stripe.SignatureVerificationError:
        return HttpResponseBadRequest()
    for transfer in Transfer.objects.filter(pk=gateway.read_transfer_id(event.data.object)):
        payments.settle(transfer.pk)
    return HttpResponse()
