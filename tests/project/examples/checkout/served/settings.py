"""The example's settings, adapted to a test on a busy machine."""

from pathlib import Path

from shop.settings import *  # noqa: F403 - Django's way to extend settings
from shop.settings import DATABASES, INSTALLED_APPS

DEBUG = False
ALLOWED_HOSTS = ["127.0.0.1"]
INSTALLED_APPS = [*INSTALLED_APPS, "served"]
DATABASES["second"] = {"ENGINE": "django.db.backends.sqlite3", "NAME": Path.cwd() / "marks.db"}
ROOT_URLCONF = "served.urls"
MEDIA_ROOT = Path.cwd() / "media"
STRIPE_TIMEOUT_SECONDS = 60
LOGGING_CONFIG = None  # warnings and errors then go to standard error
