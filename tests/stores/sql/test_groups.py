"""Tests of the groups that hold shared keys in SQL: their deadlines, their races, and the rows that they leave."""

from __future__ import annotations

import asyncio
import itertools
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing

import pytest
from sqlalchemy import NullPool, create_engine, delete, func, select, text, update

import holdfast
from holdfast.stores import waiting
from holdfast.stores.address import parse_store_address
from holdfast.stores.base import Refusal, StoreAcquireRequest, build_grant
from holdfast.stores.sql.calls import acquires, endings, forcing, reads, session_calls
from holdfast.stores.sql.rows import forces
from holdfast.stores.sql.runner.database import Database
from holdfast.stores.sql.schema.tables import locks, now_ms, requests, sessions, shares
from holdfast.table.operations import ForceRelease
from holdfast.table.outcomes import Granted, Previous
from holdfast.testing.clock import VirtualClock, VirtualTime
from kit.waiting import block_until, until
from stores.sql.sweeps import run_round

pytestmark = [pytest.mark.slow, pytest.mark.sampled("url", per_file=True)]

SHORT, LONG, WRITER = "the-short-session", "the-long-session", "the-writer-session"
IS_GROUP = sessions.c.id.startswith("!group")
ON_POSTGRES = pytest.mark.parametrize(
    "url", [pytest.param("postgres", marks=pytest.mark.needs("postgres_server"))], indirect=True
)
request_ids = itertools.count(1)


@pytest.fixture
def engine(url):
    with holdfast.connect_sync(url) as client, client.lock("creates the tables"):
        pass
    engine = create_engine(url, poolclass=NullPool)
    with engine.begin() as connection:
        for session, ttl_ms in ((SHORT, 60_000), (LONG, 600_000), (WRITER, 600_000)):
            session_calls.open_session(connection, session, ttl_ms, None)
    return engine


@pytest.fixture
def connection(engine):
    with engine.begin() as connection:
        yield connection


def acquire(connection, session, key="k", mode="shared", limit=None, wait_ms=0):
    keys = (key,) if isinstance(key, str) else key
    request = StoreAcquireRequest(
        session, next(request_ids), keys, wait_ms, -1, None, None, None, mode, limit
    )
    return acquires.acquire(connection, request, True)


def renew(connection, session):
    return session_calls.renew_session(connection, session).confirm()


def read_deadline(connection, which):
    return connection.execute(select(sessions.c.deadline_ms).where(which)).scalar_one()


def set_lease(connection, which, left_ms):
    connection.execute(update(sessions).where(which).values(deadline_ms=now_ms() + left_ms))


def count(connection, table, *where):
    return connection.scalar(select(func.count()).select_from(table).where(*where))


def run_behind(engine, first, second):
    """Run `second` while the transaction of `first` is open, commit that once `second` waits for it, and return its result."""

    def run_second():
        with engine.begin() as other:
            return second(other)

    with ThreadPoolExecutor(1) as pool, engine.begin() as connection:
        first(connection)
        running = pool.submit(run_second)
        waits = text(
            "SELECT count(*) FROM pg_locks WHERE pg_backend_pid() = ANY(pg_blocking_pids(pid))"
        )
        block_until(lambda: connection.scalar(waits))
    return running.result()


@pytest.mark.parametrize("order", [(SHORT, LONG), (LONG, SHORT)])
def test_deadline_of_a_group_is_never_earlier_than_that_of_a_member(connection, order):
    for session in order:
        acquire(connection, session)
    renew(connection, SHORT)
    assert read_deadline(connection, IS_GROUP) >= read_deadline(connection, sessions.c.id == LONG)
    set_lease(connection, sessions.c.ended.is_(None), 30_000)
    for session in order:
        renew(connection, session)
    assert read_deadline(connection, IS_GROUP) >= read_deadline(connection, sessions.c.id == LONG)


@ON_POSTGRES
def test_renewal_waits_for_a_join_of_its_session_and_then_raises_the_new_group(engine):
    run_behind(engine, lambda it: acquire(it, SHORT), lambda it: renew(it, SHORT))
    with engine.begin() as connection:
        assert read_deadline(connection, IS_GROUP) >= read_deadline(
            connection, sessions.c.id == SHORT
        )


@ON_POSTGRES
def test_permit_is_not_taken_from_a_holder_whose_renewal_has_not_committed(engine):
    with engine.begin() as connection:
        acquire(connection, SHORT, limit=1)
        set_lease(connection, sessions.c.id == SHORT, -1)
    refusal = run_behind(
        engine,
        lambda it: set_lease(it, sessions.c.id == SHORT, 60_000),
        lambda it: acquire(it, LONG, limit=1),
    )
    assert refusal.code == "held"


@ON_POSTGRES
def test_force_also_ends_a_reader_of_further_keys_that_joins_while_it_waits(engine):
    with engine.begin() as connection:
        first = acquire(connection, SHORT)
    force = ForceRelease("k", first.token, "stuck", "operator")
    forced = run_behind(
        engine,
        lambda it: acquire(it, LONG, ("a", "k")),
        lambda it: forcing.force_release(it, force),
    )
    assert len(forced.tokens) == 2
    with engine.begin() as connection:
        assert acquire(connection, WRITER, ("a", "k"), "exclusive").token > forced.floor


def test_renewal_fails_if_the_lease_runs_out_before_its_groups_are_raised(connection, monkeypatch):
    acquire(connection, SHORT)
    monkeypatch.setattr(
        session_calls, "renew_groups", lambda *_: set_lease(connection, sessions.c.id == SHORT, -1)
    )
    with pytest.raises(Refusal, match="has expired"):
        renew(connection, SHORT)


@ON_POSTGRES
def test_session_is_not_reported_as_expired_while_its_renewal_is_about_to_commit(url, engine):
    with engine.begin() as connection:
        set_lease(connection, sessions.c.id == SHORT, -1)
    with closing(Database(parse_store_address(url))) as database:
        granted = run_behind(
            engine,
            lambda it: set_lease(it, sessions.c.id == SHORT, 60_000),
            lambda _: database.transact(acquire, SHORT),
        )
    assert isinstance(granted, Granted)


def test_writer_does_not_wait_for_the_long_lease_of_a_reader_that_has_left(connection):
    left, crashed = acquire(connection, LONG), acquire(connection, SHORT)
    endings.release_hold(connection, LONG, left.token)
    set_lease(connection, sessions.c.id == SHORT, -1)
    assert reads.keys_in_use(connection, "", None, 10) == []
    assert acquire(connection, WRITER, mode="exclusive").previous == (
        Previous(crashed.token, "expired"),
    )
    assert count(connection, shares) == count(connection, sessions, IS_GROUP) == 0


def test_shared_request_must_give_the_limit_of_the_first_waiter_of_a_free_key(connection):
    acquire(connection, SHORT, "full", limit=1)
    acquire(connection, LONG, ("full", "k"), limit=1, wait_ms=30_000)
    assert acquire(connection, WRITER, limit=2).code == "conflict"
    assert acquire(connection, WRITER, limit=1).code == "held"


def test_group_whose_members_were_deleted_keeps_writers_out_until_its_deadline(connection):
    acquire(connection, SHORT)
    connection.execute(delete(shares))
    assert isinstance(acquire(connection, WRITER, mode="exclusive"), Refusal)
    set_lease(connection, IS_GROUP, -1)
    assert isinstance(acquire(connection, WRITER, mode="exclusive"), Granted)


def test_sweep_removes_lost_members_and_old_forces_but_keeps_the_others(connection):
    kept = acquire(connection, LONG, "mixed")
    for key in ("mixed", "abandoned", "taken over"):
        acquire(connection, SHORT, key)
    set_lease(connection, sessions.c.id == SHORT, -1)
    connection.execute(update(locks).where(locks.c.key == "taken over").values(session=WRITER))
    old, new = (acquire(connection, WRITER, key, "exclusive").token for key in ("old", "new"))
    for key in ("old", "new"):
        forcing.force_release(connection, ForceRelease(key, None, "stuck", "operator"))
    connection.execute(update(requests).where(requests.c.request_id == old).values(number=1))
    run_round(connection)
    assert connection.scalars(select(shares.c.token)).all() == [kept.token]
    assert reads.keys_in_use(connection, "", None, 10) == ["mixed", "taken over"]
    assert forces.find_forced_tokens(connection, WRITER, [old, new]) == {new}


async def test_reader_starts_its_group_again_at_the_next_renewal_if_that_was_ended(url, engine):
    def count_open_groups():
        with engine.connect() as connection:
            return count(connection, sessions, IS_GROUP & sessions.c.ended.is_(None))

    async with holdfast.connect(url, ttl=6) as client, client.shared("k") as grant:
        with engine.begin() as connection:
            connection.execute(update(sessions).where(IS_GROUP).values(ended="expired"))
        assert await until(count_open_groups) == 1
        assert [each.token for each in (await client.read_lock("k")).holders] == [grant.token]


def test_many_readers_are_counted_although_only_some_are_listed(connection):
    tokens = [acquire(connection, SHORT).token for _ in range(102)]
    (lock,) = reads.read_lock_views(connection, ["k"])
    assert ([each.token for each in lock.holders], lock.holder_count) == (tokens[:100], 102)
    assert acquire(connection, WRITER, mode="exclusive").extra["holder_count"] == 102
    assert session_calls.close_session(connection, SHORT) == tokens
    assert count(connection, shares) == count(connection, sessions, IS_GROUP) == 0


@pytest.mark.parametrize(
    ("waiters", "newcomer", "is_granted"),
    [
        ([{}, {}], {}, True),
        ([{}], {"mode": "exclusive"}, False),
        ([{}, {"mode": "exclusive"}], {}, False),
        ([{}, {"key": ("k", "other")}], {}, False),
        ([{}, {"key": ("k", "other")}], {"key": ("k", "other")}, True),
        ([{}], {"limit": 5}, False),
    ],
)
def test_new_reader_passes_only_waiters_that_it_cannot_delay(
    connection, waiters, newcomer, is_granted
):
    writer = acquire(connection, WRITER, mode="exclusive")
    for each in waiters:
        acquire(connection, SHORT, wait_ms=60_000, **each)
    endings.release_hold(connection, WRITER, writer.token)
    assert isinstance(acquire(connection, LONG, **newcomer), Granted) is is_granted


def test_new_request_gets_only_the_permits_that_no_waiter_needs(connection):
    permits = [acquire(connection, WRITER, limit=3) for _ in range(3)]
    acquire(connection, SHORT, limit=3, wait_ms=60_000)
    for each in permits[:2]:
        endings.release_hold(connection, WRITER, each.token)
    assert isinstance(acquire(connection, LONG, limit=3), Granted)
    assert acquire(connection, LONG, limit=3).code == "held"


async def test_granted_reader_wakes_the_next_one_of_its_process_before_its_poll_is_due():
    wakes = waiting.WaiterWakeups()
    stopped_clock = VirtualClock(VirtualTime())

    async def has_notifications():
        return False

    async def read(number):
        request = StoreAcquireRequest(SHORT, number, ("k",), 60_000, -1, None, None, mode="shared")

        async def poll(first):
            if first:
                return waiting.QueuedAcquireState(number, 60_000, None, number)
            return build_grant(request, number, 60_000, (None,), 0)

        return await waiting.wait_for_grant(
            request, poll, wakes, has_notifications, stopped_clock, lambda: 1
        )

    readers = asyncio.gather(*map(read, range(3)))
    await until(lambda: len(wakes.by_number) == 3)
    waiting.wake_polling_waiters(["k"])
    await until(readers.done)
    assert [each.token for each in readers.result()] == [0, 1, 2]


@ON_POSTGRES
def test_reader_does_not_scan_the_sessions_with_a_plan_from_when_they_were_few(url, engine):
    def count_scanned_rows(connection):
        scanned = text(
            "SELECT pg_stat_get_xact_tuples_returned('holdfast_sessions_pkey'::regclass)"
        )
        before = connection.scalar(scanned)
        reader = acquire(connection, SHORT)
        assert acquire(connection, WRITER, mode="exclusive").code == "held"
        endings.end_hold(connection, SHORT, reader.token, "unused")
        return connection.scalar(scanned) - before

    with engine.begin() as connection:
        connection.execute(delete(sessions).where(sessions.c.id != SHORT))
        connection.execute(text("ANALYZE"))
        session_calls.open_session(connection, WRITER, 600_000, None)
    with closing(Database(parse_store_address(url))) as database:
        for _ in range(12):
            database.transact(count_scanned_rows, keeps_connection=True)
        others = [
            {"id": f"other-{each}", "ttl_ms": 0, "deadline_ms": 0, "settled": 0}
            for each in range(2_000)
        ]
        with engine.begin() as connection:
            connection.execute(sessions.insert(), others)
        assert database.transact(count_scanned_rows, keeps_connection=True) < len(others)
