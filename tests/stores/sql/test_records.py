"""Tests of `once` attempts and stored results in a SQL database: commits, cleanup, and races for a key's row."""

from __future__ import annotations

import asyncio
import contextlib
import logging
from typing import TYPE_CHECKING, Any

import pytest
from sqlalchemy import Engine, create_engine, event, func, select, text, update
from sqlalchemy.exc import OperationalError

import holdfast
from holdfast.stores.base import DoneResult, Refusal, StoreAcquireRequest
from holdfast.stores.sql import sweeping
from holdfast.stores.sql.calls import acquires, endings, listings, session_calls
from holdfast.stores.sql.connections import pipeline
from holdfast.stores.sql.dialect import DIALECTS, get_dialect
from holdfast.stores.sql.rows import generations, once_rows
from holdfast.stores.sql.schema import tables
from holdfast.table.operations import Attempt
from holdfast.table.outcomes import Granted
from kit.waiting import until
from stores.sql.sweeps import run_batch

if TYPE_CHECKING:
    from collections.abc import Iterator

    from sqlalchemy import Connection, Select, TextClause

pytestmark = [pytest.mark.slow, pytest.mark.sampled("url", per_file=True)]

SESSION = "the-holder-session"


@pytest.fixture
def engine(url: str) -> Iterator[Engine]:
    made = create_engine(url)
    with made.begin() as connection:
        get_dialect(connection).prepare_tables(connection)
        session_calls.open_session(connection, SESSION, 3_600_000, None)
    yield made
    made.dispose()


def attempt(connection: Connection, number: int, **options: Any) -> int:
    key = f"k{number}"
    ask = StoreAcquireRequest(
        SESSION, number, (key,), 0, -1, None, None, Attempt(key, "digest", False, **options)
    )
    granted = acquires.acquire(connection, ask, True)
    assert isinstance(granted, Granted)
    return granted.token


def engine_of(hf: holdfast.AsyncClient) -> Engine:
    found: Engine = hf._transport._store._engine  # type: ignore[attr-defined]
    return found


def read_scalar(engine: Engine, query: Select[Any] | TextClause) -> object:
    with engine.connect() as connection:
        return connection.execute(query).scalar()


async def test_once_commits_one_transaction_before_calling_the_function_and_one_after(
    url: str, engine: Engine, monkeypatch: pytest.MonkeyPatch
) -> None:
    steps: list[str] = []
    async with holdfast.connect(url, ttl=3600.0) as hf:

        @hf.once("k")
        async def collect(card: str) -> None:
            with engine.connect() as connection:
                assert card not in str(
                    connection.execute(
                        select(tables.records).where(tables.records.c.key == "k")
                    ).one()
                )
            steps.append("body")

        assert await hf.acquire_lock("opens-the-session")
        send_commit = pipeline.send_commit
        monkeypatch.setattr(
            pipeline, "send_commit", lambda each: steps.append("commit") or send_commit(each)
        )
        await collect("card-4242")
        assert steps == ["commit", "body", "commit"]


async def test_once_runs_the_function_a_single_time_when_commit_responses_are_lost(
    url: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    steps: list[str] = []
    async with holdfast.connect(url, ttl=3600.0) as hf:
        assert await hf.acquire_lock("opens-the-session")

        def commit(connection: Any, send_commit: Any = pipeline.send_commit) -> Any:
            assert send_commit(connection) is None
            steps.append("repeat" if steps[-1:] == ["lost"] else "lost")
            return (
                OperationalError("COMMIT", {}, Exception("broken")) if steps[-1] == "lost" else None
            )

        @hf.once("k")
        async def collect() -> str:
            steps.append("body")
            return "receipt"

        monkeypatch.setattr(pipeline, "send_commit", commit)
        assert await collect() == await collect() == "receipt"
        assert steps == ["lost", "repeat", "body", "lost", "repeat", "lost"]


def test_cleanup_deletes_expired_results_in_bounded_batches_and_keeps_unresolved_records(
    engine: Engine, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(type(DIALECTS[engine.name]), "rows_per_batch", 5)
    monkeypatch.setattr(sweeping, "PREVIOUS_HOLDS_RETAINED", 0)
    expired = select(func.count()).where(tables.records.c.expires_ms == 1)
    with engine.begin() as connection:
        attempt(connection, 1)
        endings.release_hold(connection, SESSION, attempt(connection, 2), "failed")
        old = [f"old{number}" for number in range(7)]
        once_rows.replace_records(connection, old, {"token": 1, "result": b"", "expires_ms": 1})
        assert not once_rows.read_records(connection, old)
        endings.complete_hold(
            connection, SESSION, attempt(connection, 3), DoneResult("r", 600_000), None
        )
        assert connection.execute(expired).scalar() == 7
        connection.execute(update(tables.sessions).values(deadline_ms=1))
        for left in (2, 0):
            run_batch(connection)
            assert connection.execute(expired).scalar() == left
        closed = listings.list_closed_keys(connection, "", None, None, 10).closed
        assert [(each.key, each.by, each.ended) for each in closed] == [
            ("k1", "in_doubt", "expired"),
            ("k2", "in_doubt", "released"),
            ("k3", "done", "completed"),
        ]


def dump_tables(engine: Engine) -> str:
    with engine.connect() as connection:
        dumped = (*tables.metadata.sorted_tables, tables.records, tables.generations)
        # The text of a `Row` shortens its long values.
        return str([tuple(row) for each in dumped for row in connection.execute(select(each))])


@pytest.mark.parametrize("end", ["recover", "resolve", "reopen"])
async def test_kept_arguments_are_in_no_table_after_the_key_is_settled(
    url: str, engine: Engine, end: str
) -> None:
    async with holdfast.connect(url) as hf:

        @hf.once("k", keep=True, verify=False, recover=lambda card: "receipt")
        async def collect(card: str) -> str:
            raise TimeoutError

        with contextlib.suppress(TimeoutError):
            await collect("card-4242")
        assert "card-4242" in dump_tables(engine)
        (closed,) = (await hf.closures()).closed
        if end == "recover":
            await collect("card-4242")
        else:
            result = '"receipt"' if end == "resolve" else None
            await hf.resolve("k", token=closed.token, reason="r", operator="o", result=result)
        assert "card-4242" not in dump_tables(engine)


async def test_resolve_logs_the_results_before_and_after(
    url: str, caplog: pytest.LogCaptureFixture
) -> None:
    async with holdfast.connect(url) as hf:
        async with hf.lock("k") as grant:
            await grant.complete("wrong", retain=600)
        with caplog.at_level(logging.INFO, "holdfast"):
            await hf.resolve("k", token=grant.token, reason="typo", operator="ann", result="right")
    assert "as done: typo (key 'k', result before 'wrong', after 'right')" in caplog.text


def test_sweep_deletes_abandoned_lookups_and_the_expired_generations_of_free_keys(
    engine: Engine,
) -> None:
    with engine.begin() as connection:
        attempt(connection, 1, lookup=True, arguments="card-4242")
        attempt(connection, 2)
        for key in ("k1", "k2"):
            generations.start_generation(connection, key, 7)
        connection.execute(update(tables.generations).values(expires_ms=1))
        generations.start_generation(connection, "recent", 7)
        connection.execute(update(tables.sessions).values(deadline_ms=1))
        run_batch(connection)
        assert connection.execute(select(tables.records.c.key)).all() == [("k2",)]
        kept = select(tables.generations.c.key).where(tables.generations.c.expires_ms > 1)
        assert set(connection.execute(kept).scalars()) == {"k2", "recent"}
        assert generations.read_generations(connection, ["k1"]) == {}
    assert "card-4242" not in dump_tables(engine)


@pytest.mark.parametrize("by", ["in_doubt", None])
def test_filtered_listing_reads_on_until_its_page_is_full(
    engine: Engine, by: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    """When a SQL store lists keys with unfinished work, it skips those on which a worker is still running.

    It must read on until the page is full, because a caller would take a short page for the last one.
    """
    monkeypatch.setattr(once_rows, "SCANNED_ROWS_MIN", 1)
    with engine.begin() as connection:
        for number in range(1, 10):
            token = attempt(connection, number)
            if number % 3 == 0:
                endings.release_hold(connection, SESSION, token, "failed")
        closed = listings.list_closed_keys(connection, "k", by, None, 2).closed
        assert [each.key for each in closed] == ["k3", "k6"]


@pytest.mark.parametrize("by", ["in_doubt", "pending"])
def test_listing_of_open_keys_skips_done_records_by_an_index(engine: Engine, by: Any) -> None:
    queries: list[tuple[str, Any]] = []
    with engine.begin() as connection:
        done = [f"k{number}" for number in range(2_000)]
        once_rows.replace_records(
            connection, done, {"token": 1, "result": b"", "expires_ms": 2**60}
        )
        connection.exec_driver_sql(f"ANALYZE {'TABLE' * (engine.name == 'mysql')} holdfast_records")
        event.listen(connection, "before_cursor_execute", lambda *args: queries.append(args[2:4]))
        assert not listings.list_closed_keys(connection, "k", by, None, 10).closed
        explain = "EXPLAIN QUERY PLAN" if engine.name == "sqlite" else "EXPLAIN"
        query, parameters = queries[-1]
        plan = connection.exec_driver_sql(f"{explain} {query}", parameters).all()
    index = "holdfast_records_expiry" if by == "pending" else "holdfast_records_due"
    assert index in str([getattr(each, "key", tuple(each)) for each in plan])


async def test_old_lock_rows_are_deleted_even_when_no_new_session_is_opened(
    url: str, engine: Engine, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(sweeping, "SWEEP_EVERY_MS", -1)
    monkeypatch.setattr(sweeping, "PREVIOUS_HOLDS_RETAINED", 1)
    async with holdfast.connect(url) as hf:
        for key in ("old", "new"):
            async with hf.lock(key) as grant:
                await grant.complete("r", retain=600)
        await until(
            lambda: asyncio.to_thread(
                read_scalar, engine, select(func.count() == 0).where(tables.locks.c.key == "old")
            )
        )
        assert (await hf.read_lock("old")).closed is not None


@pytest.mark.parametrize(
    "url", [pytest.param("postgres", marks=pytest.mark.needs("postgres_server"))], indirect=True
)
async def test_storing_a_result_is_refused_if_the_session_expires_during_a_row_lock_wait(
    engine: Engine,
) -> None:
    with engine.begin() as connection:
        token = attempt(connection, 1)

    def complete() -> None:
        with engine.begin() as own:
            endings.complete_hold(own, SESSION, token, DoneResult("late", 60_000), None)

    with engine.begin() as connection:
        connection.execute(update(tables.sessions).values(deadline_ms=1))
        session_calls.open_session(connection, "the-other-session", 60_000, None)
        ask = StoreAcquireRequest("the-other-session", 1, ("k1",), 0, -1, None, None)
        assert isinstance(acquires.acquire(connection, ask, True), Refusal)
        late = asyncio.create_task(asyncio.to_thread(complete))
        await until(
            lambda: asyncio.to_thread(
                read_scalar, engine, text("SELECT count(*) FROM pg_locks WHERE NOT granted")
            )
        )
    with pytest.raises(Refusal, match="expired"):
        await late


@pytest.mark.parametrize("url", ["sqlite"], indirect=True)
async def test_sqlite_commits_flush_the_drive_cache(url: str) -> None:
    """The SQLite store must set `PRAGMA fullfsync`, without which a commit on macOS can be lost in a power failure."""
    async with holdfast.connect(url) as hf:
        with engine_of(hf).connect() as connection:
            assert connection.exec_driver_sql("PRAGMA fullfsync").scalar() == 1
