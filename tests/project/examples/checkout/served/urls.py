"""The example's URLs, and some that save a test the start of a Django process."""

from uuid import uuid4

from billing import payments
from django.contrib.auth import login
from django.contrib.auth.models import User
from django.core.management import call_command
from django.db import transaction
from django.http import HttpResponse
from django.urls import include, path


def sign_up(request):
    create = User.objects.create_superuser if "staff" in request.GET else User.objects.create_user
    login(request, create(uuid4().hex))
    return HttpResponse(str(request.user.pk))


@transaction.non_atomic_requests
def sweep(_request):
    return HttpResponse(call_command("sweep"))


@transaction.non_atomic_requests
def recheck(_request):
    call_command("recheck", 30)
    return HttpResponse()


@transaction.non_atomic_requests
def reconcile(_request):
    payments.hf.reconcile(payments.pay, older_than=0)
    return HttpResponse()


urlpatterns = [
    path("sign-up/", sign_up),
    path("sweep/", sweep),
    path("recheck/", recheck),
    path("reconcile/", reconcile),
    path("", include("shop.urls")),
]
