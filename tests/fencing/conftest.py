"""Fixtures that give all fencing guards a common interface, so that the same tests run against each guard."""

from __future__ import annotations

import sqlite3
from contextlib import contextmanager
from typing import TYPE_CHECKING, Any, Protocol

import psycopg
import psycopg2
import pymysql
import pytest
from sqlalchemy import MetaData, create_engine, make_url, text

from holdfast.fencing import MemoryGuard, Stale
from holdfast.fencing.dbapi import DbapiGuard
from holdfast.fencing.sql import SqlGuard, fences_table
from kit.mysql import to_sqlalchemy_url

if TYPE_CHECKING:
    from collections.abc import Iterator, Sequence
    from contextlib import AbstractContextManager
    from pathlib import Path


class Guard(Protocol):
    """The common test interface of the fencing guards. Each call runs in its own transaction."""

    refused: list[Stale]

    def raise_floor(self, keys: str | Sequence[str], fence: int) -> None: ...
    def highest(self, key: str) -> int | None: ...


class OnDatabase(Guard, Protocol):
    """The test interface of a database-backed fencing guard that protects the table `writes (fence)`."""

    def transaction(self) -> AbstractContextManager[Any]:
        """Return a context manager that yields a connection, commits on success and rolls back on an exception.

        Beginning the transaction is left to the driver.
        """

    def raise_on(self, connection: Any, keys: str | Sequence[str], fence: int) -> None: ...
    def write(self, connection: Any, fence: int) -> None: ...
    def written(self) -> list[int]: ...
    def autocommitting(self) -> AbstractContextManager[Any]: ...
    def close(self) -> None: ...


class InMemory:
    def __init__(self) -> None:
        self.refused: list[Stale] = []
        self._guard = MemoryGuard(on_refused=self.refused.append)
        self.raise_floor = self._guard.raise_floor
        self.highest = self._guard.highest


class ThroughSqlalchemy:
    """An adapter for `SqlGuard` on a default SQLAlchemy engine, without the ledger's engine settings."""

    def __init__(self, url: str) -> None:
        self.engine = create_engine(url)
        self.refused: list[Stale] = []
        metadata = MetaData()
        # A name that has to be quoted, and that holds what a driver takes for a placeholder.
        self._guard = SqlGuard(
            fences_table(metadata, "Floors, 100 %"), on_refused=self.refused.append
        )
        metadata.create_all(self.engine)
        with self.engine.begin() as connection:
            connection.execute(text("CREATE TABLE writes (fence BIGINT)"))

    @contextmanager
    def transaction(self) -> Iterator[Any]:
        with self.engine.begin() as connection:
            yield connection

    def raise_on(self, connection: Any, keys: str | Sequence[str], fence: int) -> None:
        self._guard.raise_floor(connection, keys, fence)

    def write(self, connection: Any, fence: int) -> None:
        connection.execute(text("INSERT INTO writes VALUES (:fence)"), {"fence": fence})

    def written(self) -> list[int]:
        with self.engine.connect() as connection:
            return list(connection.execute(text("SELECT fence FROM writes")).scalars())

    @contextmanager
    def autocommitting(self) -> Iterator[Any]:
        with self.engine.connect().execution_options(isolation_level="AUTOCOMMIT") as connection:
            yield connection

    def raise_floor(self, keys: str | Sequence[str], fence: int) -> None:
        with self.transaction() as connection:
            self.raise_on(connection, keys, fence)

    def highest(self, key: str) -> int | None:
        with self.transaction() as connection:
            return self._guard.highest(connection, key)

    def close(self) -> None:
        self.engine.dispose()


class ThroughDriver:
    """An adapter for `DbapiGuard` on plain DB-API connections."""

    def __init__(self, driver: Any, address: str) -> None:
        self._driver = driver
        self._address = address
        self._is_server = driver is not sqlite3
        self.refused: list[Stale] = []
        self._guard = DbapiGuard(driver, table="floors", on_refused=self.refused.append)
        with self.transaction() as connection:
            self._guard.create(connection)
            connection.cursor().execute("CREATE TABLE writes (fence BIGINT)")

    def _connect(self) -> Any:
        if self._driver is not pymysql:
            return self._driver.connect(self._address)
        where = make_url(self._address).translate_connect_args(username="user")
        return pymysql.connect(**where, ssl_disabled=True)

    @contextmanager
    def transaction(self) -> Iterator[Any]:
        connection = self._connect()
        try:
            yield connection
            connection.commit()
        finally:
            connection.close()

    def raise_on(self, connection: Any, keys: str | Sequence[str], fence: int) -> None:
        self._guard.raise_floor(connection, keys, fence)

    def write(self, connection: Any, fence: int) -> None:
        statement = "INSERT INTO writes VALUES (?)"
        if self._is_server:
            statement = statement.replace("?", "%s")
        connection.cursor().execute(statement, (fence,))

    def written(self) -> list[int]:
        with self.transaction() as connection:
            cursor = connection.cursor()
            cursor.execute("SELECT fence FROM writes")
            return [fence for (fence,) in cursor.fetchall()]

    @contextmanager
    def autocommitting(self) -> Iterator[Any]:
        connection = self._connect()
        if self._driver is pymysql:
            connection.autocommit(True)
        elif self._is_server:
            connection.autocommit = True
        else:
            connection.isolation_level = None
        yield connection
        connection.close()

    def raise_floor(self, keys: str | Sequence[str], fence: int) -> None:
        with self.transaction() as connection:
            self.raise_on(connection, keys, fence)

    def highest(self, key: str) -> int | None:
        with self.transaction() as connection:
            return self._guard.highest(connection, key)

    def close(self) -> None:
        """Do nothing, because this adapter keeps no connection open between calls."""


ON_DATABASES = (
    "sqlalchemy on sqlite",
    pytest.param("sqlalchemy on postgresql", marks=pytest.mark.needs("postgres_server")),
    "sqlite3",
    pytest.param("psycopg", marks=pytest.mark.needs("postgres_server")),
    pytest.param("psycopg2", marks=pytest.mark.needs("postgres_server")),
    pytest.param("sqlalchemy on mariadb", marks=pytest.mark.needs("mariadb_server")),
    pytest.param("pymysql", marks=pytest.mark.needs("mysql_server")),
)


def open_guard(name: str, request: pytest.FixtureRequest, folder: Path) -> OnDatabase:
    if name == "sqlite3":
        return ThroughDriver(sqlite3, str(folder / "guarded.db"))
    if name == "sqlalchemy on sqlite":
        return ThroughSqlalchemy(f"sqlite:///{folder / 'guarded.db'}")
    if name == "sqlalchemy on mariadb":
        return ThroughSqlalchemy(to_sqlalchemy_url(request.getfixturevalue("mariadb_url")))
    if name == "pymysql":
        return ThroughDriver(pymysql, request.getfixturevalue("mysql_url"))
    url: str = request.getfixturevalue("postgres_url")
    if name == "sqlalchemy on postgresql":
        return ThroughSqlalchemy(url)
    address = url.replace("postgresql+psycopg://", "postgresql://", 1)
    return ThroughDriver({"psycopg": psycopg, "psycopg2": psycopg2}[name], address)


@pytest.fixture(params=ON_DATABASES)
def guarded(request: pytest.FixtureRequest, tmp_path: Path) -> Iterator[OnDatabase]:
    """Yield each database-backed fencing guard in turn."""
    opened = open_guard(request.param, request, tmp_path)
    yield opened
    opened.close()


@pytest.fixture(params=("memory", *ON_DATABASES))
def guard(request: pytest.FixtureRequest, tmp_path: Path) -> Iterator[Guard]:
    """Yield each fencing guard in turn, including the in-memory guard."""
    if request.param == "memory":
        yield InMemory()
        return
    opened = open_guard(request.param, request, tmp_path)
    yield opened
    opened.close()
