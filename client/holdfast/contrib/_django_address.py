"""Reads the settings of a Django database as Django's own backends do: the address of its store, and whether it is for tests.

Invariant: settings that led to a store in an earlier release lead to the same store, because another would lack its records.
The exception is a `service` that Django ignores, which earlier releases followed only until Django connected.

Only the settings that say where the database is and how to log in are read. Other `OPTIONS`, such as `pool` and `isolation_level`,
are ignored.

* SQLite: `NAME` or `OPTIONS["database"]`, as a path or a `file:` URI.
* PostgreSQL: the name, the login, hosts and ports, libpq's options (`service`, `passfile`, TLS, `options`), and `assume_role`.
  `NAME=None` means the database `postgres` only if a user, password, host or port is set too. `assume_role` is sent as a startup
  parameter, which PgBouncer refuses.
* MySQL, MariaDB: the name, the login, host and port or socket, TLS, and option files. `NAME` takes precedence over
  `OPTIONS["database"]`. `localhost` means TCP, so give a socket by its path. PyMySQL reads an option file if it can parse it, and
  then only one group, without `!include`. An `SSLContext` is refused.

On MySQL, the server's certificate must come from the given authority. Its host name is checked if the settings ask for that, as
`VERIFY_IDENTITY` does, or if Django's driver is PyMySQL and `OPTIONS["ssl"]` names the authority without an `ssl_mode`.
"""

from __future__ import annotations

import functools
import os
import re
import ssl
from pathlib import Path
from typing import Any, Final
from urllib.parse import quote, urlencode

from django.core.exceptions import ImproperlyConfigured
from django.db import connections
from django.db.backends.base.creation import TEST_DATABASE_PREFIX

from holdfast.contrib._mysql_option_files import read_if_pymysql_cannot
from holdfast.runtime.logs import log
from holdfast.stores.sqlite_paths import build_sqlite_address, choose_sqlite_file, find_sqlite_file

_FOR_POSTGRESQL: Final = re.compile(
    r"host|hostaddr|port|dbname|database|user|password|passfile|service|servicefile|conninfo|dsn|options|replication"
    r"|(?:fallback_)?application_name|connect_timeout|tcp_user_timeout|target_session_attrs|load_balance_hosts"
    r"|channel_binding|\w+_protocol_version|(?:ssl|gss|krb|keepalives|oauth_|scram_)\w*|require(?:_auth|peer|ssl)"
    r"|schema|direct|prepare|fence_floor"
)
"""The `OPTIONS` that libpq or a Holdfast address knows. The others belong to Django, or to a backend that wraps Django's."""
_FOR_MYSQL: Final = re.compile(
    r"host|port|user|password|unix_socket|bind_address|read_default_(?:file|group)"
    r"|ssl|ssl[_-]?(?:mode|ca|cert)|ssl[_-](?:capath|key|key_password|cipher|disabled|check_hostname|verify_cert|verify_identity)"
)
"""The `OPTIONS` of MySQL that say how to reach the server."""
_MYSQL_TLS_NAMES: Final = {
    "ca": "ssl_ca",
    "capath": "ssl_capath",
    "cert": "ssl_cert",
    "key": "ssl_key",
    "password": "ssl_key_password",
    "key_password": "ssl_key_password",
    "cipher": "ssl_cipher",
    "mode": "ssl_mode",
    "disabled": "ssl_disabled",
    "check_hostname": "ssl_check_hostname",
    "verify_cert": "ssl_verify_cert",
    "verify_identity": "ssl_verify_identity",
}
"""The option of an address for each key of `OPTIONS["ssl"]`. The drivers ignore keys that they do not know."""
_LOGIN: Final = ("user", "password", "host", "port")
_PLAIN_NAME: Final = re.compile(r"[\w.$-]*")
_WORKER_SUFFIX: Final = r"(?:_\d+)?"
"""What `--parallel` may add to the name of a test database."""


def build_address(connection: Any) -> str:
    """Return the address of the store in, or for SQLite beside, the database that a Django connection names.

    Raises:
        ImproperlyConfigured: The database cannot have a store.
    """
    database, vendor = connection.settings_dict, connection.vendor
    address = None
    if vendor == "sqlite":
        address = _build_sqlite_address(database)
    elif vendor == "postgresql":
        address = _build_postgresql_address(database)
    elif vendor == "mysql":
        address = _build_mysql_address(database, getattr(connection, "Database", None))
    if address is None:
        raise ImproperlyConfigured(
            f"Holdfast cannot keep its locks in the default database ({vendor}, NAME={_to_text(database['NAME'])!r}): it needs the "
            "NAME of a SQLite file, or of a database in PostgreSQL or MySQL. Otherwise set HOLDFAST_ADDRESS, in a test to "
            '"memory://name-of-the-test"'
        )
    return address


def is_test_database(connection: Any) -> bool:
    """Return whether a Django connection has the name of its test database, or of that of the alias which it mirrors."""
    test = connection.settings_dict.get("TEST", {})
    if mirrored := test.get("MIRROR"):
        test = connections.settings.get(mirrored, {}).get("TEST", {})
    chosen_name = _to_text(test.get("NAME"))
    if connection.vendor == "sqlite":  # without a chosen name, it is in memory and has no store
        extension = Path(chosen_name).suffix
        stem = chosen_name.removesuffix(extension)
        pattern = re.escape(stem) + _WORKER_SUFFIX + re.escape(extension)
    elif chosen_name:
        pattern = re.escape(chosen_name) + _WORKER_SUFFIX
    else:
        pattern = f"{TEST_DATABASE_PREFIX}.*"
    return re.fullmatch(pattern, str(connection.settings_dict["NAME"])) is not None


def _build_sqlite_address(database: dict[str, Any]) -> str | None:
    path = _find_store_path(database["OPTIONS"].get("database", database["NAME"]))
    if path is None:
        return None
    if (former := _find_store_path(database["NAME"])) is not None:
        path = choose_sqlite_file(path, former_address=f"sqlite:///{former}")
    return build_sqlite_address(path)


def _find_store_path(name: object) -> str | None:
    file = find_sqlite_file(_to_text(name))
    return None if file is None else f"{os.path.realpath(file)}.holdfast"


def _build_postgresql_address(database: dict[str, Any]) -> str | None:
    given = database["OPTIONS"]
    options = _select_options(given, _FOR_POSTGRESQL) | _read_login(database)
    name = options.pop("dbname", None) or database["NAME"]
    # For NAME=None, Django uses the database `postgres`, and deletes a `service` from the settings when it connects. The store
    # must not change at that moment. Settings without a login may have had a service, which other processes still follow.
    if name is None and not options.keys().isdisjoint(_LOGIN):
        name = "postgres"
        if service := options.pop("service", None):
            _warn_of_ignored_service(_to_text(service))
    if not (name or "service" in options):
        return None
    if role := given.get("assume_role"):
        escaped = re.sub(r"([\\\s])", r"\\\1", role)
        options["options"] = f"{options.get('options', '')} -c role={escaped}".lstrip()
    hosts = _to_text(options.pop("host", "")).split(",")
    ports = _to_text(options.pop("port", "")).split(",")
    if len(hosts) == 1 and "hostaddr" not in options:
        del ports[1:]  # the other hosts are in a service or in PGHOST, which a list would replace
    if len(hosts) == len(ports) == 1 and _fits_in_url(hosts[0]):
        options |= {"host": hosts[0], "port": ports[0]}
        return _build_url("postgresql", _to_text(name), options)
    # SQLAlchemy wants as many hosts as ports.
    if len(ports) == 1:
        ports *= len(hosts)
    elif len(hosts) == 1:
        hosts *= len(ports)
    places = {"host": ",".join(hosts), "port": ",".join(ports) if any(ports) else None}
    return _build_url("postgresql", _to_text(name), options, in_query=places)


@functools.cache
def _warn_of_ignored_service(service: str) -> None:
    log.warning(
        "NAME=None makes Django ignore the service %r, so the store is in the database postgres; if an earlier release has kept "
        "records in the database of that service, set HOLDFAST_ADDRESS to it",
        service,
    )


def _fits_in_url(host: str) -> bool:
    """Return whether `host` is a name or an IP address, rather than a socket or an IPv6 address with a zone."""
    return re.fullmatch(r"[\w.:-]*", host) is not None


def _build_mysql_address(database: dict[str, Any], driver: object) -> str | None:
    given = database["OPTIONS"]
    login = _read_login(database)
    if given.get("passwd"):
        login.setdefault("password", given["passwd"])
    if _to_text(login.get("host")).startswith("/"):
        login["unix_socket"] = login.pop("host")
    options = login | _select_options(given, _FOR_MYSQL)
    # Django prefers its options to NAME and to a socket in HOST, but earlier releases made their store by those settings.
    if "unix_socket" in login and Path(login["unix_socket"]).exists():
        options["unix_socket"] = login["unix_socket"]
    name = database["NAME"] or given.get("database") or given.get("db")
    if file := options.get("read_default_file"):
        in_file = read_if_pymysql_cannot(_to_text(file), options.get("read_default_group"))
        if in_file is not None:
            name = name or in_file.get("database")
            options = _add_file_options(options, in_file)
    if not (name or "read_default_file" in options or "read_default_group" in options):
        return None
    is_pymysql = getattr(driver, "__name__", None) == "pymysql"
    return _build_url("mysql", _to_text(name), _translate_mysql_tls(options, is_pymysql=is_pymysql))


def _add_file_options(options: dict[str, Any], in_file: dict[str, Any]) -> dict[str, Any]:
    """Return `options` with the content of their option file in place of its name."""
    defaults = _select_options(in_file, _FOR_MYSQL)
    if (defaults | options).get("host", "localhost") != "localhost":
        defaults.pop("unix_socket", None)  # MySQL's library uses it only for localhost
    return {
        name: value
        for name, value in (defaults | options).items()
        if not name.startswith("read_default_")
    }


def _translate_mysql_tls(given: dict[str, Any], *, is_pymysql: bool) -> dict[str, Any]:
    """Return the options with `ssl` spelled out, so that the server's name is checked only if Django's driver checks it."""
    options = dict(given)
    tls = options.get("ssl")
    if isinstance(tls, ssl.SSLContext):
        raise ImproperlyConfigured(
            'Holdfast cannot use the SSLContext in OPTIONS["ssl"] of the default database. Name its files there instead, '
            "or set HOLDFAST_ADDRESS"
        )
    if isinstance(tls, dict):
        del options["ssl"]
        options |= _flatten_mysql_tls(tls)
        has_setting = any(value is not None for value in tls.values())
        if has_setting and not any(name.startswith("ssl") for name in options):
            options["ssl_mode"] = "REQUIRED"
    # VERIFY_IDENTITY and `ssl_verify_identity` take precedence over `ssl_check_hostname`.
    checks_name_by_default = is_pymysql and isinstance(tls, dict) and "ssl_mode" not in given
    has_authority = any(map(options.get, ("ssl_ca", "ssl_capath", "ssl_verify_cert")))
    if has_authority and not checks_name_by_default:
        options.setdefault("ssl_check_hostname", False)
    return options


def _flatten_mysql_tls(tls: dict[str, Any]) -> dict[str, Any]:
    options = {new: tls[old] for old, new in _MYSQL_TLS_NAMES.items() if tls.get(old) is not None}
    if isinstance(mode := tls.get("verify_mode"), bool | str):  # PyMySQL ignores other types
        options["ssl_verify_cert"] = str(mode).lower() not in ("none", "0", "false", "no")
    return options


def _read_login(database: dict[str, Any]) -> dict[str, Any]:
    return {name: database[name.upper()] for name in _LOGIN if database[name.upper()]}


def _select_options(given: dict[str, Any], wanted: re.Pattern[str]) -> dict[str, Any]:
    return {
        name: value
        for name, value in given.items()
        if wanted.fullmatch(name) and value not in (None, "")
    }


def _build_url(
    scheme: str, name: str, options: dict[str, Any], in_query: dict[str, Any] | None = None
) -> str:
    """Return the address of the database `name`. The login in `options` goes before the path, and all else into the query."""
    user, password, host, port = (_to_text(options.get(each)) for each in _LOGIN)
    query = {key: value for key, value in options.items() if key not in _LOGIN} | (in_query or {})
    path = name
    if not _PLAIN_NAME.fullmatch(name):  # only some versions of SQLAlchemy decode a URL's path
        path = quote(name, safe="")
        query["dbname" if scheme == "postgresql" else "database"] = name
    place = f"[{host}]" if ":" in host else host
    if port:
        place += f":{port}"
    if password:
        place = f"{quote(user, safe='')}:{quote(password, safe='')}@{place}"
    elif user:
        place = f"{quote(user, safe='')}@{place}"
    encoded = urlencode({key: value for key, value in query.items() if value is not None})
    return f"{scheme}://{place}/{path}?{encoded}".removesuffix("?")


def _to_text(value: object) -> str:
    """Return a setting as text. It may also be a path, bytes, a number or None."""
    return os.fsdecode(value) if isinstance(value, bytes | os.PathLike) else str(value or "")
