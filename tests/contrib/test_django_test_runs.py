"""Tests of projects that use `get_client` in their own tests, without closing it. Each runs in a subprocess."""

from __future__ import annotations

import os

import pytest
from sqlalchemy import create_engine, make_url, text

from kit.django_projects import append_to_files, build_database_settings, run_python

PROJECT = {
    "manage.py": """
import multiprocessing, sys
from django.core.management import execute_from_command_line

if __name__ == "__main__":
    multiprocessing.set_start_method(sys.argv.pop(1))
    execute_from_command_line()
""",
    "settings.py": "INSTALLED_APPS = ['shop']",
    "shop/__init__.py": "",
    "shop/migrations/__init__.py": "",
    "shop/migrations/0001_initial.py": """
from django.db import migrations
from holdfast.contrib.django import get_client

def fill(apps, editor):
    with get_client().lock("stock"):
        pass

class Migration(migrations.Migration):
    operations = [migrations.RunPython(fill, atomic=False)]
""",
    "shop/test_stock.py": """
from django.core.management import call_command
from django.test import TestCase, TransactionTestCase
from holdfast.contrib.django import LockedCommand, get_client

hf = get_client()

class Stock(TestCase):
    def test_lock(self):
        # With this lease, the pause after a restore would outlast the call's timeout.
        with hf.lock("stock", ttl=60, transaction=True):
            self.assertTrue(hf.is_locked("stock"))

class Report(LockedCommand):
    lock = "report"
    lock_ttl = 60

    def handle(self, *args, **options):
        pass

class Orders(TransactionTestCase):
    def test_command(self):
        call_command(Report())

    def test_lock_that_is_never_released(self):
        with self.settings(HOLDFAST_OPTIONS={"owner": "a second client"}):
            self.assertTrue(hf.acquire_lock("orders"))
""",
}
"""A project whose migration takes a lock, so that the client is connected when the runner copies the test database."""

OTHER_LOCKS = """
import django, sys
from django.db import connection
from django.test import override_settings
from django.test.utils import setup_databases, setup_test_environment, teardown_databases
from holdfast.contrib.django import get_client

django.setup()
setup_test_environment()
hf = get_client()
elsewhere = override_settings(HOLDFAST_ADDRESS="memory://elsewhere")

def create_and_drop_another_database():
    with connection._nodb_cursor() as cursor:
        name = connection.ops.quote_name(connection.settings_dict["NAME"] + "_tenant")
        cursor.execute(f"CREATE DATABASE {name}")
        cursor.execute(f"DROP DATABASE {name}")

assert hf.acquire_lock("real")
create_and_drop_another_database()
databases = setup_databases(verbosity=0, interactive=False)
with elsewhere:
    assert hf.acquire_lock("elsewhere")
assert hf.acquire_lock("test")
create_and_drop_another_database()
print("test", hf.release_lock("test"))
teardown_databases(databases, verbosity=0)
with elsewhere:
    print("elsewhere", hf.release_lock("elsewhere"))
print("real", hf.release_lock("real"))
"""


def create_project(folder, address, **changes):
    append_to_files(folder, PROJECT)
    append_to_files(folder, {"settings.py": build_database_settings(address, **changes)})


def list_test_databases(address):
    """Return the databases on a PostgreSQL server that a test run for the database at `address` has left."""
    engine = create_engine(address)
    with engine.connect() as connection:
        listing = text("SELECT datname FROM pg_database WHERE datname ~ :pattern ORDER BY 1")
        pattern = f"^(test|ci)_{make_url(address).database}(_|$)"
        names = connection.scalars(listing, {"pattern": pattern}).all()
    engine.dispose()
    return names


@pytest.mark.parametrize("start_method", ["fork", "spawn"])
def test_parallel_run_copies_and_drops_its_databases(tmp_path, postgres_url, start_method):
    create_project(tmp_path, postgres_url)
    output = run_python(tmp_path, "manage.py", start_method, "test", "--parallel=2")
    assert (output.count("Cloning"), "Ran 3 tests" in output) == (2, True), output
    assert list_test_databases(postgres_url) == []


@pytest.mark.release
def test_parallel_run_passes_on_the_copies_of_a_kept_database(tmp_path, postgres_url):
    create_project(tmp_path, postgres_url, TEST={"NAME": f"ci_{make_url(postgres_url).database}"})
    run_python(tmp_path, "manage.py", "fork", "test", "--keepdb", "-k", "test_command")
    output = run_python(tmp_path, "manage.py", "fork", "test", "--keepdb", "--parallel=2")
    assert "Ran 3 tests" in output


def test_pytest_django_drops_a_test_database_with_a_chosen_name(tmp_path, postgres_url):
    create_project(tmp_path, postgres_url, TEST={"NAME": f"ci_{make_url(postgres_url).database}"})
    plugins = ("--disable-plugin-autoload", "-p", "pytest_django.plugin")
    assert "3 passed" in run_python(tmp_path, "-m", "pytest", *plugins)
    assert list_test_databases(postgres_url) == []


@pytest.mark.release
@pytest.mark.parametrize("workers", [1, 2])
def test_run_on_mariadb_ends_without_a_complaint(
    tmp_path, mariadb_server, mariadb_url, monkeypatch, workers
):
    # Django copies a database with the server's own client programs.
    for name, program in (("mysql", "mariadb"), ("mysqldump", "mariadb-dump")):
        (tmp_path / name).symlink_to(mariadb_server.home / "bin" / program)
    monkeypatch.setenv("LD_LIBRARY_PATH", str(mariadb_server.home / "lib"))
    monkeypatch.setenv("PATH", f"{tmp_path}{os.pathsep}{os.environ['PATH']}")
    create_project(tmp_path, mariadb_url)
    output = run_python(tmp_path, "manage.py", "fork", "test", f"--parallel={workers}")
    assert output.endswith("Destroying test database for alias 'default'...\n"), output


def test_only_the_drop_of_its_own_test_database_closes_a_client(tmp_path, postgres_url):
    create_project(tmp_path, postgres_url)
    output = run_python(tmp_path, "-c", OTHER_LOCKS)
    assert output.splitlines() == ["test True", "elsewhere True", "real True"]
    assert list_test_databases(postgres_url) == []
