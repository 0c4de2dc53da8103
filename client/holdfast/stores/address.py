"""Parsing of store addresses, and selection of the store that an address names.

Invariants:
* Nothing is loaded or opened before it is needed. Reading an address imports neither SQLAlchemy nor redis, and does no I/O.
  The exception is a SQLite path that must be escaped (`sqlite_paths.py`).
* The meaning of an address is fixed when the client is made. A relative path becomes absolute then, because a daemon changes its
  folder afterwards.
* A password in an address is never shown.
* Holdfast's own options are parameters of the address, for every store in the same way: `?fence_floor=41`, for database servers
  `?max_connections=3`, for Redis and MySQL `?assume_safe=true`, and for PostgreSQL `?direct=host:port`, `?schema=name` and
  `?prepare=false`. So they can be given wherever an address can (`--endpoints`, the settings of Celery and Django).
* An address works as a hosting provider prints it, and as an asyncio program gives it to SQLAlchemy. Of several TLS requirements,
  the strictest applies.

The values of options must be percent-encoded. `postgres://` stands for `postgresql://`. `mariadb://` and `mysql2://` stand for
`mysql://`, which serves both servers and needs an existing database. An address for asyncpg, aiomysql or asyncmy is opened with
Holdfast's own driver.
"""

from __future__ import annotations

import importlib.util
import re
from collections.abc import Iterable
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final
from urllib.parse import quote, unquote_plus

from holdfast import wire
from holdfast.errors import Unsuitable
from holdfast.runtime.extras import (
    POSTGRES_DRIVERS,
    advise_default_driver,
    choose_postgres_driver,
    install_command,
    missing_driver_error,
)
from holdfast.runtime.posix import HAS_POSIX, explain_missing_posix
from holdfast.runtime.process_claims import ProcessClaim
from holdfast.stores import capabilities
from holdfast.stores.sqlite_paths import (
    IN_MEMORY,
    build_sqlite_address,
    choose_sqlite_file,
    explain_relative_path,
    is_relative_sqlite_address,
    make_sqlite_address_absolute,
)
from holdfast.stores.store_address import (
    ASSUME_SAFE_ENGINE_OPTION,
    ASSUME_SAFE_OPTION,
    PREPARE_OPTION,
    SqlEngine,
    SqlUrl,
    StoreAddress,
    UnpooledPostgresAddress,
    parse_memory_store_path,
)

if TYPE_CHECKING:
    from collections.abc import Callable, Sequence

    from holdfast.runtime.clock import Clock
    from holdfast.stores.capabilities import Capabilities
    from holdfast.stores.connection.transport import Transport

CLUSTER_SCHEMES: Final = ("http", "https")
ASYNCIO_DRIVERS: Final = ("aiosqlite", "asyncpg", "psycopg_async", "aiomysql", "asyncmy")
"""SQLAlchemy's asyncio drivers, in whose place Holdfast uses its default driver, because it calls the database from threads."""
MYSQL_SCHEMES: Final = ("mysql", "mariadb")
REDIS_SCHEMES: Final = ("redis", "rediss", "unix")
SCHEMA_BYTES_MAX: Final = 63
"""The longest name that PostgreSQL does not truncate."""
CLIENT_CONNECTIONS_MIN: Final = 3
"""The lowest `?max_connections=` of a client: one connection each for calls, renewals and notifications."""
CONNECTION_LIMIT_OPTION: Final = "holdfast_max_connections"
"""The execution option that stands for `?max_connections=` on an application's engine, whose driver would refuse it in the URL."""

_SCHEME_ALIASES: Final = {
    "postgres": "postgresql",
    "mysql2": "mysql",
    "valkey": "redis",
    "valkeys": "rediss",
}
_FOREIGN_OPTIONS: Final = {
    r"ssl(mode)?=verify(full|identity)|sslaccept=strict|tls=true": "sslmode=verify-full",
    r"ssl=\{(minversion:tlsv1\.2,)?rejectunauthorized:true\}": "sslmode=verify-full",
    r"ssl(mode)?=verifyca|verifyservercertificate=true": "sslmode=verify-ca",
    r"ssl(mode)?=(required?|noverify)|(use|require)?ssl=true|tls=skipverify": "sslmode=require",
    r"sslaccept=acceptinvalidcerts|ssl=\{rejectunauthorized:false\}": "sslmode=require",
    r"(ssl(mode)?|tls)=prefer(red)?": "sslmode=prefer",
    r"ssl(mode)?=allow": "sslmode=allow",
    r"ssl(mode)?=disabled?|((use)?ssl|tls)=false|ssldisabled=true": "sslmode=disable",
    r"sslcertreqs=(?:cert)?(none|optional|required)": r"ssl_cert_reqs=\1",
    r"channelbinding=(disable|prefer|require)": r"channel_binding=\1",
    r"prepare=(true|false)": r"prepare=\1",
    r"(requiressl|verifyservercertificate|ssldisabled)=false|allowpublickeyretrieval=true": "",
    r"((auto)?reconnect|pgbouncer|supa|workaround|connectionlimit|pool(timeout)?|uselibpqcompat)=.*": "",
    r"(servertimezone|useunicode|characterencoding|parsetime|family|asyncfallback)=.*": "",
    r"((prepared)?statementcachesize|stmtcachesize|maxcachedstatementlifetime|maxcacheablestatementsize)=.*": "",
}  # fmt: skip
"""What replaces the options of other client libraries, strictest TLS first. Those that do not concern Holdfast are dropped.

A pattern matches an option in lower case, without hyphens, underscores, quotes and spaces.

`ssl=` and `sslMode=` are read as `sslmode=`. `ssl=true`, `useSSL=true` and `sslmode=no-verify` mean `require`, whereas
`sslaccept=strict` and `ssl={"rejectUnauthorized":true}` mean `verify-full`.
"""

_PASSWORD: Final = re.compile(r"(?<=://)([^:/?@]*):(.*)@")
_PASSWORD_IN_QUERY: Final = re.compile(r"(?<=[?&])([\w-]*password)=[^&]*")
_CREDENTIALS: Final = re.compile(r"(?<=://)([^:/?@]*):([^?]*)@")
_DIRECT: Final = re.compile(
    r"(?P<host>\[[^\]]+\]|[^:/\[\]]+)(:(?P<port>\d{1,5}))?(/(?P<database>[^/]+))?"
)
_HOSTS: Final = re.compile(r"(?P<before>[^:]+://([^:/]*(:[^@]*)?@)?)(?P<hosts>[^/?]*)(?P<after>.*)")
_HOST: Final = re.compile(r"(\[(?P<ipv6>[^\]]+)\]|(?P<name>[^:\[\]]+))(:(?P<port>[0-9]{1,5}))?")

ADDRESS_CHARS_MAX: Final = 32_768
"""The longest address. It has room for an access token as its password, which can take several thousand characters."""

EXAMPLES: Final = "http://host:7601, memory://, sqlite:////path/locks.db, postgresql://host/name, mysql://user@host/name, redis://host:6379/0"
_REMEDY_WITHOUT_POSIX: Final = (
    "on this system, use memory:// for the threads and tasks of one process, or postgresql://host/name, redis://host:6379/0 "
    "or a cluster (http://host:7601) for several processes"
)


def parse_store_address(endpoints: str | Sequence[str] | SqlUrl | SqlEngine) -> StoreAddress | None:
    """Parse the endpoints given to `connect` as a store address, or return None if they name a cluster.

    Raises:
        ValueError: The scheme is unknown, or the address is invalid for its store.
        TypeError: `endpoints` is not an address.
        ModuleNotFoundError: The store needs an extra that is not installed.
        Unsuitable: The store does not run on this operating system.
    """
    if isinstance(endpoints, SqlUrl | SqlEngine):
        text, engine = unpack_sqlalchemy_object(endpoints)
        return _parse_address_text(text, engine)
    if isinstance(endpoints, str):
        return _parse_address_text(endpoints)
    given: object = endpoints
    if not isinstance(given, Iterable):
        raise TypeError(
            f"endpoints must be an address as text, or a SQLAlchemy engine or URL, not {type(given).__name__}"
        )
    parts = list(endpoints)
    if all(_is_cluster_address(each) for each in parts):
        for each in parts:
            _check_address_length(each)
            refuse_connection_limit(each)
        return None
    if len(parts) != 1:
        raise ValueError(f"a store takes one address, not {len(parts)}; only a cluster has several")
    return _parse_address_text(parts[0])


def _check_address_length(text: str) -> None:
    if len(text) > ADDRESS_CHARS_MAX:
        raise ValueError(
            f"the address has {len(text):,} characters, and the limit is {ADDRESS_CHARS_MAX:,}; check that this is the right value"
        )


def _is_cluster_address(address: str) -> bool:
    return _scheme(address) in ("", *CLUSTER_SCHEMES)


def _parse_address_text(text: str, engine: object = None) -> StoreAddress | None:
    """Take Holdfast's own options out of one address, and pass the rest to its store's parser. Return None for a cluster."""
    _check_address_length(text)
    url = _translate_address(text.strip())
    if _is_cluster_address(url):
        refuse_connection_limit(url)
        return None
    scheme = _scheme(url)
    kind = scheme.partition("+")[0]
    url, floor = _pop_query_parameter(url, "fence_floor")
    url, direct = _pop_query_parameter(url, "direct")
    _refuse_redis_topologies(url)
    if kind != "postgresql":
        _refuse_postgres_options(url, direct)
    if kind not in (*MYSQL_SCHEMES, *REDIS_SCHEMES):
        _refuse_assume_safe(url)
    fence_floor = 0 if floor is None else _parse_fence_floor(floor)
    if kind == "memory":
        return _parse_memory_address(url, fence_floor)
    if kind == "sqlite":
        return _parse_sqlite_address(url, fence_floor, engine)
    if kind == "postgresql":
        return _parse_postgres_address(url, scheme, fence_floor, direct, engine)
    if kind in MYSQL_SCHEMES:
        return _parse_mysql_address(url, kind, fence_floor, engine)
    if kind in REDIS_SCHEMES:
        return _parse_redis_address(url, kind, fence_floor)
    raise ValueError(f"unknown store scheme {scheme}://; addresses look like {EXAMPLES}")


def _parse_memory_address(url: str, fence_floor: int) -> StoreAddress:
    refuse_connection_limit(url)
    shown = mask_passwords(url)
    if parse_memory_store_path(url) is None:
        return StoreAddress(url, shown, capabilities.MEMORY, fence_floor, claim=ProcessClaim(shown))
    _require_posix(url)
    return StoreAddress(url, shown, capabilities.MEMORY_WITH_FILE, fence_floor)


def _parse_sqlite_address(url: str, fence_floor: int, engine: object) -> StoreAddress:
    refuse_connection_limit(url)
    _require_posix(url)
    is_relative = is_relative_sqlite_address(url)
    url = normalize_sql_url(url)
    shown = mask_passwords(url)
    _require_package("sqlalchemy", "sql", shown)
    path = url.partition(":///")[2].partition("?")[0]
    if not path or IN_MEMORY.search(url):
        raise ValueError(
            "sqlite:// needs a file, such as sqlite:////path/locks.db; for locks in memory use memory://"
        )
    advised = _add_query_parameter(shown, "fence_floor", str(fence_floor)) if fence_floor else shown
    refusal = explain_relative_path(advised) if is_relative else None
    return StoreAddress(
        url, shown, capabilities.SQLITE, fence_floor, engine=engine, creation_refusal=refusal
    )


def _parse_postgres_address(
    url: str, scheme: str, fence_floor: int, direct: str | None, engine: object
) -> StoreAddress:
    url = normalize_sql_url(url)
    url, limit = split_connection_limit(url, CLIENT_CONNECTIONS_MIN)
    shown = mask_passwords(url)
    driver = _scheme(url).partition("+")[2]
    if driver not in POSTGRES_DRIVERS:
        raise ValueError(f"{scheme}:// is not supported: {_advise_plain_address(url)}")
    if importlib.util.find_spec(driver) is None:
        raise missing_driver_error("postgresql", driver)
    _require_package("sqlalchemy", "sql", shown)
    may_prepare = _may_prepare(url)
    url, schema = split_postgres_url(f"postgresql+{driver}://{_strip_scheme(url)}")
    if not may_prepare:
        url = _add_query_parameter(url, PREPARE_OPTION, "false")
    unpooled = None if direct is None else _parse_pooler_bypass_address(direct)
    return StoreAddress(
        url,
        shown,
        capabilities.POSTGRESQL,
        fence_floor,
        unpooled,
        schema,
        engine,
        max_connections=limit,
    )


def _may_prepare(url: str) -> bool:
    _, text = _pop_query_parameter(url, PREPARE_OPTION)
    if text not in (None, "true", "false"):
        raise ValueError(f"prepare= must be true or false, not {text!r}")
    return text != "false"


def _parse_mysql_address(url: str, kind: str, fence_floor: int, engine: object) -> StoreAddress:
    url = normalize_sql_url(url)
    url, limit = split_connection_limit(url, CLIENT_CONNECTIONS_MIN)
    url, is_assumed_safe = split_assume_safe(url)
    shown = mask_passwords(url)
    _require_package("pymysql", "mysql", shown)
    _require_package("sqlalchemy", "mysql", shown)
    promised = capabilities.MYSQL if kind == "mysql" else capabilities.MARIADB
    url = check_mysql_url(url, engine)
    return StoreAddress(
        url,
        shown,
        promised,
        fence_floor,
        engine=engine,
        max_connections=limit,
        is_assumed_safe=is_assumed_safe,
    )


def _parse_redis_address(url: str, kind: str, fence_floor: int) -> StoreAddress:
    if kind == "unix":
        _require_posix(url)
    url, is_assumed_safe = split_assume_safe(url)
    shown = mask_passwords(url)
    _require_package("redis", "redis", shown)
    return StoreAddress(
        url, shown, capabilities.REDIS, fence_floor, is_assumed_safe=is_assumed_safe
    )


def split_assume_safe(url: str) -> tuple[str, bool]:
    """Split an address into the address without `?assume_safe=`, and whether that option is true.

    Raises:
        ValueError: The option is neither true nor false.
    """
    url, text = _pop_query_parameter(url, ASSUME_SAFE_OPTION)
    if text not in (None, "true", "false"):
        raise ValueError(f"{ASSUME_SAFE_OPTION}= must be true or false, not {text!r}")
    return url, text == "true"


def _refuse_assume_safe(url: str) -> None:
    if _pop_query_parameter(url, ASSUME_SAFE_OPTION)[1] is not None:
        raise ValueError(
            f"{ASSUME_SAFE_OPTION}= applies only to Redis, MySQL and MariaDB; remove it from this address"
        )


def split_connection_limit(url: str, least: int) -> tuple[str, int | None]:
    """Split the address of a database server into the address without `?max_connections=`, and that limit or None.

    Raises:
        ValueError: The limit is not a whole number of at least `least`.
    """
    url, text = _pop_query_parameter(url, "max_connections")
    if text is None:
        return url, None
    if not (text.isascii() and text.isdecimal() and int(text) >= least):
        raise ValueError(
            f"max_connections= must be a whole number of at least {least}, not {text!r}; leave it out for the default"
        )
    return url, int(text)


def refuse_connection_limit(url: str) -> None:
    """Raise `ValueError` if `url`, which names no database server, has `?max_connections=`."""
    _, limit = _pop_query_parameter(url, "max_connections")
    if limit is not None:
        raise ValueError(
            "max_connections= limits the connections to a database server such as PostgreSQL or MySQL; remove it from this address"
        )


def _refuse_postgres_options(url: str, direct: str | None) -> None:
    """Raise `ValueError` if the address of another store than PostgreSQL has one of its options, or came with `?direct=`."""
    for option in ("schema", PREPARE_OPTION):
        if _pop_query_parameter(url, option)[1] is not None:
            raise ValueError(f"{option}= applies only to PostgreSQL; remove it from this address")
    if direct is not None:
        raise ValueError(
            "direct= applies only to PostgreSQL behind a pooler; remove it from this address"
        )


def _refuse_redis_topologies(url: str) -> None:
    """Raise `ValueError` if `url` names Redis Sentinel, several hosts, or a Redis scheme that the driver does not support."""
    scheme = _scheme(url)
    kind, *variants = re.split(r"[+-]", scheme)
    if kind not in ("redis", "rediss", "unix", "sentinel", "sentinels", "rediscluster"):
        return
    if "sentinel" in scheme:
        raise ValueError(
            f"{scheme}:// is not supported: Sentinel promotes replicas that may lack the last grants, so a lock could have "
            "two holders. Give the address of one primary (redis://host:6379/0), or use a Holdfast cluster for failover"
        )
    hosts = _HOSTS.match(_escape_password(url))
    if "cluster" in scheme or (hosts is not None and re.search("[,;]", hosts["hosts"])):
        raise ValueError(
            f"{mask_passwords(url)} is not supported: give the address of one Redis server (redis://host:6379/0). "
            "In cluster mode any node will do, because the client follows its redirection"
        )
    if variants:
        raise ValueError(
            f"{scheme}:// is not supported: write redis://host:6379/0, rediss:// for TLS, or unix:///path for a socket"
        )


def unpack_sqlalchemy_object(given: SqlUrl | SqlEngine) -> tuple[str, Any]:
    """Return the URL text of `given`, and its `Engine` if it is one. The URL includes the password and names a blocking driver.

    A `URL` for MySQL may name any driver, which is replaced by PyMySQL. Of a SQLite engine, only the file name is used.

    Raises:
        ValueError: Holdfast cannot open its own connections with the engine's settings.
    """
    engine: Any = None if isinstance(given, SqlUrl) else getattr(given, "sync_engine", given)
    url = _render_url(given if isinstance(given, SqlUrl) else given.url)
    kind, _, driver = _scheme(url).partition("+")
    rest = _strip_scheme(url)
    if engine is not None:
        _require_usable_engine(engine, kind, rest)
        for name, value in _read_engine_options(engine, kind).items():
            rest = _add_query_parameter(rest, name, value)
        driver = engine.driver if kind == "postgresql" else driver
    has_default_driver = kind in MYSQL_SCHEMES or driver in ("", *ASYNCIO_DRIVERS)
    scheme = kind if has_default_driver else f"{kind}+{driver}"
    return f"{scheme}://{rest}", engine


def _require_usable_engine(engine: Any, kind: str, rest: str) -> None:
    """Raise `ValueError` if Holdfast cannot connect like `engine`. `rest` is its URL without the scheme."""
    if kind == "sqlite" and (rest in ("", "/") or IN_MEMORY.search(rest)):
        raise ValueError(
            "this engine's URL names no SQLite file, and Holdfast's own connections cannot reach a database in its "
            "memory; give the engine a file, or pass an address as text"
        )
    if kind == "postgresql" and engine.dialect.is_async and engine.driver != "psycopg":
        raise ValueError(
            f"Holdfast connects with psycopg, which cannot take over the connect_args and hooks of an engine for {engine.driver}; "
            "pass engine.url, or the address as text, with any TLS settings as libpq parameters (?sslmode=verify-full)"
        )
    if kind in MYSQL_SCHEMES and engine.driver != "pymysql":
        raise ValueError(
            f"Holdfast connects with PyMySQL, which cannot take over the connect_args and hooks of an engine for "
            f"{engine.driver}; pass engine.url, or the address as text, with any TLS settings as parameters (?ssl_ca=...)"
        )


def _read_engine_options(engine: Any, kind: str) -> dict[str, str]:
    """Return the parameters of an address that stand for the execution options of `engine`.

    On PostgreSQL, the entry for None in its `schema_translate_map` stands for `?schema=`.
    """
    if kind == "sqlite":
        return {}
    options = engine.get_execution_options()
    parameters = {}
    schema = (options.get("schema_translate_map") or {}).get(None)
    if kind == "postgresql" and schema is not None:
        parameters["schema"] = schema
    if kind in MYSQL_SCHEMES and options.get(ASSUME_SAFE_ENGINE_OPTION) is True:
        parameters[ASSUME_SAFE_OPTION] = "true"
    if (limit := options.get(CONNECTION_LIMIT_OPTION)) is not None:
        parameters["max_connections"] = str(limit)
    return parameters


def _render_url(url: SqlUrl) -> str:
    """Return a SQLAlchemy URL as text, with its password."""
    text = url.render_as_string(hide_password=False)
    if not _scheme(text).startswith("sqlite"):
        return text
    address = text.replace(
        "%3A", ":"
    )  # SQLAlchemy 2.1 escapes the colons of `:memory:` and `file:`
    path = getattr(url, "database", None) or ""
    scheme, is_unescaped, query = text.partition(f":///{path}")  # as SQLAlchemy 2.0 writes a path
    is_misread = is_unescaped and re.search(r"\?|%3A", path) and not path.startswith("file:")
    if not is_misread:
        return address
    absolute = str(Path(path).absolute())
    if (chosen := choose_sqlite_file(absolute, former_address=address)) != absolute:
        path = chosen
    return build_sqlite_address(path, scheme=scheme, query=query.removeprefix("?"))


def split_postgres_url(url: str) -> tuple[str, str | None]:
    """Split a PostgreSQL address into a URL for SQLAlchemy, without Holdfast's options, and the value of `?schema=`, if any.

    Raises:
        ValueError: The schema or the list of hosts is invalid.
    """
    for option in ("fence_floor", "direct", PREPARE_OPTION):
        url = _pop_query_parameter(url, option)[0]
    url, schema = _pop_query_parameter(url, "schema")
    return _move_hosts_to_query(url), None if schema is None else check_schema_name(schema)


def check_mysql_url(url: str, engine: object) -> str:
    """Return a MySQL or MariaDB address as a URL for SQLAlchemy, without Holdfast's options. `engine` may complete the address.

    Raises:
        ValueError: The address names another driver than PyMySQL, several hosts, or no database.
    """
    scheme = _scheme(url)
    if scheme.partition("+")[2] not in ("", "pymysql"):
        raise ValueError(f"{scheme}:// is not supported: {_advise_plain_address(url)}")
    found = _HOSTS.fullmatch(url)
    if found is not None and "," in found["hosts"]:
        raise ValueError(
            f"{mask_passwords(url)} names several hosts; give one name that always leads to the primary"
        )
    has_name = found is not None and found["after"].partition("?")[0].strip("/")
    has_option_file = re.search("[?&]read_default_(file|group)=", url)
    if not (has_name or has_option_file or engine is not None):
        raise ValueError(
            f"{mask_passwords(url)} names no database; write {scheme}://user:password@host/database"
        )
    return f"mysql+pymysql://{_strip_scheme(_pop_query_parameter(url, 'fence_floor')[0])}"


def check_schema_name(name: str) -> str:
    """Return `name` if it is a valid PostgreSQL schema name that is not reserved, or raise `ValueError`."""
    is_reserved = name.startswith("pg_") or "\0" in name or "$holdfast$" in name
    if is_reserved or not 1 <= len(name.encode()) <= SCHEMA_BYTES_MAX:
        raise ValueError(
            f"the schema must be a name of 1 to {SCHEMA_BYTES_MAX} bytes that is not reserved (pg_...), not {name!r}"
        )
    return name


def _move_hosts_to_query(url: str) -> str:
    """Move a host list (`host1:5432,host2:5433`) or a percent-encoded socket directory in `url` to `?host=...&port=...`."""
    found = _HOSTS.fullmatch(url)
    if found is None or not re.search("[,%]", found["hosts"]):
        return url
    url, default_port = _pop_query_parameter(found["before"] + found["after"], "port")
    hosts, ports = [], []
    for each in found["hosts"].split(","):
        host = _HOST.fullmatch(each)
        if host is None:
            raise ValueError(
                "the hosts of a PostgreSQL address must look like host1,host2 or host1:5432,host2:5433, and special "
                "characters in a password must be percent-encoded"
            )
        hosts.append(host["ipv6"] or host["name"])
        ports.append(host["port"] or default_port or "")
    separator = "&" if "?" in url.removeprefix(found["before"]) else "?"
    return f"{url}{separator}host={','.join(hosts)}&port={','.join(ports)}"


def _escape_password(url: str) -> str:
    return _CREDENTIALS.sub(lambda found: f"{found[1]}:{found[2].replace('@', '%40')}@", url)


def normalize_sql_url(url: str) -> str:
    """Normalize a SQLAlchemy URL: name a blocking driver, make a SQLite path absolute, and escape `@` in the password."""
    url = _translate_address(url)
    scheme = _scheme(url)
    kind, _, driver = scheme.partition("+")
    if driver in ASYNCIO_DRIVERS:
        scheme, url = kind, f"{kind}://{_strip_scheme(url)}"
    if scheme == "postgresql":  # SQLAlchemy's default driver varies
        url = f"postgresql+{choose_postgres_driver()}://{_strip_scheme(url)}"
    return make_sqlite_address_absolute(url) if kind == "sqlite" else _escape_password(url)


def _advise_plain_address(url: str) -> str:
    """Return advice for an error message: write `url` without its driver name."""
    kind = _scheme(url).partition("+")[0]
    return advise_default_driver(kind, f"{kind}://{_strip_scheme(mask_passwords(url))}")


def mask_passwords(url: str) -> str:
    """Return an address with its passwords masked."""
    return _PASSWORD_IN_QUERY.sub(r"\1=***", _PASSWORD.sub(r"\1:***@", url))


def create_store_transport(
    address: StoreAddress, clock: Clock, draw: Callable[[], float]
) -> Transport:
    """Create the client transport for a store. Only a file-backed memory store does I/O at this point."""
    store = address.capabilities.store
    if store.startswith("memory"):
        from holdfast.stores.memory.store import open_memory_transport

        return open_memory_transport(address, clock)
    if store == "redis":
        from holdfast.stores.redis.store import RedisStore
        from holdfast.stores.redis.transport import RedisTransport

        return RedisTransport(RedisStore(address, clock, draw), clock)
    from holdfast.stores.sql.store import SqlStore
    from holdfast.stores.transport import StoreTransport

    return StoreTransport(SqlStore(address, clock, draw), clock)


def capabilities_of(endpoints: str | Sequence[str] | SqlUrl | SqlEngine) -> Capabilities:
    """Return the guarantees of the store or cluster at an address, without connecting to it.

    Args:
        endpoints: An address as given to `connect`.

    Raises:
        ValueError: The address is invalid.
        ModuleNotFoundError: The store needs an extra that is not installed.
        Unsuitable: The store does not run on this operating system.
    """
    address = parse_store_address(endpoints)
    return capabilities.CLUSTER if address is None else address.capabilities


def _scheme(address: str) -> str:
    """Return the lower-case scheme of an address, or an empty string if it has none."""
    scheme, found, _ = address.strip().partition("://")
    return scheme.lower() if found else ""


def _translate_address(url: str) -> str:
    """Rewrite the scheme and the options of a server's address from the spellings of other client libraries to Holdfast's."""
    kind, plus, driver = _scheme(url).removeprefix("jdbc:").partition("+")
    kind = _SCHEME_ALIASES.get(kind, kind)
    if kind not in ("postgresql", *MYSQL_SCHEMES, "redis", "rediss"):
        return url
    place, _, query = _strip_scheme(url).partition("?")
    options = [_translate_option(each) for each in query.split("&") if each]
    modes = [each for each in _FOREIGN_OPTIONS.values() if "sslmode=" in each and each in options]
    options = [each for each in options if each and each not in modes]
    if not kind.startswith("redis"):
        options += modes[:1]
    elif modes and modes[0].startswith(("sslmode=verify", "sslmode=require")):
        kind = "rediss"
    return f"{kind}{plus}{driver}://{place}?{'&'.join(options)}".removesuffix("?")


def _translate_option(option: str) -> str:
    plain = re.sub(r'[-_" ]', "", unquote_plus(option).lower())
    plain = re.sub("=(0|no?|off|f)$", "=false", re.sub("=(1|y|yes|on|t)$", "=true", plain))
    for pattern, replacement in _FOREIGN_OPTIONS.items():
        if found := re.fullmatch(pattern, plain):
            return found.expand(replacement)
    return option


def _strip_scheme(url: str) -> str:
    return url.partition("://")[2]


def _add_query_parameter(url: str, name: str, value: str) -> str:
    separator = "&" if "?" in url else "?"
    return f"{url}{separator}{name}={quote(value, safe='')}"


def _pop_query_parameter(url: str, name: str) -> tuple[str, str | None]:
    """Remove a query parameter from a URL, and return the new URL and the parameter's value or None."""
    before, _, query = url.partition("?")
    parts = query.split("&") if query else []
    mine = [each for each in parts if each.partition("=")[0] == name]
    if not mine:
        return url, None
    if len(mine) > 1:
        raise ValueError(f"{name}= appears twice in the address; give it once")
    left = "&".join(each for each in parts if each not in mine)
    return before + (f"?{left}" if left else ""), unquote_plus(mine[0].partition("=")[2])


def _parse_fence_floor(text: str) -> int:
    if not (text.isascii() and text.isdecimal() and int(text) < wire.INTEGER_MAX):
        raise ValueError(
            f"fence_floor= must be a whole number (the highest fencing token seen so far), not {text!r}"
        )
    return int(text)


def _parse_pooler_bypass_address(text: str) -> UnpooledPostgresAddress:
    found = _DIRECT.fullmatch(text)
    if found is None:
        raise ValueError(
            f"direct= must be host, host:port or host:port/database of the server behind the pooler, not {text!r}"
        )
    port = None if found["port"] is None else int(found["port"])
    return UnpooledPostgresAddress(found["host"].strip("[]"), port, found["database"])


def _require_posix(url: str) -> None:
    if not HAS_POSIX:
        raise Unsuitable(explain_missing_posix(mask_passwords(url), _REMEDY_WITHOUT_POSIX))


def _require_package(module: str, extra: str, shown: str) -> None:
    if importlib.util.find_spec(module) is None:
        raise ModuleNotFoundError(
            f"{shown} needs the package {module}, which is not installed: {install_command(extra)}",
            name=module,
        )
