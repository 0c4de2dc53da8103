"""Keeps a test that has no database from storing records in the project's real database.

A test runner creates no test database for tests that declare none. It blocks Django's connections instead, but not Holdfast's:

    time 0  the runner selects only a `SimpleTestCase`, so the settings still name the real database
    time 1  the test calls a payment handler with a fake provider, and its `Paid` is stored there
    time 2  the application calls the handler for the real order of that number, and gets the test's result

Both Django's test cases and pytest-django block a database by replacing `BaseDatabaseWrapper.ensure_connection`. That replacement
is the evidence on which the guard acts. It holds for all threads, and lasts exactly as long as the block.

Mistakes to avoid:
* Taking an imported module or a wrapped method as evidence. Production code imports `django.test`, and monitoring wraps methods.
* Asking the real connection whether it is blocked. If it is not, it connects.
"""

from __future__ import annotations

import functools
from typing import TYPE_CHECKING, Any, Final

from django.conf import settings
from django.core.exceptions import ImproperlyConfigured
from django.db import DEFAULT_DB_ALIAS, connections
from django.db.backends.base.base import BaseDatabaseWrapper
from django.db.backends.dummy.base import DatabaseWrapper as DummyDatabaseWrapper

from holdfast.blocking.write_guard import WriteGuard
from holdfast.contrib._django_address import build_address, is_test_database
from holdfast.options import AttemptOptions
from holdfast.runtime.logs import log

if TYPE_CHECKING:
    from holdfast.options import LockOptions

_DJANGO_TEST: Final = "django.test."
_PYTEST_DJANGO: Final = "pytest_django."
_REMEDY: Final = (
    'Set HOLDFAST_ADDRESS="memory://name-of-the-test" in the test, with override_settings or the fixture `settings`. On '
    "PostgreSQL and MySQL, you can instead give it a test database, with TestCase or the fixture `db`. If the database "
    'is one for tests, set TEST["NAME"] to its name'
)


class RealDatabaseGuard(WriteGuard):
    """Refuses records, and warns of plain locks, while the store at `address` belongs to a real database that a test blocks."""

    def __init__(self, address: Any) -> None:
        self._address = address

    def check_acquire(self, keys: tuple[str, ...], options: LockOptions) -> None:
        name = self._find_blocked_database()
        if name is None:
            return
        if isinstance(options, AttemptOptions):
            raise _build_refusal(f"once, payment or settle for {keys[0]!r}", name)
        if options.on_unclean != "grant" or options.unclean_on_error:
            raise _build_refusal(f"the lock on {keys[0]!r}, which records an unclean end,", name)
        _warn_of_plain_lock(name)

    def check_write(self, call: str) -> None:
        if (name := self._find_blocked_database()) is not None:
            raise _build_refusal(call, name)

    def _find_blocked_database(self) -> str | None:
        """Return the name of the default database if it is blocked, is no test database, and decides the guarded address."""
        blocker = getattr(BaseDatabaseWrapper.ensure_connection, "__module__", None) or ""
        if not blocker.startswith((_DJANGO_TEST, _PYTEST_DJANGO)):
            return None  # outside a test run, this is the whole cost of the guard
        connection = connections[DEFAULT_DB_ALIAS]
        if is_test_database(connection) or not self._is_store_of(connection):
            return None
        if blocker.startswith(_DJANGO_TEST) and not _is_refused_by_test_case(connection):
            return None
        return str(connection.settings_dict["NAME"])

    def _is_store_of(self, connection: Any) -> bool:
        """Return whether the guarded address comes from `connection`. A grant may outlast the settings that chose its store."""
        if getattr(settings, "HOLDFAST_ADDRESS", None):
            return False
        try:
            return bool(build_address(connection) == self._address)
        except ImproperlyConfigured:
            return False


def _is_refused_by_test_case(connection: Any) -> bool:
    """Return whether the running test case forbids `connection`. Only its replacement of `ensure_connection` knows that."""
    stand_in = DummyDatabaseWrapper(connection.settings_dict, connection.alias)
    try:
        BaseDatabaseWrapper.ensure_connection(stand_in)
    except Exception as error:  # noqa: BLE001 - an allowed call fails too, because the dummy backend cannot connect
        return isinstance(error, AssertionError)
    return False


def _build_refusal(call: str, database: str) -> ImproperlyConfigured:
    return ImproperlyConfigured(
        f"Holdfast refused {call} because this test has no test database, so the call would change the records of the real "
        f"database {database!r}. Nothing was stored. {_REMEDY}"
    )


@functools.cache
def _warn_of_plain_lock(database: str) -> None:
    log.warning(
        "a test without a test database takes its locks in the store of the real database %r, where they can block the "
        "application. %s",
        database,
        _REMEDY,
    )
