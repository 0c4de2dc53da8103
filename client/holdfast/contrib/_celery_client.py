"""Creates the client of a Celery app, and keeps the tests of a Django project from changing the records of its store.

Invariant: Django is imported only by a program that has imported it itself.
"""

from __future__ import annotations

import functools
import sys
from typing import TYPE_CHECKING, Any

from holdfast.api.blocking.client import Client, connect_sync
from holdfast.api.blocking.write_guard import GuardedPorts, WriteGuard

if TYPE_CHECKING:
    from collections.abc import Mapping

    from holdfast.locks.options import LockOptions


def create_app_client(address: Any, options: dict[str, Any]) -> Client:
    """Return a client that refuses to change records in a Django test run, unless its store is for tests."""
    checked = connect_sync(address, **options)._settings  # noqa: SLF001 - our own client, which has opened nothing
    return Client(checked, functools.partial(GuardedPorts, guard=_LazyGuard(address)))


def find_client_of_test(configuration: Mapping[str, Any]) -> Client | None:
    """Return the client of the store that a Django test has set, or None if a Celery app keeps its own client."""
    if not _may_be_test_run():
        return None
    from holdfast.contrib._django_client import PROJECT_CLIENT
    from holdfast.contrib._django_guard import has_test_set_store, is_in_memory

    if not has_test_set_store():
        return None
    address = configuration.get("holdfast_address")
    return None if address and is_in_memory(address) else PROJECT_CLIENT


def _may_be_test_run() -> bool:
    return "django.test" in sys.modules or (
        "pytest_django.plugin" in sys.modules and "django.conf" in sys.modules
    )


class _LazyGuard(WriteGuard):
    """Passes each check to Django's guard, from the moment at which a test run is possible."""

    def __init__(self, address: Any) -> None:
        self._address = address

    @functools.cached_property
    def _guard(self) -> WriteGuard:
        from holdfast.contrib._django_guard import RealStoreGuard

        return RealStoreGuard(self._address)

    def check_acquire(self, keys: tuple[str, ...], options: LockOptions) -> None:
        if _may_be_test_run():
            self._guard.check_acquire(keys, options)

    def check_write(self, call: str) -> None:
        if _may_be_test_run():
            self._guard.check_write(call)
