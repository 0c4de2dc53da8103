"""Tests of connection modes: a fencing guard accepts only connections on which it shares the write's transaction."""

from __future__ import annotations

import sqlite3
from typing import TYPE_CHECKING

import psycopg
import pytest
from sqlalchemy import MetaData, create_engine
from sqlalchemy.orm import Session, scoped_session, sessionmaker

from holdfast.fencing import Stale, postgres
from holdfast.fencing.dbapi import DbapiGuard
from holdfast.fencing.sql import SqlGuard, fences_table

if TYPE_CHECKING:
    from pathlib import Path

UNPROTECTED = "begin a transaction first"


class Unseen(sqlite3.Connection):
    """A connection that hides its autocommit mode, as aiosqlite does."""

    isolation_level = ""


def test_sqlite_autocommit_connection_is_refused_and_no_token_is_recorded(tmp_path: Path) -> None:
    """A fencing token check must refuse a sqlite3 connection with `autocommit=True` outside a transaction.

    That option overrides `isolation_level`, so looking at `isolation_level` alone would miss it.
    """
    connection = sqlite3.connect(tmp_path / "db", autocommit=True)
    guard = DbapiGuard(sqlite3)
    guard.create(connection)
    with pytest.raises(RuntimeError, match=UNPROTECTED):
        guard.raise_floor(connection, "k", 5)
    assert guard.highest(connection, "k") is None
    connection.execute("BEGIN")
    guard.raise_floor(connection, "k", 5)
    connection.execute("ROLLBACK")
    assert guard.highest(connection, "k") is None
    connection.close()


def test_sqlite_implicit_transaction_is_accepted(tmp_path: Path) -> None:
    """A fencing token check needs a transaction, and must accept one that sqlite3 begins implicitly.

    sqlite3 does so with `autocommit=False`.
    """
    connection = sqlite3.connect(tmp_path / "db", autocommit=False)
    guard = DbapiGuard(sqlite3)
    guard.create(connection)
    connection.commit()
    guard.raise_floor(connection, "k", 5)
    connection.rollback()
    assert guard.highest(connection, "k") is None
    connection.close()


def test_guard_raises_runtime_error_on_a_connection_that_hides_its_autocommit_mode(
    tmp_path: Path,
) -> None:
    """A fencing token check needs a transaction, so it must fail on a connection that autocommits without saying so.

    The check can detect this only after it has stored the token, but its error still stops the caller's unprotected write.
    """
    connection = sqlite3.connect(tmp_path / "db", isolation_level=None, factory=Unseen)
    guard = DbapiGuard(sqlite3)
    guard.create(connection)
    for keys in ("k", ["k", "l"]):
        with pytest.raises(RuntimeError, match=UNPROTECTED):
            guard.raise_floor(connection, keys, 5)
    connection.close()


def test_psycopg_autocommit_is_accepted_inside_transaction_block(postgres_url: str) -> None:
    """A fencing token check must accept a psycopg autocommit connection while a `transaction()` block is open on it.

    psycopg's manual recommends this way of using transactions.
    """
    guard = DbapiGuard(psycopg)
    address = postgres_url.replace("+psycopg", "", 1)
    with psycopg.connect(address, autocommit=True) as connection:
        guard.create(connection)
        with connection.transaction():
            guard.raise_floor(connection, "k", 5)
        with connection.pipeline(), connection.transaction():
            guard.raise_floor(connection, "k", 6)
        with connection.pipeline(), pytest.raises(RuntimeError, match=UNPROTECTED):
            guard.raise_floor(connection, "k", 7)
        assert guard.highest(connection, "k") == 6


async def test_an_asynchronous_connection_is_refused(postgres_url: str) -> None:
    """The synchronous fencing token check must refuse an asynchronous database connection.

    Its SQL statement would never be awaited, so a stale token could appear to have been accepted.
    """
    guard = DbapiGuard(psycopg)
    address = postgres_url.replace("+psycopg", "", 1)
    async with await psycopg.AsyncConnection.connect(address) as connection:
        with pytest.raises(TypeError, match="AsyncConnection is asynchronous"):
            guard.raise_floor(connection, "k", 5)
        with pytest.raises(TypeError, match="AsyncConnection is asynchronous"):
            postgres.present(connection, 5)


def test_sqlalchemy_orm_session_is_accepted(tmp_path: Path) -> None:
    metadata = MetaData()
    guard = SqlGuard(fences_table(metadata))
    engine = create_engine(f"sqlite:///{tmp_path / 'db'}")
    metadata.create_all(engine)
    shared = scoped_session(sessionmaker(engine))
    with Session(engine) as session:
        guard.raise_floor(session, "k", 5)
        session.rollback()
        assert guard.highest(session, "k") is None
    guard.raise_floor(shared, "k", 6)  # type: ignore[arg-type]  # it has what a session has
    shared.commit()
    with Session(engine) as session, pytest.raises(Stale):
        guard.raise_floor(session, "k", 5)
    shared.remove()
    engine.dispose()


class Awaited:
    """A stand-in for SQLAlchemy's `AsyncConnection` and `AsyncSession`."""

    async def commit(self) -> None: ...


def test_an_asynchronous_connection_of_sqlalchemy_is_refused() -> None:
    guard = SqlGuard(fences_table(MetaData()))
    with pytest.raises(
        TypeError, match=r"await connection.run_sync\(guard.raise_floor, key, fence"
    ):
        guard.raise_floor(Awaited(), "k", 5)  # type: ignore[arg-type]
