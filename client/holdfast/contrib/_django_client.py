"""The client of a Django project, and the address of its store.

Invariant: the store is chosen for each call, not when the client is made. Django changes its databases after it has imported a
project's modules:

    time 0  the test runner imports `payments.py`, which decorates its handlers
    time 1  it creates the test database, and writes that name into the connection's settings
    time 2  a test calls a handler, which must not reach the development database
"""

from __future__ import annotations

import itertools
import os
import re
from typing import TYPE_CHECKING, Any, Final
from urllib.parse import quote, unquote, urlencode, urlsplit

from django.conf import settings
from django.core.exceptions import ImproperlyConfigured
from django.db import DEFAULT_DB_ALIAS, connections

from holdfast.blocking.client import Client, connect_sync
from holdfast.settings import Settings

if TYPE_CHECKING:
    from holdfast.blocking.loop_thread import LoopThread
    from holdfast.runtime.contexts import ThreadHolderIdentity

_NOT_FOR_LIBPQ: Final = re.compile(
    r"assume_role|autocommit|client_encoding|context|\w+_factory|isolation_level|pool|prepare_threshold|server_side_binding"
)
"""The `OPTIONS` of PostgreSQL that concern only Django's own connections."""
_FOR_MYSQL: Final = re.compile(r"ssl.*|read_default_\w+|unix_socket|host|port|user|password")
"""The `OPTIONS` of MySQL that say how to reach the server."""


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


def build_address(connection: Any) -> str:
    """Return the address of the store in, or for SQLite beside, the database that a Django connection names."""
    database, vendor = connection.settings_dict, connection.vendor
    name, given = str(database["NAME"] or ""), database["OPTIONS"]
    if vendor == "sqlite" and name and not re.search(":memory:|mode=memory", name):
        path = unquote(urlsplit(name).path) if name.startswith("file:") else name
        return f"sqlite:///{os.path.realpath(path)}.holdfast"
    if vendor == "postgresql" and (name or "service" in given):
        options = {key: value for key, value in given.items() if not _NOT_FOR_LIBPQ.fullmatch(key)}
        for key in ("user", "password", "host", "port"):
            if database[key.upper()]:  # on PostgreSQL, Django prefers these to its options
                options.pop(key, None)
        if role := given.get("assume_role"):
            escaped = re.sub(r"([\\\s])", r"\\\1", role)
            options["options"] = f"{given.get('options', '')} -c role={escaped}".lstrip()
        return _build_url(vendor, database, options)
    if vendor == "mysql" and name:
        options = {key: value for key, value in given.items() if _FOR_MYSQL.fullmatch(key)}
        if isinstance(given.get("ssl"), dict):
            options |= {f"ssl_{key}": value for key, value in options.pop("ssl").items()}
        if (database["HOST"] or "").startswith("/"):
            options["unix_socket"], database = database["HOST"], database | {"HOST": ""}
        return _build_url(vendor, database, options)
    raise ImproperlyConfigured(
        f"Holdfast cannot keep its locks in the default database ({vendor}, NAME={name!r}): it needs the NAME of a SQLite file, "
        'or of a database in PostgreSQL or MySQL. Otherwise set HOLDFAST_ADDRESS, in a test to "memory://name-of-the-test"'
    )


def _build_url(scheme: str, database: dict[str, Any], options: dict[str, Any]) -> str:
    user, password, hosts, ports, name = (
        str(database[each] or "") for each in ("USER", "PASSWORD", "HOST", "PORT", "NAME")
    )
    login = f"{quote(user, safe='')}:{quote(password, safe='')}".removesuffix(":")
    if re.search("[%?@]", name):  # only some versions of SQLAlchemy decode a URL's path
        name, options = (
            quote(name),
            {"dbname" if scheme == "postgresql" else "database": name} | options,
        )
    places = []
    for host, port in zip(hosts.split(","), itertools.cycle(ports.split(","))):
        is_ipv6 = ":" in host and not host.startswith("/")
        places.append((f"[{host}]" if is_ipv6 else quote(host, safe="")) + (port and f":{port}"))
    query = urlencode({key: value for key, value in options.items() if value is not None})
    return f"{scheme}://{login and f'{login}@'}{','.join(places)}/{name}?{query}".removesuffix("?")
