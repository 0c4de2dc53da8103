"""Tests of the error hints that the store and the ledger give for SQL addresses that name a driver."""

from __future__ import annotations

import asyncio
import sys

import pytest
from sqlalchemy import make_url

import holdfast
from holdfast.stores.address import parse_store_address
from holdfast_ledger import Ledger
from holdfast_ledger.database import Database

EXTRA = "pip install 'holdfast-locks[postgres]'"
PSYCOPG2 = ", or keep the address and run pip install psycopg2-binary"
ON_STORE_AND_LEDGER = pytest.mark.parametrize("open_database", [holdfast.connect, Database])
"""Neither connects to the address."""


@ON_STORE_AND_LEDGER
@pytest.mark.parametrize(
    ("address", "missing", "kind", "remedy"),
    [
        (
            "postgresql+psycopg2://h/n",
            "psycopg2",
            ModuleNotFoundError,
            f"write postgresql://{PSYCOPG2}",
        ),
        (
            "postgres+psycopg2://h/n",
            "psycopg2",
            ModuleNotFoundError,
            f"write postgresql://{PSYCOPG2}",
        ),
        (
            "postgresql+psycopg2://h/n",
            "psycopg2 psycopg",
            ModuleNotFoundError,
            f"write postgresql:// and run {EXTRA}{PSYCOPG2}",
        ),
        ("postgresql+psycopg://h/n", "psycopg", ModuleNotFoundError, "write postgresql://"),
        ("postgresql+psycopg://h/n", "psycopg psycopg2", ModuleNotFoundError, EXTRA),
        ("postgres://h/n", "psycopg psycopg2", ModuleNotFoundError, f"not installed: {EXTRA}"),
        (
            "postgres+asyncpg://h/n",
            "psycopg psycopg2",
            ModuleNotFoundError,
            f"not installed: {EXTRA}",
        ),
        ("sqlite+typo:///a.db", "", ValueError, "write sqlite://"),
        (
            "sqlite+pysqlcipher:///a.db",
            "sqlcipher3 pysqlcipher3",
            ModuleNotFoundError,
            "write sqlite://",
        ),
    ],
)
def test_unusable_driver_is_refused_with_the_exact_remedy(
    monkeypatch, open_database, address, missing, kind, remedy
):
    for module in missing.split():
        monkeypatch.setitem(sys.modules, module, None)
    with pytest.raises(kind) as raised:
        open_database(address)
    assert str(raised.value).endswith(remedy)


@ON_STORE_AND_LEDGER
@pytest.mark.parametrize("driver", ["pg8000", "typo"])
def test_other_postgres_driver_is_refused_with_the_plain_scheme(monkeypatch, open_database, driver):
    monkeypatch.setitem(sys.modules, driver, None)
    with pytest.raises((ValueError, ModuleNotFoundError), match=r"write postgresql://(h/n)?$"):
        open_database(f"postgresql+{driver}://h/n")


@pytest.mark.parametrize(
    ("given", "used"),
    [
        ("sqlite+aiosqlite:////locks.db?timeout=5", "sqlite:////locks.db?timeout=5"),
        ("postgresql+psycopg_async://u:p@h/n", "postgresql+psycopg://u:p@h/n"),
        ("postgres+asyncpg://h/n?prepared_statement_cache_size=0", "postgresql+psycopg://h/n"),
        (
            "postgresql+asyncpg://h/n?statement_cache_size=0&max_cached_statement_lifetime=1&max_cacheable_statement_size=2",
            "postgresql+psycopg://h/n",
        ),
        *(
            (f"postgresql+asyncpg://h/n?ssl={mode}", f"postgresql+psycopg://h/n?sslmode={mode}")
            for mode in ("disable", "allow", "prefer", "require", "verify-ca", "verify-full")
        ),
        # An unknown requirement reaches the driver, which refuses it.
        ("postgresql+asyncpg://h/n?ssl=sure", "postgresql+psycopg://h/n?ssl=sure"),
        ("postgresql+asyncpg://h/n?direct_tls=true", "postgresql+psycopg://h/n?direct_tls=true"),
        ("mysql+aiomysql://u:p@h/n?charset=utf8mb4", "mysql+pymysql://u:p@h/n?charset=utf8mb4"),
        ("mariadb+asyncmy://h/n?async_fallback=true", "mysql+pymysql://h/n"),
    ],
)
def test_address_with_an_asyncio_driver_is_read_alike_as_text_and_as_url(given, used):
    for address in (given, make_url(given)):
        assert parse_store_address(address).url == used
        assert Database(address).engine.url == make_url(used)


def test_asyncpg_address_serves_the_client_and_the_ledger_and_keeps_its_tls_mode(postgres_url):
    address = postgres_url.replace("+psycopg", "+asyncpg") + "?prepared_statement_cache_size=0"
    with holdfast.connect_sync(address) as hf, hf.lock("k") as grant, Ledger(address) as ledger:
        ledger.raise_floor(grant)
        assert ledger.floor("k") == grant.fence
    with (
        holdfast.connect_sync(f"{address}&ssl=require", timeout=0.5) as hf,
        pytest.raises(holdfast.Unreachable, match="SSL was required"),
    ):
        hf.acquire_lock("k")


def test_short_postgres_scheme_keeps_its_driver():
    assert parse_store_address("postgres+psycopg2://h/n").url == "postgresql+psycopg2://h/n"


def test_blocking_client_closes_its_event_loop_if_the_driver_is_unusable(monkeypatch):
    loop = asyncio.new_event_loop()
    monkeypatch.setattr(asyncio, "new_event_loop", lambda: loop)
    with pytest.raises(ValueError, match="unknown driver"):
        holdfast.connect_sync("sqlite+typo:///a.db").acquire_lock("k")
    assert loop.is_closed()


@pytest.mark.parametrize("address", ["postgresql://h/n", "postgres://h/n"])
def test_plain_address_uses_psycopg2_only_without_psycopg(monkeypatch, address):
    assert parse_store_address(address).url == "postgresql+psycopg://h/n"
    monkeypatch.setitem(sys.modules, "psycopg", None)
    assert parse_store_address(address).url == "postgresql+psycopg2://h/n"
    assert Database(address).engine.driver == "psycopg2"


def test_missing_sqlalchemy_is_not_remedied_by_another_driver(monkeypatch):
    for module in ("psycopg", "sqlalchemy"):
        monkeypatch.setitem(sys.modules, module, None)
    with pytest.raises(ModuleNotFoundError, match=r"holdfast-locks\[sql\]"):
        holdfast.connect("postgresql://h/n")
