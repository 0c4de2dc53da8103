"""Which address means which store.

Rules:
* Nothing is loaded or opened before it is needed. Reading an address imports neither SQLAlchemy nor redis, and does no I/O.
* The meaning of an address is fixed when the client is made. A relative path becomes absolute then, because a daemon changes its
  folder afterwards.
* A password in an address is never shown.
* Holdfast's own options are parameters of the address, for every store in the same way: `?fence_floor=41`, and for PostgreSQL
  `?direct=host:port`. So they can be given wherever an address can (`--endpoints`, the settings of Celery and Django).
"""

from __future__ import annotations

import importlib.util
import re
from pathlib import Path
from typing import TYPE_CHECKING, Final
from urllib.parse import unquote

from holdfast import wire
from holdfast.extras import install_command
from holdfast.stores import capabilities
from holdfast.stores.store_address import Direct, StoreAddress, memory_file

if TYPE_CHECKING:
    from collections.abc import Callable, Sequence

    from holdfast.connection.http import Transport
    from holdfast.runtime.clock import Clock
    from holdfast.stores.capabilities import Capabilities

CLUSTER_SCHEMES: Final = ("http", "https")
ASYNCHRONOUS: Final = ("aiosqlite", "asyncpg", "psycopg_async")
"""Drivers for SQLAlchemy's own asyncio. Holdfast calls the database on threads of its own, so they fail at the first lock."""
POSTGRES_DRIVERS: Final = ("psycopg", "psycopg2")

_PASSWORD: Final = re.compile(r"(?<=://)([^:/?@]*):(.*)@")
_PASSWORD_IN_QUERY: Final = re.compile(r"(?<=[?&])((?:ssl)?password)=[^&]*")
_CREDENTIALS: Final = re.compile(r"(?<=://)([^:/?@]*):([^?]*)@")
_DIRECT: Final = re.compile(
    r"(?P<host>\[[^\]]+\]|[^:/\[\]]+)(:(?P<port>\d{1,5}))?(/(?P<database>[^/]+))?"
)

EXAMPLES: Final = "http://host:7601, memory://, sqlite:///locks.db, postgresql+psycopg://host/name, redis://host:6379/0"


def parse_store(endpoints: str | Sequence[str]) -> StoreAddress | None:
    """What `connect` was given, if it names a store; None if it names a cluster.

    Raises `ValueError` for a scheme that is unknown or an address that its store cannot use, and `ModuleNotFoundError` if the
    store needs an extra that is not installed.
    """
    if not isinstance(endpoints, str):
        parts = list(endpoints)
        if not any(_scheme(each) not in ("", *CLUSTER_SCHEMES) for each in parts):
            return None
        if len(parts) != 1:
            raise ValueError("a store has one address; several are for the nodes of a cluster")
        endpoints = parts[0]
    url = _with_full_scheme(endpoints.strip())
    scheme = _scheme(url)
    if scheme in ("", *CLUSTER_SCHEMES):
        return None
    url, floor = _taken_out(url, "fence_floor")
    url, direct = _taken_out(url, "direct")
    kind = scheme.partition("+")[0]
    if direct is not None and kind != "postgresql":
        raise ValueError("direct= is for a PostgreSQL behind a pooler, and this address is not one")
    fence_floor = 0 if floor is None else _fence_floor(floor)
    if kind == "memory":
        return StoreAddress(url, shown_address(url), _memory(url), fence_floor)
    if kind == "sqlite":
        url = sql_address(url)
        shown = shown_address(url)
        _need("sqlalchemy", "sql", shown)
        if not url.partition(":///")[2].partition("?")[0] or re.search(":memory:|mode=memory", url):
            raise ValueError(
                "sqlite:// needs a file, such as sqlite:///locks.db; for locks in memory use memory://"
            )
        return StoreAddress(url, shown, capabilities.SQLITE, fence_floor)
    if kind == "postgresql":
        url = sql_address(url)
        shown = shown_address(url)
        _need("sqlalchemy", "postgres", shown)
        driver = _scheme(url).partition("+")[2] or "psycopg"
        if driver not in POSTGRES_DRIVERS:
            raise ValueError(f"{scheme}:// is not supported: write postgresql://{_rest(shown)}")
        _need(driver, "postgres", shown)
        url = f"postgresql+{driver}://{_rest(url)}"
        where = None if direct is None else _direct(direct)
        return StoreAddress(url, shown, capabilities.POSTGRESQL, fence_floor, where)
    if kind in ("redis", "rediss", "unix"):
        shown = shown_address(url)
        _need("redis", "redis", shown)
        return StoreAddress(url, shown, capabilities.REDIS, fence_floor)
    raise ValueError(f"{scheme}:// is no store that Holdfast knows; addresses look like {EXAMPLES}")


def sql_address(url: str) -> str:
    """An address for SQLAlchemy, with its driver, that means the same wherever the process goes, for the store and the ledger
    alike: the file with its whole path, and a password in which an `@` was typed as it is.

    Raises `ValueError` for an asynchronous driver; the message has the address to write.
    """
    url = _with_full_scheme(url)
    scheme = _scheme(url)
    kind, _, driver = scheme.partition("+")
    if driver in ASYNCHRONOUS:
        raise ValueError(
            f"{scheme}:// names a driver for asyncio, and Holdfast needs none, also in programs that use asyncio: "
            f"write {kind}://{_rest(shown_address(url))}"
        )
    if scheme == "postgresql" and importlib.util.find_spec("psycopg") is not None:
        url = f"postgresql+psycopg://{_rest(url)}"  # what our extra brings; the default of SQLAlchemy changes
    if kind != "sqlite":
        return _CREDENTIALS.sub(lambda found: f"{found[1]}:{found[2].replace('@', '%40')}@", url)
    before, slashes, path = url.partition(":///")
    path, question, query = path.partition("?")
    is_uri = path.startswith("file:") and "uri=true" in query.lower()
    prefix, name = ("file:", path[len("file:") :]) if is_uri else ("", path)
    if name and not name.startswith(("/", ":memory:")):
        name = str(Path.cwd() / name)
    return before + slashes + prefix + name + question + query


def shown_address(url: str) -> str:
    """The address without its passwords."""
    return _PASSWORD_IN_QUERY.sub(r"\1=***", _PASSWORD.sub(r"\1:***@", url))


def open_store(address: StoreAddress, clock: Clock, draw: Callable[[], float]) -> Transport:
    """The transport of a store. Does no I/O yet, except that a memory store with a file reads and locks it."""
    store = address.capabilities.store
    if store.startswith("memory"):
        from holdfast.stores.memory.store import open_memory

        return open_memory(address, clock)
    from holdfast.stores.transport import StoreTransport

    if store == "redis":
        from holdfast.stores.redis.store import RedisStore

        redis = RedisStore(address.url, address.shown, clock, draw, fence_floor=address.fence_floor)
        return StoreTransport(redis, clock)
    from holdfast.stores.sql.store import SqlStore

    return StoreTransport(SqlStore(address, clock, draw), clock)


def capabilities_of(endpoints: str | Sequence[str]) -> Capabilities:
    """What the store behind an address promises. Raises as `parse_store`."""
    address = parse_store(endpoints)
    return capabilities.CLUSTER if address is None else address.capabilities


def _memory(url: str) -> Capabilities:
    return capabilities.MEMORY if memory_file(url) is None else capabilities.MEMORY_WITH_FILE


def _scheme(address: str) -> str:
    """Lower case; empty where there is none."""
    scheme, found, _ = address.strip().partition("://")
    return scheme.lower() if found else ""


def _with_full_scheme(url: str) -> str:
    """libpq and many platforms (DATABASE_URL) write postgres://, which SQLAlchemy does not know."""
    return f"postgresql://{_rest(url)}" if _scheme(url) == "postgres" else url


def _rest(url: str) -> str:
    return url.partition("://")[2]


def _taken_out(url: str, name: str) -> tuple[str, str | None]:
    """The address without this parameter, and its value if it is there."""
    before, _, query = url.partition("?")
    parts = query.split("&") if query else []
    mine = [each for each in parts if each.partition("=")[0] == name]
    if not mine:
        return url, None
    if len(mine) > 1:
        raise ValueError(f"{name}= stands twice in the address")
    left = "&".join(each for each in parts if each not in mine)
    return before + (f"?{left}" if left else ""), unquote(mine[0].partition("=")[2])


def _fence_floor(text: str) -> int:
    if not (text.isascii() and text.isdecimal() and int(text) < wire.INTEGER_MAX):
        raise ValueError(
            f"fence_floor= is the highest fence that was seen, a whole number, not {text!r}"
        )
    return int(text)


def _direct(text: str) -> Direct:
    found = _DIRECT.fullmatch(text)
    if found is None:
        raise ValueError(
            f"direct= is host, host:port or host:port/database of the server behind the pooler, not {text!r}"
        )
    port = None if found["port"] is None else int(found["port"])
    return Direct(found["host"].strip("[]"), port, found["database"])


def _need(module: str, extra: str, shown: str) -> None:
    if importlib.util.find_spec(module) is None:
        raise ModuleNotFoundError(
            f"{shown} needs the package {module}, which is not installed: {install_command(extra)}",
            name=module,
        )
