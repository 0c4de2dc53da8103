"""Oscar's pages, of which the last two steps of the checkout are replaced."""

from billing import views
from billing.checkout import PaymentView
from django.apps import apps
from django.conf import settings
from django.conf.urls.static import static
from django.contrib.staticfiles.urls import staticfiles_urlpatterns
from django.urls import include, path

urlpatterns = [
    path("checkout/payment-details/", PaymentView.as_view()),
    path("checkout/preview/", PaymentView.as_view(preview=True)),
    path("payments/<uuid:pk>/", views.show_payment, name="payment"),
    path("refund/<number>/", views.refund_order),
    path("webhook/", views.receive_event),
    path("i18n/", include("django.conf.urls.i18n")),
    path("", include(apps.get_app_config("oscar").urls[0])),
    *staticfiles_urlpatterns(),
    *static(settings.MEDIA_URL, document_root=settings.MEDIA_ROOT),
]
