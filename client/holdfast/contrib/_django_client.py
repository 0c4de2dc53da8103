"""The client of a Django project.

Invariant: the store is chosen for each call, not when the client is made. Django changes its databases after it has imported a
project's modules:

    time 0  the test runner imports `payments.py`, which decorates its handlers
    time 1  it creates the test database, and writes that name into the connection's settings
    time 2  a test calls a handler, which must not reach the development database
    time 3  the runner drops the test database, which PostgreSQL refuses while the client is connected to it

PostgreSQL also refuses to copy that database, as `--parallel` does. Django sends no signal before either step, but it runs both
on a new connection with the alias `NO_DB_ALIAS`. An execute wrapper on that connection closes the clients of a test database just
before the statement that drops or copies it.

A copy of a store looks like a restored backup, and would pause its grants. Nobody holds a lock in a copy for a worker of
the test run, so that worker ends the pause before its first call.

A test database is one that has the name in `TEST["NAME"]`, or else a name that begins with `test_`. A mirror has the test database
of the alias that it mirrors. `--parallel` copies Holdfast's tables only if they exist already, as after a lock in a migration or
with `--keepdb`. Such a copy logs that it may have lost records. The runner does not delete the store beside a SQLite test file.

Mistakes to avoid:
* Adding a member to `Client` that reads its settings or its thread, without overriding it in `ProjectClient`. That subclass does
  not run `Client.__init__`, and has neither: it passes each call to the client of the current store.
"""

from __future__ import annotations

import functools
import multiprocessing
import re
import sys
from typing import TYPE_CHECKING, Any, Final

from django.conf import settings
from django.core.exceptions import ImproperlyConfigured
from django.db import DEFAULT_DB_ALIAS, connections
from django.db.backends.base.base import NO_DB_ALIAS
from django.db.backends.signals import connection_created

from holdfast.api.blocking.client import Client, connect_sync
from holdfast.api.blocking.write_guard import GuardedPorts
from holdfast.contrib._django_address import build_address, is_test_database
from holdfast.contrib._django_guard import RealStoreGuard
from holdfast.locks.settings import Settings
from holdfast.runtime.process_claims import ClaimScope

if TYPE_CHECKING:
    from collections.abc import Callable

    from holdfast.api.blocking.loop_thread import LoopThread
    from holdfast.runtime.contexts import ThreadHolderIdentity

_DROP: Final = re.compile(r"""DROP DATABASE (?:IF EXISTS )?["`](?P<name>[^"`]+)["`]""")
_COPY: Final = re.compile(r'CREATE DATABASE "(?P<name>[^"]+)_\d+" .*TEMPLATE "(?P=name)"')
"""The statement that copies the test database for one worker of a parallel run."""


class _StoreClient:
    """The client of one store, and the settings for which it was made."""

    def __init__(self, address: Any, options: dict[str, Any]) -> None:
        self.address = address
        self.options = options
        self.test_database = _find_test_database()
        self.client = connect_to_store(address, options)

    def disconnect(self) -> None:
        """Close the client, and replace it with one that connects at its first call."""
        old, self.client = self.client, _create_guarded_client(self.address, self.options)
        old.close()


class ProjectClient(Client):
    """A client that passes each call to the client of the project's current store."""

    def __init__(self) -> None:
        self._is_closed = self._is_child = False
        self.stand_in: Client | None = None
        """The simulated client that takes all calls during `check_handler`."""
        self._clients: list[_StoreClient] = []

    def _choose_client(self) -> Client:
        if self.stand_in is not None:
            return self.stand_in
        address, options = read_store_settings()
        while True:  # if two threads add a client, both then find the first
            for each in self._clients:
                if (each.address, each.options) == (address, options):
                    return each.client
            added = _StoreClient(address, options)
            if added.test_database is not None:
                connection_created.connect(self._watch_test_runner)
            self._clients.append(added)

    @property
    def _settings(self) -> Settings:  # type: ignore[override]  # nothing assigns it
        try:
            return self._choose_client()._settings  # noqa: SLF001 - the base class
        except ImproperlyConfigured:  # a handler can be declared without a store; its calls raise
            return Settings(())

    def _ensure_loop_thread(self) -> LoopThread:
        return self._choose_client()._ensure_loop_thread()  # noqa: SLF001 - the base class

    def _loop_thread_if_running(self) -> LoopThread | None:
        return self._choose_client()._loop_thread_if_running()  # noqa: SLF001 - the base class

    def _thread_holder(self) -> ThreadHolderIdentity:
        return self._choose_client()._thread_holder()  # noqa: SLF001 - the base class

    def close(self) -> None:
        """Release all locks and close all connections. The next call connects again."""
        clients, self._clients = self._clients, []
        for each in clients:
            each.client.close()

    def _watch_test_runner(self, connection: Any, **_: object) -> None:
        """Add the execute wrapper to a new connection of Django, if that connection may drop or copy a client's test database."""
        if connection.alias == NO_DB_ALIAS and any(each.test_database for each in self._clients):
            connection.execute_wrappers.append(self._run_statement_of_runner)

    def _run_statement_of_runner(
        self, execute: Callable[..., object], statement: object, *arguments: object
    ) -> object:
        """Run a statement. If it drops or copies a test database, first disconnect the clients of that database."""
        found = _DROP.match(str(statement)) or _COPY.match(str(statement))
        for each in self._clients:
            if found is not None and each.test_database == found["name"]:
                each.disconnect()
        return execute(statement, *arguments)

    def __exit__(self, exc_type: object, exc: BaseException | None, tb: object) -> None:
        """Leave the client open, because other requests hold their locks through it."""

    def __reduce__(self) -> Any:
        return "PROJECT_CLIENT"

    def __repr__(self) -> str:
        return f"<Client of the Django project stores={len(self._clients)}>"


PROJECT_CLIENT: Final = ProjectClient()


def read_store_settings() -> tuple[Any, dict[str, Any]]:
    """Return the current address and options for `connect_sync`, or raise `ImproperlyConfigured`."""
    address = getattr(settings, "HOLDFAST_ADDRESS", None)
    options = dict(getattr(settings, "HOLDFAST_OPTIONS", {}))
    return address or build_address(connections[DEFAULT_DB_ALIAS]), options


def connect_to_store(address: Any, options: dict[str, Any]) -> Client:
    """Return a new client for the result of `read_store_settings`."""
    if _is_worker_of_test_run() and re.search(r"_\d+$", _find_test_database() or ""):
        _end_pause_of_copy(address)
    return _create_guarded_client(address, options)


def _create_guarded_client(address: Any, options: dict[str, Any]) -> Client:
    with _WORKERS.include_new_clients():
        checked = connect_sync(address, **options)._settings  # noqa: SLF001 - our own client, which has opened nothing
    return Client(checked, functools.partial(GuardedPorts, guard=RealStoreGuard(address)))


def _is_worker_of_test_run() -> bool:
    return "django.test.runner" in sys.modules and multiprocessing.parent_process() is not None


_WORKERS: Final = ClaimScope(is_exempt=_is_worker_of_test_run)
"""The processes that inherit the project's client. Each worker of a parallel test run is meant to have a store of its own."""


def _find_test_database() -> str | None:
    """Return the name of the default database, if it has the current store and is named as Django names a test database."""
    if getattr(settings, "HOLDFAST_ADDRESS", None):
        return None
    connection = connections[DEFAULT_DB_ALIAS]
    return str(connection.settings_dict["NAME"]) if is_test_database(connection) else None


@functools.cache
def _end_pause_of_copy(address: Any) -> None:
    """Let the store in a worker's copy of the test database grant locks at once."""
    with connect_sync(address) as client:
        client.end_verification(
            reason="a copy of the test database", operator="Django's test runner"
        )
