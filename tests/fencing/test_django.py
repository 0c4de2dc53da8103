"""Tests of the fencing guard on Django's connection, which it accepts only inside `atomic()`."""

from __future__ import annotations

import sqlite3
from typing import TYPE_CHECKING, Any

import django
import psycopg
import pymysql
import pytest
from django.conf import settings
from django.db import transaction
from django.db.utils import ConnectionHandler
from psycopg.conninfo import conninfo_to_dict
from sqlalchemy import make_url

from holdfast.fencing import Stale
from holdfast.fencing.dbapi import DbapiGuard
from holdfast.fencing.open_guards import raised_floors

if TYPE_CHECKING:
    from collections.abc import Iterator
    from pathlib import Path

UNPROTECTED = "begin a transaction first"


def database(name: str, request: pytest.FixtureRequest, folder: Path) -> dict[str, Any]:
    """Return the entry of Django's `DATABASES` setting for the named database."""
    if name == "sqlite":
        return {"ENGINE": "django.db.backends.sqlite3", "NAME": str(folder / "db")}
    if name == "mariadb":
        pymysql.install_as_MySQLdb()
        at = make_url(request.getfixturevalue("mariadb_url"))
        where = {"NAME": at.database, "USER": at.username, "HOST": at.host, "PORT": at.port}
        return {"ENGINE": "django.db.backends.mysql", **where}
    url: str = request.getfixturevalue("postgres_url")
    parts = conninfo_to_dict(url.replace("+psycopg", "", 1))
    return {
        "ENGINE": "django.db.backends.postgresql",
        "NAME": parts["dbname"],
        "USER": parts.get("user"),
        "PASSWORD": parts.get("password"),
        "HOST": parts.get("host"),
        "PORT": parts.get("port"),
    }


@pytest.fixture(
    params=[
        "sqlite",
        pytest.param("postgresql", marks=pytest.mark.needs("postgres_server")),
        pytest.param("mariadb", marks=pytest.mark.needs("mariadb_server")),
    ]
)
def project(
    request: pytest.FixtureRequest, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> Iterator[tuple[Any, DbapiGuard]]:
    """Yield a Django database connection that has not been used yet, and a fencing guard for it."""
    if not settings.configured:
        settings.configure(INSTALLED_APPS=[], DATABASES={}, USE_I18N=False)
        django.setup()
    connections = ConnectionHandler({"default": database(request.param, request, tmp_path)})
    monkeypatch.setattr(transaction, "connections", connections)
    connection = connections["default"]
    guard = DbapiGuard(
        {"sqlite": sqlite3, "postgresql": psycopg, "mariadb": pymysql}[request.param]
    )
    yield connection, guard
    connection.close()


def test_fencing_check_raises_outside_an_atomic_block(project: tuple[Any, DbapiGuard]) -> None:
    """A fencing token check on a Django connection must raise an error outside `atomic()`, where it protects nothing.

    Django autocommits there, but a connection that has not been used yet does not report that mode, so both are tested.
    """
    connection, guard = project
    with pytest.raises(RuntimeError, match=UNPROTECTED):
        guard.raise_floor(connection, "k", 5)
    guard.create(connection)
    with pytest.raises(RuntimeError, match=UNPROTECTED):
        guard.raise_floor(connection, "k", 5)
    assert guard.highest(connection, "k") is None


def test_recorded_fencing_token_commits_and_rolls_back_with_the_atomic_block(
    project: tuple[Any, DbapiGuard],
) -> None:
    connection, guard = project
    guard.create(connection)
    with transaction.atomic():
        guard.raise_floor(connection, ["a", "k"], 5)
        transaction.set_rollback(True)
    assert guard.highest(connection, "k") is None
    with transaction.atomic():
        guard.raise_floor(connection, ["a", "k"], 6)
    with pytest.raises(Stale), transaction.atomic():
        guard.raise_floor(connection, "k", 5)
    assert guard.highest(connection, "a") == 6


def test_guard_is_recorded_as_open_until_atomic_ends(project: tuple[Any, DbapiGuard]) -> None:
    """A fencing token check inside Django's `atomic()` must be listed in `raised_floors` as open until the block ends.

    The ledger reads that list to recognize when it would wait for a database lock that its own caller holds.
    """
    connection, guard = project
    guard.create(connection)
    with transaction.atomic():
        guard.raise_floor(connection, "k", 5)
        assert raised_floors.get()[-1].is_open() is True
    assert raised_floors.get()[-1].is_open() is False
