"""Tests of `get_client`, which follows the settings and the database of a Django project."""

from __future__ import annotations

import os
import pickle
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor
from types import SimpleNamespace

import pytest
from django.core.exceptions import ImproperlyConfigured
from django.db import connection
from django.test import override_settings
from sqlalchemy import create_engine, make_url, text

import holdfast
from holdfast.contrib._django_client import build_address
from holdfast.contrib.django import get_client
from holdfast.stores.address import parse_store_address
from holdfast.testing import check_handler
from kit.payments import PAID, Shop

EMPTY = dict.fromkeys(("NAME", "USER", "PASSWORD", "HOST", "PORT"), "") | {"OPTIONS": {}}


@pytest.fixture
def hf():
    yield get_client()
    get_client().close()


def address_of(vendor, **database):
    return build_address(SimpleNamespace(vendor=vendor, settings_dict=EMPTY | database))


def to_settings(address):
    url = make_url(address)
    return dict(
        zip(EMPTY, (url.database, url.username, url.password, url.host, url.port), strict=False)
    )


def test_handler_needs_no_store_until_it_is_called_and_then_follows_the_setting(hf, locks):
    shop = Shop()
    collect = hf.payment("payments/{payment}", **shop.options)(shop.send)
    with pytest.raises(ImproperlyConfigured, match="HOLDFAST_ADDRESS"):
        collect("p", 5)
    for name in "aba":
        shop.status = None
        with override_settings(HOLDFAST_ADDRESS=locks.address + name):
            assert collect("p", 5) == PAID
    assert len(shop.sent) == 2


def test_client_is_shared_by_threads_and_outlives_with_and_close(hf, locks):
    with override_settings(HOLDFAST_ADDRESS=locks.address, HOLDFAST_OPTIONS={"owner": "web"}):
        with ThreadPoolExecutor(8) as pool:
            assert all(pool.map(hf.acquire_lock, "abcdefgh"))
        with pickle.loads(pickle.dumps(hf)) as copy:  # noqa: S301 - our own bytes
            assert copy is hf
        assert hf.read_lock("a").holders[0].owner == "web"
        hf.close()
        assert not hf.list_locks().locks
        assert hf.acquire_lock("a")
        assert hf.release_lock("a")


@pytest.mark.slow
def test_checker_passes_a_handler_that_takes_a_lock_through_the_client(hf):
    charges, bookings = {}, {}

    class Provider:
        def find(self, order):
            return charges.get(order) and PAID

        def charge(self, order, _idempotency_key):
            charges[order] = 5
            return PAID

    def book(order, outcome):
        with hf.lock("account"):
            bookings.update({order: 5} if outcome == PAID else {})

    def find(order):
        return provider.find(order)

    @hf.payment("checked/{order}", find=find, book=book, resend_for=3600)
    def collect(order: str):
        return provider.charge(order, holdfast.current_grant().idempotency_key)

    provider = Provider()
    check_handler(
        collect,
        lambda handler: handler("o"),
        provider=provider,
        reset=lambda: (charges.clear(), bookings.clear()),
        charges=lambda: list(charges.values()),
        bookings=lambda: list(bookings.values()),
    )
    with pytest.raises(ImproperlyConfigured):
        collect("o")


def test_sqlite_store_is_one_file_beside_the_database_under_any_name(hf, tmp_path, monkeypatch):
    (tmp_path / "link").symlink_to(file := tmp_path / "a shöp.db")
    tokens = []
    for name in (file, tmp_path / "link", f"{file.as_uri()}?mode=rwc"):
        monkeypatch.setitem(connection.settings_dict, "NAME", name)
        with hf.lock("a") as grant:
            tokens.append(grant.token)
    assert tokens == sorted(set(tokens))
    assert [each.name for each in tmp_path.glob("*.holdfast")] == ["a shöp.db.holdfast"]
    assert not file.exists()


@pytest.mark.parametrize(
    ("vendor", "name"),
    [
        ("sqlite", "file:memorydb_default?mode=memory&cache=shared"),
        ("oracle", "xe"),
        ("postgresql", None),
    ],
)
def test_database_that_cannot_be_a_store_is_refused(vendor, name):
    with pytest.raises(ImproperlyConfigured, match="set HOLDFAST_ADDRESS"):
        address_of(vendor, NAME=name)


@pytest.mark.parametrize(
    ("vendor", "database", "expected"),
    [
        ("postgresql", {"USER": "a@b", "PASSWORD": "p@:/?#%41 +"}, {"user": "a@b", "password": "p@:/?#%41 +"}),
        ("postgresql", {"PASSWORD": "p", "PORT": 5433}, {"password": "p", "port": 5433}),
        ("postgresql", {"HOST": "/sql/a:b:c", "PORT": "5433"}, {"host": "/sql/a:b:c", "port": "5433"}),
        ("postgresql", {"HOST": "/sql/a:b:c"}, {"host": "/sql/a:b:c"}),
        ("postgresql", {"HOST": "::1", "PORT": 1}, {"host": "::1", "port": 1}),
        ("postgresql", {"HOST": "a,b", "PORT": 1}, {"host": "a,b", "port": "1,1"}),
        ("postgresql", {"NAME": "", "OPTIONS": {"service": "s"}}, {"service": "s", "dbname": None}),
        ("postgresql", {"OPTIONS": {"sslmode": "verify-full", "pool": True}}, {"sslmode": "verify-full", "pool": None}),
        ("postgresql", {"NAME": "a%20b?c@d", "HOST": "h"}, {"dbname": "a%20b?c@d", "host": "h"}),
        ("postgresql", {"PORT": 1, "OPTIONS": {"port": 2, "user": "u"}}, {"port": 1, "user": "u"}),
        ("mysql", {"NAME": "a%20b?c@d", "HOST": "h"}, {"database": "a%20b?c@d", "host": "h"}),
        ("mysql", {"HOST": "/run/my.sock"}, {"unix_socket": "/run/my.sock", "host": None}),
        ("mysql", {"OPTIONS": {"ssl": {"ca": "/ca"}, "ssl_mode": "VERIFY_CA"}}, {"ssl": {"ca": "/ca"}, "sslmode": "verify-ca"}),
    ],
)  # fmt: skip
def test_settings_of_the_database_reach_the_driver(vendor, database, expected):
    url = make_url(parse_store_address(address_of(vendor, **{"NAME": "shop"} | database)).url)
    arguments = url.get_dialect()().create_connect_args(url)[1]
    assert {name: arguments.get(name) for name in expected} == expected


def test_store_is_in_the_mariadb_database(mariadb_url):
    options = {"isolation_level": "repeatable read", "init_command": "SET sql_mode=''"}
    address = address_of("mysql", **to_settings(mariadb_url), OPTIONS=options)
    with (
        holdfast.connect_sync(address) as hf,
        holdfast.connect_sync(mariadb_url) as other,
        hf.lock("a"),
    ):
        assert other.is_locked("a")


TESTS = """
from django.db import connection
from django.test import TestCase
from holdfast.contrib.django import get_client

hf = get_client()
ship = hf.once("orders/{order}")(lambda order: order)

class Shipping(TestCase):
    def test_store_is_the_test_database(self):
        self.addCleanup(hf.close)
        self.assertEqual(ship(1), 1)
        with connection.cursor() as cursor:
            cursor.execute("SELECT DISTINCT tableowner FROM pg_tables WHERE tablename LIKE 'holdfast%'")
            self.assertEqual(cursor.fetchall(), [(connection.settings_dict["OPTIONS"]["assume_role"],)])
"""


def test_djangos_test_runner_leaves_the_development_database_alone_and_drops_its_own(
    postgres_url, tmp_path
):
    database = to_settings(postgres_url) | {"ENGINE": "django.db.backends.postgresql"}
    role = f"owner of {database['NAME']}"
    database["OPTIONS"] = {"assume_role": role, "server_side_binding": True}
    (tmp_path / "settings.py").write_text(f"DATABASES = {{'default': {database!r}}}")
    (tmp_path / "tests.py").write_text(TESTS)
    engine = create_engine(postgres_url, isolation_level="AUTOCOMMIT")
    with engine.connect() as development:
        development.execute(text(f'CREATE ROLE "{role}" CREATEDB'))
        ended = subprocess.run(
            [sys.executable, "-m", "django", "test"],
            cwd=tmp_path,
            env=os.environ | {"DJANGO_SETTINGS_MODULE": "settings"},
            capture_output=True,
            text=True,
            timeout=100,
            check=False,
        )
        assert (ended.returncode, "Ran 1 test" in ended.stderr) == (0, True), ended.stderr
        assert not development.scalar(
            text("SELECT count(*) FROM pg_tables WHERE tablename LIKE 'holdfast%'")
        )
        development.execute(text(f'DROP ROLE "{role}"'))  # this fails if its database is left
    engine.dispose()
