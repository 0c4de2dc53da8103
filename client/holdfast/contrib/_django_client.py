"""The client of a Django project.

Invariant: the store is chosen for each call, not when the client is made. Django changes its databases after it has imported a
project's modules:

    time 0  the test runner imports `payments.py`, which decorates its handlers
    time 1  it creates the test database, and writes that name into the connection's settings
    time 2  a test calls a handler, which must not reach the development database
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, Final

from django.conf import settings
from django.core.exceptions import ImproperlyConfigured
from django.db import DEFAULT_DB_ALIAS, connections

from holdfast.blocking.client import Client, connect_sync
from holdfast.contrib._django_address import build_address
from holdfast.settings import Settings

if TYPE_CHECKING:
    from holdfast.blocking.loop_thread import LoopThread
    from holdfast.runtime.contexts import ThreadHolderIdentity


class ProjectClient(Client):
    """A client that passes each call to the client of the project's current store."""

    def __init__(self) -> None:
        self._is_closed = self._is_child = False
        self.stand_in: Client | None = None
        """The simulated client that takes all calls during `check_handler`."""
        self._clients: list[tuple[object, Client]] = []

    def _choose_client(self) -> Client:
        if self.stand_in is not None:
            return self.stand_in
        wanted = address, options = read_store_settings()
        while True:  # if two threads add a client, both then find the first
            for source, client in self._clients:
                if source == wanted:
                    return client
            self._clients.append((wanted, connect_sync(address, **options)))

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
        for _, client in clients:
            client.close()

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
