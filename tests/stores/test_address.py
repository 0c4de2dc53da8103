"""Tests of how the address passed to `connect` is parsed and selects a store."""

from __future__ import annotations

import importlib.util
import re
from pathlib import Path

import pytest

import holdfast
from holdfast.runtime.extras import install_command
from holdfast.stores import capabilities
from holdfast.stores.address import parse_store_address
from holdfast.stores.store_address import UnpooledPostgresAddress


@pytest.mark.parametrize(
    ("address", "store"),
    [
        ("memory://", capabilities.MEMORY),
        ("memory://jobs", capabilities.MEMORY),
        ("memory:///var/lib/app/locks", capabilities.MEMORY_WITH_FILE),
        ("sqlite:///locks.db", capabilities.SQLITE),
        ("postgresql+psycopg://u@host/name", capabilities.POSTGRESQL),
        ("postgresql://u@host/name", capabilities.POSTGRESQL),
        ("postgres://u@host/name", capabilities.POSTGRESQL),
        ("redis://host:6379/0", capabilities.REDIS),
        ("rediss://host:6379/0", capabilities.REDIS),
    ],
)
def test_url_scheme_selects_store(address: str, store: capabilities.Capabilities) -> None:
    for given in (address, [address]):
        found = parse_store_address(given)
        assert found is not None
        assert found.capabilities is store


@pytest.mark.parametrize(
    "address", ["http://a:1,https://b:2", "localhost:7601", ["http://a:1", "b:2"]]
)
def test_http_or_schemeless_address_selects_cluster(address: str | list[str]) -> None:
    assert parse_store_address(address) is None


@pytest.mark.parametrize(
    ("address", "why"),
    [
        ("gopher://host", "unknown store scheme"),
        ("oracle://host/name", "unknown store scheme"),
        ("sqlite://", "needs a file"),
        ("sqlite:///:memory:", "needs a file"),
        (["redis://a", "redis://b"], "a store takes one address"),
        ("sqlite+aiosqlite://", "needs a file"),
        ("postgresql+pg8000://u:p@h/n", r"write postgresql://u:\*\*\*@h/n"),
        ("sqlite:///locks.db?fence_floor=many", "the highest fencing token seen so far"),
        ("redis://a?fence_floor=9007199254740991", "the highest fencing token seen so far"),
        ("memory://?fence_floor=1&fence_floor=2", "appears twice"),
        ("postgresql://h/n?direct=postgresql://h", "must be host, host:port or host:port/database"),
        ("postgresql://h/n?prepare=never", "prepare= must be true or false, not 'never'"),
        ("mysql://h/n?prepare=false", "prepare= applies only to PostgreSQL"),
        ("redis://h?assume_safe=1", "assume_safe= must be true or false, not '1'"),
        ("mysql://h/n?assume_safe=", "assume_safe= must be true or false, not ''"),
        ("postgresql://h/n?assume_safe=true", "applies only to Redis, MySQL and MariaDB"),
        ("redis://h?direct=h", "applies only to PostgreSQL behind a pooler"),
    ],
)
def test_invalid_store_address_raises_value_error(address: str | list[str], why: str) -> None:
    with pytest.raises(ValueError, match=why):
        holdfast.connect(address)


def test_http_token_is_rejected_for_store_address() -> None:
    """`connect` must reject an HTTP access token for any store other than a cluster.

    Such a store would ignore the token, while the user believed that it was being used.
    """
    with pytest.raises(ValueError, match="credentials in its address"):
        holdfast.connect("memory://", token="secret")  # noqa: S106 - not one


@pytest.mark.parametrize(
    "address",
    [
        "redis://user:hunter2@host/0",
        "redis://host/0?password=hunter2",
        "postgresql://u:hunter2@h/n",
        "postgresql://u:hunter2@hunter2@h/n",
        "postgresql://u:hunter2/%20?hunter2@h/n",
        "postgresql://h/n?user=u&password=hunter2&sslpassword=hunter2",
    ],
)
async def test_password_is_masked_in_settings_and_endpoint_name(address: str) -> None:
    client = holdfast.connect(address)
    assert "hunter2" not in repr(client._settings)
    assert "hunter2" not in "".join(client._settings.endpoints)
    assert "***" in client._settings.endpoints[0]
    await client.aclose()


@pytest.mark.parametrize(
    ("address", "url"),
    [
        ("sqlite:///locks.db", "sqlite:////here/locks.db"),
        ("sqlite:///a/b.db?fence_floor=41&timeout=3", "sqlite:////here/a/b.db?timeout=3"),
        ("sqlite:///file:locks.db?uri=true", "sqlite:///file:/here/locks.db?uri=true"),
        ("sqlite:////var/locks.db", "sqlite:////var/locks.db"),
        ("postgresql://u:p@ss@h/n", "postgresql+psycopg://u:p%40ss@h/n"),
        ("postgres://u:p@ss@h/n", "postgresql+psycopg://u:p%40ss@h/n"),
        ("postgresql+psycopg2://h/n?direct=h:1", "postgresql+psycopg2://h/n"),
    ],
)
def test_store_address_is_normalized_to_absolute_driver_url(
    monkeypatch: pytest.MonkeyPatch, address: str, url: str
) -> None:
    monkeypatch.setattr(Path, "cwd", lambda: Path("/here"))
    found = parse_store_address(address)
    assert found is not None
    assert found.url == url


def test_holdfast_specific_options_are_parsed_and_removed_from_the_database_url() -> None:
    found = parse_store_address(
        "postgresql://h/n?direct=%5B::1%5D:5433/m&sslmode=require&fence_floor=41"
    )
    assert found is not None
    assert found.fence_floor == 41
    assert found.direct == UnpooledPostgresAddress("::1", 5433, "m")
    assert found.url == "postgresql+psycopg://h/n?sslmode=require"


def test_missing_driver_error_gives_the_command_that_installs_it(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(importlib.util, "find_spec", lambda name: None)
    with pytest.raises(ModuleNotFoundError, match=re.escape(install_command("redis"))):
        holdfast.connect("redis://host")
    with pytest.raises(ModuleNotFoundError, match=re.escape(install_command("sql"))):
        holdfast.connect("sqlite:///locks.db")


@pytest.mark.parametrize("password", ["secret?x", "secret/x", "secret#x"])
def test_redis_password_that_is_not_percent_encoded_is_refused_without_showing_it(password):
    with pytest.raises(ValueError, match="percent-encode") as refused:
        holdfast.connect_sync(f"redis://worker:{password}@127.0.0.1:1/0").acquire_lock("k")
    assert "secret" not in str(refused.value)


@pytest.mark.parametrize("form", ["postgresql://u:{}@host/name", "http://host:7601/{}"])
def test_oversized_address_is_refused_without_being_repeated(form: str) -> None:
    long = form.format("x" * 40_000)
    for given in (long, [long]):
        with pytest.raises(ValueError, match=r"^the address has 40,0\d\d characters, [^x]*$"):
            parse_store_address(given)
    parse_store_address(form.format("x" * 12_000))
