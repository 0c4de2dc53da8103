"""Tests of a ledger write inside the caller's own fencing transaction, which holds a lock that the ledger needs."""

from __future__ import annotations

import asyncio
import contextlib
import contextvars
import gc
import sqlite3
import warnings
from typing import TYPE_CHECKING, Any

import pytest
from sqlalchemy import MetaData, create_engine
from sqlalchemy.exc import OperationalError
from sqlalchemy.ext.asyncio import create_async_engine
from sqlalchemy.orm import Session

from holdfast.fencing import Stale
from holdfast.fencing.dbapi import DbapiGuard
from holdfast.fencing.sql import SqlGuard, fences_table
from holdfast_ledger import AsyncLedger, Ledger, database
from kit.mysql import to_sqlalchemy_url

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator
    from pathlib import Path

    from sqlalchemy import Engine

pytestmark = pytest.mark.sampled("target", per_file=True)

ORDER: dict[str, Any] = {
    "payment": "p-1",
    "customer": "7",
    "amount": 500,
    "currency": "EUR",
    "fence": 5,
}
GUARD = SqlGuard(fences_table(MetaData()))
OWN_GUARD = r"own caller: a fence guard .* after its commit"
HOUR_MS = 3_600_000


@pytest.fixture(autouse=True)
def shorten_the_brief_wait(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(database, "BRIEF_WAIT_MS", 10)


@pytest.fixture
def engine(target: str) -> Iterator[Engine]:
    opened = create_engine(to_sqlalchemy_url(target))
    yield opened
    opened.dispose()


@contextlib.contextmanager
def guard_session(engine: Engine, keys: str | list[str]) -> Iterator[None]:
    with Session(engine) as session, session.begin():
        GUARD.raise_floor(session, keys, 5)
        yield


@contextlib.contextmanager
def guard_driver(engine: Engine, keys: str | list[str]) -> Iterator[None]:
    with engine.begin() as connection:
        driver: Any = connection.connection.driver_connection
        module: Any = sqlite3 if engine.name == "sqlite" else engine.dialect.loaded_dbapi
        DbapiGuard(module).raise_floor(driver, keys, 5)
        yield


@pytest.mark.parametrize("guard", [guard_session, guard_driver])
def test_write_under_an_open_guard_names_the_guard_and_succeeds_after_its_commit(
    target: str, engine: Engine, guard: Callable[..., Any]
) -> None:
    with Ledger(target, lock_wait_ms=HOUR_MS) as ledger:
        with guard(engine, ["a", "k"]), pytest.raises(RuntimeError, match=OWN_GUARD):
            ledger.capture(["k", "z"], **ORDER)
        assert ledger.bookings() == ()
        ledger.capture("k", **ORDER)
        with pytest.raises(Stale):
            ledger.raise_floor("k", 4)


@pytest.mark.parametrize("target", ["sqlite"], indirect=True)
def test_every_write_on_sqlite_names_an_open_guard_of_any_key(
    ledger: Ledger, engine: Engine
) -> None:
    writes: list[Callable[[], object]] = [
        lambda: ledger.raise_floor("k", 5),
        lambda: ledger.refund("k", **ORDER),
        lambda: ledger.reverse_capture("k", payment="p-1", fence=5),
        lambda: ledger.reverse_refund("k", payment="p-1", fence=5),
    ]
    ledger.capture("k", **ORDER)
    with guard_session(engine, "other"):
        for write in writes:
            with pytest.raises(RuntimeError, match=OWN_GUARD):
                write()
        assert ledger.net_amount("p-1") == 500


async def test_async_write_names_the_open_guard_of_its_task(postgres_url: str) -> None:
    engine = create_async_engine(postgres_url)
    async with AsyncLedger(postgres_url, lock_wait_ms=HOUR_MS) as ledger:
        async with engine.begin() as connection:
            await connection.run_sync(GUARD.raise_floor, "k", 5)
            with pytest.raises(RuntimeError, match=OWN_GUARD):
                await asyncio.wait_for(ledger.capture("k", **ORDER), 120)
            await ledger.capture("another key", **ORDER)
        await ledger.refund("k", **ORDER)
    await engine.dispose()


def test_guard_that_has_committed_or_uses_another_table_does_not_shorten_the_wait_for_another_worker(
    target: str, engine: Engine, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The ledger shortens its wait for a database lock if its caller's own fencing transaction seems to hold that lock.

    It must not do so if that transaction has committed or uses another table. Here another worker holds the database lock
    until the ledger begins a normal write, so a shortened wait would fail.
    """
    elsewhere = (
        create_engine(f"sqlite:///{tmp_path / 'shop.db'}") if engine.name == "sqlite" else engine
    )
    own_table = fences_table(MetaData(), "shop_fences")
    own_table.create(elsewhere)
    with Ledger(target) as ledger, elsewhere.begin() as shop, engine.connect() as other:
        for guard in (guard_session, guard_driver):
            with guard(engine, "k"):
                pass
        SqlGuard(own_table).raise_floor(shop, "k", 5)
        contextvars.Context().run(GUARD.raise_floor, other, "k", 5)
        write = ledger._database.write_txn

        def commit_and_write(work: Callable[..., object]) -> object:
            other.commit()
            return write(work)

        monkeypatch.setattr(ledger._database, "write_txn", commit_and_write)
        assert ledger.capture("k", **ORDER).fence == 5
    elsewhere.dispose()


def test_guard_that_was_rolled_back_to_a_savepoint_does_not_stop_a_write(postgres_url: str) -> None:
    engine = create_engine(postgres_url)
    with Ledger(postgres_url) as ledger, engine.begin() as connection:
        with connection.begin_nested() as savepoint:
            GUARD.raise_floor(connection, "k", 5)
            savepoint.rollback()
        assert ledger.capture("k", **ORDER) == ledger.payment("p-1")
    engine.dispose()


@pytest.mark.parametrize("target", ["sqlite"], indirect=True)
def test_lock_timeout_names_the_guard_as_a_possible_cause_if_the_guard_ran_in_another_context(
    target: str, engine: Engine
) -> None:
    with (
        Ledger(target, lock_wait_ms=10) as ledger,
        guard_session(engine, "k"),
        pytest.raises(OperationalError, match=r"stalled worker.*message again.*fence guard"),
    ):
        contextvars.Context().run(ledger.capture, "k", **ORDER)


@pytest.mark.parametrize("target", ["sqlite"], indirect=True)
def test_connection_that_was_dropped_after_a_guard_releases_its_lock(
    ledger: Ledger, tmp_path: Path
) -> None:
    """A fencing token check remembers which connection it ran on, but must not keep that connection alive.

    Otherwise a connection that the application dropped without closing would never release its database lock.
    """
    with warnings.catch_warnings(action="ignore", category=ResourceWarning):
        DbapiGuard(sqlite3).raise_floor(sqlite3.connect(tmp_path / "ledger.db"), "k", 5)
        gc.collect()
    assert ledger.capture("k", **ORDER).fence == 5
