"""Tests of the cleanup of old rows in SQL stores: bounded batches, the rows that it keeps, and how clients share it."""

from __future__ import annotations

import asyncio
import logging
import threading
from concurrent.futures import ThreadPoolExecutor

import pytest
from sqlalchemy import (
    NullPool,
    create_engine,
    event,
    func,
    insert,
    make_url,
    select,
    text,
    true,
    update,
)

from holdfast.stores.address import parse_store_address
from holdfast.stores.base import StoreAcquireRequest
from holdfast.stores.sql import sweeping
from holdfast.stores.sql.calls import obsolete_rows, session_calls
from holdfast.stores.sql.dialect import DIALECTS, get_dialect
from holdfast.stores.sql.schema import tables
from holdfast.stores.sql.schema.tables import locks, queue, records, requests, sessions
from holdfast.stores.sql.store import SqlStore
from holdfast.testing.clock import VirtualClock, VirtualTime
from kit.waiting import block_until, until
from stores.sql.sweeps import create_sweeper, make_due, run_batch, run_round

pytestmark = [pytest.mark.slow, pytest.mark.sampled("url", per_file=True)]

RETAINED, ROWS = 10, 8
LIVE = "the-live-session"
only_sqlite = pytest.mark.parametrize("url", ["sqlite"], indirect=True)


@pytest.fixture
def connection(url, monkeypatch):
    """Yield a connection to newly created store tables, with small limits for the cleanup."""
    monkeypatch.setattr(sweeping, "PREVIOUS_HOLDS_RETAINED", RETAINED)
    monkeypatch.setattr(obsolete_rows, "SEARCHED_ROWS", 12)
    monkeypatch.setattr(obsolete_rows, "SURVEYED_ROWS", 7)
    engine = create_engine(url)
    monkeypatch.setattr(type(DIALECTS[engine.name]), "rows_per_batch", ROWS)
    with engine.connect() as connection:
        get_dialect(connection).prepare_tables(connection)
        session_calls.open_session(connection, LIVE, 3_600_000, None)
        yield connection
    engine.dispose()


def add_rows(connection, table, rows, **common):
    connection.execute(insert(table), [common | each for each in rows])


def add_ended_holds(connection, tokens):
    rows = [{"key": f"k{number:03}", "token": token} for number, token in enumerate(tokens)]
    add_rows(connection, locks, rows, ended="released")


def count_rows(connection, table):
    return connection.execute(select(func.count()).select_from(table)).scalar()


def read_column(connection, column):
    return sorted(connection.execute(select(column)).scalars())


def test_backlog_of_every_table_drains_in_bounded_batches_of_different_clients(connection):
    add_ended_holds(connection, range(1, 41))
    ids = [f"s{number}" for number in range(20)]
    add_rows(
        connection, sessions, [{"id": each} for each in ids], ttl_ms=1, deadline_ms=1, settled=0
    )
    asked = [{"session": "s0", "request_id": number} for number in range(20)]
    asked.append({"session": "!reserved", "request_id": 1})
    add_rows(connection, requests, asked, names="[]", state="granted")
    waiters = [{"number": number, "session": each} for number, each in enumerate(ids)]
    add_rows(connection, queue, waiters, key="k", names="[]", deadline_ms=1)
    add_rows(connection, records, [{"key": each} for each in ids], token=1, expires_ms=1)
    changed = []
    event.listen(
        connection,
        "after_cursor_execute",
        lambda _, cursor, text, *__: text.startswith("DELETE") and changed.append(cursor.rowcount),
    )
    for _ in range(2):
        run_round(connection)
    assert max(changed) == ROWS
    assert read_column(connection, locks.c.token) == list(range(31, 41))
    assert read_column(connection, sessions.c.id) == [LIVE]
    assert read_column(connection, requests.c.session) == ["!reserved", sweeping.PROGRESS_SESSION]
    assert count_rows(connection, queue) == count_rows(connection, records) == 0


@only_sqlite
@pytest.mark.parametrize(
    ("tokens", "kept"),
    [
        pytest.param([*range(1, 9), 10**13], 9, id="a jump evicts nothing"),
        pytest.param(range(10**13, 10**13 - 30_000, -1_000), RETAINED, id="clock"),
        pytest.param([1, 2, *[12] * 5, *[20] * 10], 15, id="shared tokens above the horizon"),
        pytest.param([*[0] * 30, 1], 1, id="placeholders"),
    ],
)
def test_sweep_keeps_the_newest_holds_and_all_above_the_horizon(connection, tokens, kept):
    add_ended_holds(connection, tokens)
    for _ in range(2):
        run_round(connection)
    assert read_column(connection, locks.c.token) == sorted(tokens)[-kept:]


def test_sweep_passes_over_held_keys_and_doubts_and_keeps_their_sessions(connection):
    add_ended_holds(connection, range(100, 130))
    doubts = [{"key": f"a-doubt-{number}"} for number in range(15)]
    add_rows(connection, locks, doubts, token=1, ended="released")
    add_rows(connection, records, doubts, token=1)
    deadlines = {"late": tables.now_ms() - 1, "crashed": 1, "forgotten": 1}
    for name, deadline in deadlines.items():
        row = {"id": name, "ttl_ms": 1, "deadline_ms": deadline, "settled": 0}
        connection.execute(insert(sessions).values(row))
    tokens = {LIVE: 2, "late": 3, "forgotten": 4, "crashed": 129}
    add_rows(connection, locks, [{"key": k, "session": k, "token": v} for k, v in tokens.items()])
    for _ in range(2):
        run_round(connection)
    assert read_column(connection, locks.c.token) == [*[1] * 15, 2, 3, *range(120, 130), 129]
    assert read_column(connection, sessions.c.id) == ["crashed", "late", LIVE]
    assert None not in connection.execute(select(records.c.result)).scalars().all()


def test_key_that_is_granted_between_search_and_removal_is_kept(connection):
    add_ended_holds(connection, [1, 2])
    kind, batch = obsolete_rows.KINDS["ended holds"], obsolete_rows.Batch(0, 2, ROWS)
    keys, _ = kind.find(connection, batch, "")
    assert keys == ["k000", "k001"]
    connection.execute(update(locks).where(locks.c.token == 1).values(token=3))
    kind.remove(connection, batch, keys)
    assert read_column(connection, locks.c.key) == ["k000"]


def read_sessions_of_keys(connection):
    return dict(connection.execute(select(locks.c.key, locks.c.session)).all())


def test_sweep_clears_only_the_live_former_holders_of_keys_that_were_quiet_for_a_round(
    connection, monkeypatch
):
    monkeypatch.setattr(sweeping, "IDLE_SWEEP_EVERY_MS", 2**60)
    (token,) = get_dialect(connection).draw_tokens(connection, 1)
    rows = [
        {"key": "released", "session": LIVE, "ended": "released", "token": token},
        {"key": "busy", "session": LIVE, "ended": "released", "token": token + 10**12},
        {"key": "held", "session": LIVE, "ended": None, "token": token},
        {"key": "failed", "session": "!failed", "ended": "released", "token": token},
        {"key": "of an ended session", "session": "gone", "ended": "released", "token": token},
    ]
    add_rows(connection, locks, rows)
    before = read_sessions_of_keys(connection)
    run_round(connection)
    assert read_sessions_of_keys(connection) == before
    run_round(connection)
    assert read_sessions_of_keys(connection) == before | {"released": ""}


def test_former_holder_that_takes_its_key_again_between_search_and_removal_keeps_it(connection):
    add_rows(
        connection, locks, [{"key": "a"}, {"key": "b"}], token=1, session=LIVE, ended="released"
    )
    kind, batch = obsolete_rows.KINDS["former holders"], obsolete_rows.Batch(0, 0, ROWS, 9, 9)
    keys, _ = kind.find(connection, batch, "")
    assert keys == ["a", "b"]
    connection.execute(update(locks).where(locks.c.key == "a").values(token=2, ended=None))
    kind.remove(connection, batch, keys)
    assert read_sessions_of_keys(connection) == {"a": LIVE, "b": ""}


@only_sqlite
def test_each_transaction_clears_only_a_few_former_holders(connection, monkeypatch):
    kind, parts = obsolete_rows.KINDS["former holders"], []
    assert kind.keys_per_removal == obsolete_rows.CLEARED_ROWS_MAX

    def remove(connection, batch, keys):
        parts.append(keys)
        kind.remove(connection, batch, keys)

    smaller = kind._replace(remove=remove, keys_per_removal=2)
    monkeypatch.setitem(obsolete_rows.KINDS, "former holders", smaller)
    (token,) = get_dialect(connection).draw_tokens(connection, 1)
    rows = [{"key": key} for key in "abcde"]
    add_rows(connection, locks, rows, token=token, session=LIVE, ended="released")
    for _ in range(2):
        run_round(connection)
    assert parts == [["a", "b"], ["c", "d"], ["e"]]
    assert set(read_sessions_of_keys(connection).values()) == {""}


@pytest.mark.parametrize(
    "server",
    [
        pytest.param("mysql", marks=pytest.mark.needs("mysql_server")),
        pytest.param("mariadb", marks=[pytest.mark.needs("mariadb_server"), pytest.mark.release]),
    ],
)
def test_clearing_does_not_deadlock_with_the_close_of_the_former_holder(request, server):
    """The close has locked the index entry of `a`, and waits for the row, which the sweep has locked."""
    url = make_url(request.getfixturevalue(f"{server}_url")).set(drivername="mysql+pymysql")
    engine = create_engine(url, poolclass=NullPool, isolation_level="READ COMMITTED")
    with ThreadPoolExecutor(1) as pool, engine.connect() as closer, engine.connect() as sweeper:
        dialect = get_dialect(sweeper)
        dialect.prepare_tables(sweeper)
        rows = [{"key": "a", "session": LIVE}, {"key": "b", "session": "another"}]
        add_rows(sweeper, locks, rows, token=1, ended="released")
        sweeper.commit()
        free = obsolete_rows.select_unlocked(sweeper, locks.c.key, ["a", "b"], true())
        closing = pool.submit(dialect.release_holds, closer, LIVE, None)
        waits = text("SHOW GLOBAL STATUS LIKE 'Innodb_row_lock_current_waits'")
        block_until(lambda: int(sweeper.execute(waits).one()[1]) > 0)
        dialect.clear_former_holders(sweeper, free)
        sweeper.commit()
        assert closing.result(20) == []
        assert read_sessions_of_keys(sweeper) == {"a": LIVE, "b": ""}


@only_sqlite
def test_no_statement_of_a_batch_scans_a_table(connection):
    add_ended_holds(connection, range(1, 41))
    add_rows(connection, sessions, [{"id": "a"}, {"id": "b"}], ttl_ms=1, deadline_ms=1, settled=0)
    add_rows(connection, requests, [{"session": "a"}], request_id=1, names="[]", state="granted")
    add_rows(
        connection,
        records,
        [{"key": "a", "expires_ms": 1}, {"key": "b", "expires_ms": None}],
        token=1,
    )
    statements = []
    event.listen(connection, "before_cursor_execute", lambda *args: statements.append(args[2:4]))
    run_batch(connection)
    steps = [
        row[-1]
        for text, parameters in list(statements)
        for row in connection.exec_driver_sql(f"EXPLAIN QUERY PLAN {text}", parameters)
    ]
    assert {each for each in steps if each.startswith("SCAN holdfast")} == {"SCAN holdfast_store"}


@only_sqlite
def test_finished_round_holds_off_other_clients_and_earlier_releases(connection):
    run_round(connection)
    is_due_for_earlier_release = tables.store.c.swept_ms < tables.now_ms() + 1_800_000
    assert not connection.execute(select(is_due_for_earlier_release)).scalar()
    add_ended_holds(connection, range(1, 41))
    get_dialect(connection).draw_tokens(connection, 1)
    assert create_sweeper(connection).run_batch() > sweeping.PAUSE_MS
    assert count_rows(connection, locks) == 40
    connection.execute(update(tables.store).values(swept_ms=2**60))  # the clock was set back
    create_sweeper(connection).run_batch()
    assert count_rows(connection, locks) < 40


@only_sqlite
def test_idle_store_passes_over_its_lock_rows_only_after_a_grant_or_a_long_time(
    connection, monkeypatch
):
    monkeypatch.setattr(sweeping, "IDLE_SWEEP_EVERY_MS", 2**60)
    run_round(connection)
    add_ended_holds(connection, range(1, 41))
    run_round(connection)
    assert count_rows(connection, locks) == 40
    monkeypatch.setattr(sweeping, "IDLE_SWEEP_EVERY_MS", 1)
    run_round(connection)
    assert count_rows(connection, locks) < 40


@only_sqlite
def test_failing_pass_warns_once_per_interval_and_does_not_stop_the_others(connection, caplog):
    add_ended_holds(connection, range(1, 41))
    tables.generations.drop(connection)
    time = VirtualTime()
    sweeper = create_sweeper(connection, VirtualClock(time))
    for seconds, warnings in [(0, 1), *[(1, 1)] * 15, (sweeping.WARN_EVERY_SECONDS, 2)]:
        time.move_to(time.now() + seconds)
        make_due(connection)
        sweeper.run_batch()
        assert [each.levelno for each in caplog.records].count(logging.WARNING) == warnings
    assert "could not sweep the expired generations of the store" in caplog.text
    assert count_rows(connection, locks) == RETAINED


async def test_first_lock_and_renewal_do_not_wait_for_the_batch_and_close_lets_it_finish(
    url, connection, monkeypatch, without_lease_pause
):
    add_ended_holds(connection, range(1, 41))
    connection.commit()
    may_continue, sample_tokens = threading.Event(), obsolete_rows.sample_tokens

    def sample_later(*args):
        assert may_continue.wait(30)
        return sample_tokens(*args)

    monkeypatch.setattr(obsolete_rows, "sample_tokens", sample_later)
    store = SqlStore(parse_store_address(url), VirtualClock(VirtualTime()), lambda: 0.5)
    await store.open_session("the-new-session", 60_000, None)
    await store.acquire(StoreAcquireRequest("the-new-session", 1, ("job",), 0, -1, None, None))
    assert (await store.renew_session("the-new-session")).remaining_ms == 60_000
    assert count_rows(connection, locks) == 41
    may_continue.set()
    await store.aclose()
    connection.rollback()  # ends the snapshot on MySQL
    assert count_rows(connection, locks) < 41


@only_sqlite
async def test_client_that_only_renews_its_session_drains_a_later_backlog(
    url, connection, monkeypatch
):
    monkeypatch.setattr(sweeping, "PAUSE_MS", 0)
    monkeypatch.setattr(obsolete_rows, "SURVEYED_ROWS", 50)
    connection.commit()
    time = VirtualTime()
    store = SqlStore(parse_store_address(url), VirtualClock(time), lambda: 0.5)
    await store.open_session(LIVE, 3_600_000, None)
    add_ended_holds(connection, range(1, 41))
    make_due(connection)
    connection.commit()
    time.move_to(time.now() + 60)
    await store.renew_session(LIVE)
    await until(lambda: asyncio.to_thread(count_rows, connection, locks), lambda rows: rows < 20)
    await store.aclose()
