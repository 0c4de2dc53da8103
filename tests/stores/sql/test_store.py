"""Tests of the SQL store's internals: races in renewals, schema creation and commits, and the rows that it keeps."""

from __future__ import annotations

import asyncio
import threading
from typing import TYPE_CHECKING, Any

import pytest
from sqlalchemy import create_engine, event, func, select, text, update
from sqlalchemy.exc import OperationalError

import holdfast
from holdfast.stores import waiting as waits
from holdfast.stores.base import Refusal, StoreAcquireRequest
from holdfast.stores.connection import admission
from holdfast.stores.sql import sweeping
from holdfast.stores.sql.calls import acquires, endings, session_calls
from holdfast.stores.sql.calls import reads as looking
from holdfast.stores.sql.connections import pipeline
from holdfast.stores.sql.dialect import get_dialect
from holdfast.stores.sql.rows import outcomes
from holdfast.stores.sql.schema import tables
from holdfast.stores.sql.store import SqlStore
from holdfast.table.outcomes import Granted, Previous
from kit.waiting import block_until, until
from stores.sql.sweeps import run_round

if TYPE_CHECKING:
    from collections.abc import Iterator
    from pathlib import Path

    from sqlalchemy import Engine

pytestmark = [pytest.mark.slow, pytest.mark.sampled("url", per_file=True)]

HOLDER, OTHER = "the-holder-session", "the-other-session"


@pytest.fixture
def postgres(postgres_url: str) -> Iterator[Engine]:
    engine = create_engine(postgres_url, isolation_level="READ COMMITTED")
    with engine.begin() as connection:
        get_dialect(connection).prepare_tables(connection)
    yield engine
    engine.dispose()


def ask(session: str, request_id: int = 1, key: str = "k", wait_ms: int = 0) -> StoreAcquireRequest:
    return StoreAcquireRequest(session, request_id, (key,), wait_ms, -1, None, None)


def store_of(client: holdfast.AsyncClient) -> SqlStore:
    found = client._transport._store  # type: ignore[attr-defined]
    assert isinstance(found, SqlStore)
    return found


def test_competing_acquire_waits_for_an_uncommitted_lease_renewal_and_is_then_refused(
    postgres: Engine,
) -> None:
    """A renewal that began in time must win over an acquire that arrives after the old deadline.

    time 0: the holder renews its lease, but has not committed yet
    time 1: the old deadline passes, and another session requests the lock
    time 2: the renewal commits, and the other session is refused
    """
    with postgres.begin() as connection:
        session_calls.open_session(connection, HOLDER, 60_000, None)
        session_calls.open_session(connection, OTHER, 60_000, None)
        assert isinstance(acquires.acquire(connection, ask(HOLDER), True), Granted)
        ends = looking.read_clock_ms(connection) + 1_500
        holder = tables.sessions.c.id == HOLDER
        connection.execute(update(tables.sessions).where(holder).values(deadline_ms=ends))
    outcomes: list[object] = []

    def take() -> None:
        with postgres.begin() as other:
            outcomes.append(acquires.acquire(other, ask(OTHER), True))

    autocommit = postgres.execution_options(isolation_level="AUTOCOMMIT")
    with postgres.connect() as renewing, autocommit.connect() as watching:
        with renewing.begin():
            session_calls.renew_session(renewing, HOLDER)
            block_until(lambda: looking.read_clock_ms(watching) > ends)
            taking = threading.Thread(target=take)
            taking.start()
            waiting = text("SELECT count(*) FROM pg_locks WHERE NOT granted")
            block_until(lambda: watching.execute(waiting).scalar())
            assert outcomes == []
        taking.join()
    assert isinstance(outcomes[0], Refusal)
    assert outcomes[0].code == "held"


def test_renewal_fails_as_expired_after_another_session_has_taken_the_lock(
    postgres: Engine,
) -> None:
    with postgres.begin() as connection:
        session_calls.open_session(connection, HOLDER, 1_000, None)
        session_calls.open_session(connection, OTHER, 60_000, None)
        first = acquires.acquire(connection, ask(HOLDER), True)
        assert isinstance(first, Granted)
    with postgres.begin() as connection:
        ends = looking.read_clock_ms(connection) + 1_000
        block_until(lambda: looking.read_clock_ms(connection) > ends)
    with postgres.begin() as connection:
        granted = acquires.acquire(connection, ask(OTHER), True)
        assert isinstance(granted, Granted)
        assert granted.previous == (Previous(first.token, "expired"),)
    with postgres.begin() as connection, pytest.raises(Refusal, match="has expired"):
        session_calls.renew_session(connection, HOLDER)


async def test_concurrent_first_clients_create_schema_once(url: str) -> None:
    clients = [holdfast.connect(url) for _ in range(8)]
    got = await asyncio.gather(*(each.acquire_lock("k") for each in clients))
    assert sorted(got) == [False] * 7 + [True]
    await asyncio.gather(*(each.aclose() for each in clients))


async def test_unsupported_schema_version_is_refused(url: str) -> None:
    async with holdfast.connect(url) as client:
        assert await client.acquire_lock("k")
    engine = create_engine(url)
    with engine.begin() as connection:
        connection.execute(update(tables.store).values(version=99))
    engine.dispose()
    async with holdfast.connect(url) as client:
        with pytest.raises(
            holdfast.Refused, match="have schema version 99, but this library supports version 1"
        ):
            await client.acquire_lock("k")


async def test_commit_error_is_retried_and_returns_same_grant(
    url: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with holdfast.connect(url) as client:
        assert await client.acquire_lock("warm")
        send_commit, failed = pipeline.send_commit, []

        def commit_and_fail(connection: Any) -> Any:
            assert send_commit(connection) is None
            failed.append(True)
            return OperationalError("COMMIT", {}, Exception("broken")) if len(failed) == 1 else None

        monkeypatch.setattr(pipeline, "send_commit", commit_and_fail)
        assert await client.acquire_lock("k")
        assert failed
        grant = client.grant_of("k")
        assert grant is not None
        assert grant.previous is None
        assert [each.token for each in (await client.read_lock("k")).holders] == [grant.token]


async def test_waiters_hold_no_open_transaction(
    postgres_url: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Clients that wait for a lock on PostgreSQL must keep no transaction open, or they would use up all connections."""
    monkeypatch.setattr(admission, "WAITERS_PER_KEY_MAX", 20)
    watching = create_engine(postgres_url, isolation_level="AUTOCOMMIT")
    query = text(
        "SELECT count(*) FROM pg_stat_activity WHERE datname = current_database()"
        " AND pid <> pg_backend_pid() AND xact_start IS NOT NULL"
    )
    async with holdfast.connect(postgres_url) as holder, holdfast.connect(postgres_url) as other:
        assert await holder.acquire_lock("k")
        waiting = [asyncio.create_task(_hold_briefly(other)) for _ in range(20)]
        await until(lambda: holder.read_lock("k"), lambda lock: lock.queue_length >= 20)
        with watching.connect() as connection:
            await asyncio.to_thread(block_until, lambda: connection.execute(query).scalar() == 0)
        assert await holder.release_lock("k")
        await asyncio.gather(*waiting)
    watching.dispose()


async def test_waiter_is_woken_by_postgres_notify(
    postgres_url: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(waits, "POLL_FALLBACK_SECONDS", 3_600.0)
    async with (
        holdfast.connect(postgres_url, ttl=3_600.0) as holder,
        holdfast.connect(postgres_url) as other,
    ):
        looks = 0

        def count(*_: object) -> None:
            nonlocal looks
            looks += 1

        for _ in range(5):
            assert await holder.acquire_lock("k")
            asking = asyncio.create_task(_hold_briefly(other))
            await until(lambda: holder.read_lock("k"), lambda lock: lock.queue_length)
            event.listen(store_of(other)._engine, "begin", count)
            assert await holder.release_lock("k")
            await asking
            event.remove(store_of(other)._engine, "begin", count)
        assert looks < 5 * 6  # the look after LISTEN, the one that was woken, the release


def test_row_count_stays_bounded_after_many_locks(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    for module in (sweeping, acquires):
        monkeypatch.setattr(module, "PREVIOUS_HOLDS_RETAINED", 3)
    engine = create_engine(f"sqlite:///{tmp_path / 'locks.db'}")
    with engine.begin() as connection:
        get_dialect(connection).prepare_tables(connection)
        session_calls.open_session(connection, HOLDER, 3_600_000, None)
        session_calls.open_session(connection, OTHER, 3_600_000, None)
        assert isinstance(acquires.acquire(connection, ask(HOLDER, 1, "held"), True), Granted)
        for number in range(1, 21):
            granted = acquires.acquire(connection, ask(OTHER, number, f"k{number}"), True)
            assert isinstance(granted, Granted)
            endings.release_hold(connection, OTHER, granted.token)
        long_ago = tables.now_ms() - 2 * 3_600_000
        connection.execute(
            update(tables.sessions)
            .where(tables.sessions.c.id == OTHER)
            .values(deadline_ms=long_ago)
        )
        run_round(connection)
        left = connection.execute(
            select(tables.locks.c.key).order_by(tables.locks.c.token)
        ).scalars()
        assert list(left) == ["held", "k18", "k19", "k20"]
        assert connection.execute(select(tables.sessions.c.id)).all() == [(HOLDER,)]
        asked = connection.execute(select(tables.requests.c.session)).scalars()
        assert sorted(asked) == [sweeping.PROGRESS_SESSION, HOLDER]
    engine.dispose()


def test_number_of_responses_stored_for_retries_stays_bounded_per_session(tmp_path: Path) -> None:
    engine = create_engine(f"sqlite:///{tmp_path / 'locks.db'}")
    with engine.begin() as connection:
        get_dialect(connection).prepare_tables(connection)
        session_calls.open_session(connection, HOLDER, 3_600_000, None)
        for number in range(1, 400):
            one = StoreAcquireRequest(HOLDER, number, ("k",), 0, number - 1, None, None)
            granted = acquires.acquire(connection, one, True)
            assert isinstance(granted, Granted)
            endings.release_hold(connection, HOLDER, granted.token)
        kept = connection.execute(select(func.count()).select_from(tables.requests)).scalar()
        assert kept is not None
        assert kept <= outcomes.ACKNOWLEDGED_KEPT + outcomes.DELETION_BATCH_SIZE + 1
    engine.dispose()


async def _hold_briefly(client: holdfast.AsyncClient) -> None:
    async with client.lock("k", wait=30.0):
        pass
