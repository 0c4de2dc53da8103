"""Recognizes a run of a Django project's tests, and the settings that those tests have replaced.

`manage.py test` and pytest-django both call `setup_test_environment`, which creates `mail.outbox` and replaces `ALLOWED_HOSTS`
with a list that has `testserver`. Both signs hold for all threads, and in each worker of a parallel run. pytest-django does that
only after it has collected the tests, so a running pytest with that plugin counts from the start.

Mistakes to avoid:
* Taking one sign as evidence. The locmem backend creates the outbox too, and production code imports `django.test`.
* Looking only for `testserver`. A settings module may list it, and a test may override the list with one that lacks it.
* Relying on `setting_changed` alone. A test's first request may import this module after the signal was sent.
"""

from __future__ import annotations

import os
import sys
from collections import Counter
from typing import TYPE_CHECKING, Final

from django.conf import global_settings, settings
from django.core.signals import setting_changed

if TYPE_CHECKING:
    from types import ModuleType

_OVERRIDES: Final[Counter[str]] = Counter()
"""The number of active overrides of each setting."""


def is_test_run() -> bool:
    """Return whether a test runner has set up Django's test environment in this process, or is about to."""
    if "pytest_django.plugin" in sys.modules and _is_pytest_running():
        return bool(settings.configured)
    if "django.test" not in sys.modules:
        return False  # for most programs, this is the whole cost of the guard
    if not (hasattr(sys.modules.get("django.core.mail"), "outbox") and settings.configured):
        return False
    if _find_settings_module() is None and "testserver" in settings.ALLOWED_HOSTS:
        return True
    return is_replaced("ALLOWED_HOSTS")


def _is_pytest_running() -> bool:
    """Return whether pytest's variable is set. A program that a test starts inherits it, but loads no plugin."""
    return "PYTEST_VERSION" in os.environ


def is_replaced(name: str) -> bool:
    """Return whether a setting is overridden, or no longer has the value that the settings module gave it."""
    if _OVERRIDES[name] > 0:
        return True
    module = _find_settings_module()
    if module is None:
        return False
    declared = getattr(module, name, getattr(global_settings, name, None))
    return getattr(settings, name, None) is not declared


def _find_settings_module() -> ModuleType | None:
    """Return the project's settings module, or None if the project calls `settings.configure`."""
    return sys.modules.get(os.environ.get("DJANGO_SETTINGS_MODULE", ""))


def _count_override(setting: str, *, enter: bool, **_: object) -> None:
    # An override that began before this module was imported is seen only when it ends.
    _OVERRIDES[setting] = max(0, _OVERRIDES[setting] + (1 if enter else -1))


setting_changed.connect(_count_override)
