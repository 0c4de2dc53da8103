"""The example's URLs, and two that save a test the start of a Django process."""

from uuid import uuid4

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


urlpatterns = [path("sign-up/", sign_up), path("sweep/", sweep), path("", include("shop.urls"))]
