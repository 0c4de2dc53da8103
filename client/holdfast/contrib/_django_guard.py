"""Keeps the tests of a Django project from changing the records of its real store.

A test runner gives a project a test database and a mailbox of its own, but knows nothing of Holdfast's store:

    time 0  the runner starts, and the settings still name the real store
    time 1  a test calls a payment handler with a fake provider, and its `Paid` is stored there
    time 2  the application calls the handler for the real order of that number, and gets the test's result

So in a test run, a store counts as the real one unless it is in memory, belongs to the test database, or was set by a test.

In a real store, these calls raise `ImproperlyConfigured`: `once`, `payment`, `settle` and `reconcile`, before they connect; a lock
with `on_unclean="delay"`, `on_unclean="refuse"` or `unclean_on_error`; `resolve`, `force_release`, `import_records`, `change_move`,
`start_verification` and `end_verification`; and `grant.complete` and `grant.checkpoint`, whose lock stays held until its block
ends. Any other lock is taken there, creates the store's tables if they are missing, and logs one warning in each process.

Mistakes to avoid:
* Giving the tests a store in memory without being asked. One wrong guess in production would give a lock two holders.
* Deciding when the client is made. A project may make it before the runner starts.
"""

from __future__ import annotations

import functools
from typing import TYPE_CHECKING, Any, Final

from django.conf import settings
from django.core.exceptions import ImproperlyConfigured
from django.db import DEFAULT_DB_ALIAS, connections

from holdfast.api.blocking.write_guard import WriteGuard
from holdfast.contrib._django_address import build_address, is_test_database
from holdfast.contrib._django_test_runs import is_replaced, is_test_run
from holdfast.locks.options import AttemptOptions
from holdfast.runtime.logs import log
from holdfast.stores.address import capabilities_of, mask_passwords
from holdfast.stores.capabilities import MEMORY

if TYPE_CHECKING:
    from holdfast.locks.options import LockOptions

_SETTING: Final = "HOLDFAST_ADDRESS"
_REMEDY: Final = (
    'Give the test its own store: set HOLDFAST_ADDRESS="memory://name-of-the-test", or the address of another store for tests, '
    "with override_settings or the fixture `settings`. get_client() and Celery's tasks follow that setting"
)


class RealStoreGuard(WriteGuard):
    """Refuses records, and warns of plain locks, while tests run and the store at `address` is not theirs."""

    def __init__(self, address: Any) -> None:
        self._address = address
        self._is_for_tests = False
        """Whether the store is known to be for tests. It stays so, because a grant may outlast the settings that chose it."""

    def check_acquire(self, keys: tuple[str, ...], options: LockOptions) -> None:
        if not self._is_real_store_in_test_run():
            return
        if isinstance(options, AttemptOptions):
            raise self._build_refusal(f"once, payment or settle for {keys[0]!r}")
        if options.on_unclean != "grant" or options.unclean_on_error:
            raise self._build_refusal(f"the lock on {keys[0]!r}, which records an unclean end,")
        _warn_of_plain_lock(self._describe_store())

    def check_write(self, call: str) -> None:
        if self._is_real_store_in_test_run():
            raise self._build_refusal(call)

    def _is_real_store_in_test_run(self) -> bool:
        if self._is_for_tests or not is_test_run():
            return False
        self._is_for_tests = (
            is_in_memory(self._address)
            or _is_set_by_test(self._address)
            or _belongs_to_test_database(self._address)
        )
        return not self._is_for_tests

    def _describe_store(self) -> str:
        return mask_passwords(str(self._address))

    def _build_refusal(self, call: str) -> ImproperlyConfigured:
        return ImproperlyConfigured(
            f"Holdfast refused {call} because this is a test run, and the call would change the records of the application's "
            f"real store, {self._describe_store()}. Nothing was stored. {_REMEDY}"
        )


def has_test_set_store() -> bool:
    """Return whether tests are running, and have set `HOLDFAST_ADDRESS` to a store of their own."""
    return is_test_run() and bool(getattr(settings, _SETTING, None)) and is_replaced(_SETTING)


def is_in_memory(address: Any) -> bool:
    """Return whether the store at `address` exists only in this process. A memory store with a file does not."""
    return capabilities_of(address).store == MEMORY.store


def _is_set_by_test(address: Any) -> bool:
    """Return whether a test has put `address` into the setting. Celery's setting has a prefix that the project chooses."""
    names = (name for name in dir(settings) if name.endswith(_SETTING))
    return any(getattr(settings, name) == address and is_replaced(name) for name in names)


def _belongs_to_test_database(address: Any) -> bool:
    connection = connections[DEFAULT_DB_ALIAS]
    try:
        return is_test_database(connection) and bool(build_address(connection) == address)
    except ImproperlyConfigured:  # the database cannot have a store
        return False


@functools.cache
def _warn_of_plain_lock(store: str) -> None:
    log.warning(
        "a test takes its locks in the application's real store, %s, where they can block the application. %s",
        store,
        _REMEDY,
    )
