"""Tests of unusual ends of a transaction that `generated/` does not reach. `transactions/frameworks.py` has the rules."""

from __future__ import annotations

import asyncio
import gc
import weakref
from contextlib import contextmanager, nullcontext, suppress

import anyio
import asyncpg
import pytest
import sqlalchemy
from django import db
from sqlalchemy import Pool, exc, text
from sqlalchemy.ext.asyncio import AsyncSession, create_async_engine
from sqlalchemy.orm import Session

import holdfast
from holdfast.fencing.sql import SqlGuard, fences_table
from holdfast.testing import Cluster
from kit.mysql import to_sqlalchemy_url
from kit.waiting import block_until, until

from .test_kept_holds import Order
from .test_transaction_locks import READ, describe, lock, state, take
from .test_transactions import (
    CREATE,
    INSERT,
    KEY,
    DjangoDatabase,
    Shop,
    ViewFailed,
    both,
    only_alchemy,
    only_django,
    open_shop,
    shop,
)

__all__ = ["shop"]

CALL = "SELECT pg_backend_pid()"


def with_driver(url, driver):
    return url.replace("+psycopg", f"+{driver}")


@contextmanager
def open_engine(url, **options):
    engine = sqlalchemy.create_engine(url, **options)
    try:
        yield engine
    finally:
        engine.dispose()


def end_connections(url):
    """End all connections to the database at `url` as a restart does, and wait until they are gone."""
    if url.startswith("postgresql"):
        others = "SELECT pid FROM pg_stat_activity WHERE datname = current_database() AND pid <> pg_backend_pid()"
        end = "SELECT pg_terminate_backend({})"
    else:
        others = "SELECT id FROM information_schema.processlist WHERE db = database() AND id <> connection_id()"
        end = "KILL {}"
    with open_engine(url, isolation_level="AUTOCOMMIT") as engine, engine.connect() as admin:
        for (number,) in admin.exec_driver_sql(others).all():
            admin.exec_driver_sql(end.format(number))
        block_until(lambda: not admin.exec_driver_sql(others).all())


# -- a read after a commit in the block


def fail_a_query(session, _):
    with suppress(exc.DBAPIError):
        session.execute(text("SELECT * FROM missing"))


def write_and_roll_back(session, order):
    session.execute(text(INSERT.format("p")))
    session.rollback()
    assert order.id


DOUBTFUL_STEPS = {
    "add": lambda session, _: session.add(Order(id="p")),
    "change": lambda _, order: setattr(order, "id", "p"),
    "write": lambda session, _: session.execute(text(INSERT.format("p"))),
    "unknown function": lambda session, _: session.execute(text("SELECT hex('a')")),
    "failed query": fail_a_query,
    "rollback": write_and_roll_back,
}


@contextmanager
def commit_and_read(shop, session):
    with lock(shop, transaction=session):
        session.add(order := Order(id="o"))
        session.commit()
        assert order.id == "o"
        yield order


@only_alchemy
@pytest.mark.parametrize(
    ("end", "expected"),
    [
        ("commit", "released"),
        ("close", "released"),
        ("rollback", "failed"),
        ("invalidate", "failed"),
    ],
)
def test_read_after_a_commit_in_the_block_keeps_the_key_until_its_transaction_ends(
    shop, end, expected
):
    session = shop.database.session()
    with commit_and_read(shop, session):
        pass
    session.execute(READ)
    assert state(shop) == "held"
    getattr(session, end)()
    assert state(shop) == expected


@only_alchemy
@pytest.mark.parametrize("is_in_block", [False, True])
@pytest.mark.parametrize("step", DOUBTFUL_STEPS)
def test_close_fails_the_hold_if_more_than_a_read_follows_the_commit(shop, step, is_in_block):
    with Session(shop.database.engine) as session:
        with commit_and_read(shop, session) as order:
            if is_in_block:
                DOUBTFUL_STEPS[step](session, order)
        if not is_in_block:
            DOUBTFUL_STEPS[step](session, order)
    assert state(shop) == "failed"


@only_alchemy
def test_close_fails_the_hold_after_an_unflushed_delete_in_the_block(shop):
    with Session(shop.database.engine) as session, commit_and_read(shop, session) as order:
        session.delete(order)
    assert state(shop) == "failed"


@only_alchemy
@pytest.mark.parametrize("is_in_block", [False, True])
def test_close_fails_the_hold_after_an_exception(shop, is_in_block):
    with suppress(ViewFailed), Session(shop.database.engine) as session:
        with suppress(ViewFailed), commit_and_read(shop, session):
            if is_in_block:
                raise ViewFailed
        if not is_in_block:
            raise ViewFailed
    assert state(shop) == "failed"


@pytest.mark.parametrize(("is_in_block", "expected"), [(True, "failed"), (False, "released")])
async def test_close_of_an_async_session_sees_only_an_exception_in_the_block(
    locks, is_in_block, expected
):
    async with holdfast.connect(locks.address) as hf:
        with suppress(ViewFailed):
            async with AsyncSession() as session:
                async with hf.lock("k", transaction=session):
                    await session.commit()
                    await session.begin()
                    if is_in_block:
                        raise ViewFailed
                raise ViewFailed
        assert describe(await hf.read_lock("k")) == expected


@only_alchemy
def test_close_ends_the_hold_cleanly_in_a_retry_inside_an_except_clause(shop):
    try:
        raise ViewFailed
    except ViewFailed:
        with Session(shop.database.engine) as session, commit_and_read(shop, session):
            pass
    assert state(shop) == "released"


@only_alchemy
def test_close_fails_the_hold_if_the_commit_came_before_the_block(shop):
    with Session(shop.database.engine) as session:
        with commit_and_read(shop, session):
            pass
        session.commit()
        with lock(shop, transaction=session):
            session.execute(READ)
    assert state(shop) == "failed"


async def test_close_of_an_async_session_ends_the_hold_cleanly_without_a_query(locks, postgres_url):
    engine, statements = create_async_engine(with_driver(postgres_url, "asyncpg")), []
    async with holdfast.connect(locks.address) as hf:
        async with AsyncSession(engine) as session:
            await session.execute(text(CREATE))
            async with hf.lock("k", transaction=session):
                session.add(order := Order(id="o"))
                await session.commit()
                await session.refresh(order)
            pooled = await (await session.connection()).get_raw_connection()
            pooled.driver_connection.add_query_logger(lambda it: statements.append(it.query))
        assert describe(await hf.read_lock("k")) == "released"
    await engine.dispose()
    assert statements == ["ROLLBACK;"]


# -- the application's own listeners


@only_alchemy
@pytest.mark.parametrize("statement", ["SELECT pg_advisory_unlock_all()", "SELECT 1 / 0"])
def test_reset_listener_that_queries_or_fails_leaves_a_commit_successful(
    kind, postgres_url, locks, statement
):
    def reset(connection, *_):
        connection.execute(statement)

    with open_shop(kind, postgres_url, locks.address) as shop:
        sqlalchemy.event.listen(Pool, "reset", reset)  # on the class, so that it runs first
        try:
            with shop.database.begin():
                shop.define()("o")
                take(shop)
        finally:
            sqlalchemy.event.remove(Pool, "reset", reset)
        assert (shop.totals(), state(shop)) == ((1, 1, "done"), "released")


async def test_listener_that_refuses_the_test_query_leaves_a_commit_successful(locks, postgres_url):
    def refuse_raw_sql(*, context, **_):
        if context.compiled is None:
            raise PermissionError

    engine = create_async_engine(with_driver(postgres_url, "asyncpg"))
    async with holdfast.connect(locks.address) as hf, AsyncSession(engine) as session:

        @hf.once("k", transaction=session)
        async def create() -> None:
            await session.execute(text(CREATE))

        await create()
        sqlalchemy.event.listen(
            engine.sync_engine, "before_cursor_execute", refuse_raw_sql, named=True
        )
        await session.commit()
        assert (await hf.read_lock("k")).closed.by == "done"
    await engine.dispose()


# -- lost connections


def test_lost_connection_keeps_the_key_while_another_database_can_get_its_objects(postgres_url):
    with (
        open_engine(postgres_url) as engine,
        open_engine("sqlite://") as other,
        Cluster() as cluster,
    ):
        hf = cluster.connect_sync(ttl=600)
        with Session(engine, binds={Order: other}, autoflush=False) as session:
            session.execute(READ)
            with hf.lock("k", transaction=session):
                session.add(Order(id="o"))
            end_connections(postgres_url)
            with pytest.raises(exc.OperationalError):
                session.execute(READ)
            cluster.advance_sync(1)
            assert hf.is_locked("k")
        assert not hf.is_locked("k")


@only_django
def test_django_gets_the_servers_reason_after_a_failed_call(kind, postgres_url, locks):
    with open_shop(kind, postgres_url, locks.address) as shop:

        @shop.hf.once(KEY)
        def collect(order: str) -> None:
            shop.database.execute(CALL)
            end_connections(postgres_url)
            raise ViewFailed

        with (
            pytest.raises(db.OperationalError, match="terminating"),
            shop.database.begin(),
            suppress(ViewFailed),
        ):
            collect("o")


@pytest.mark.parametrize("has", ["a second database", "an open savepoint"])
def test_close_on_a_lost_connection_frees_the_key_and_the_connections(postgres_url, has):
    with (
        open_engine(postgres_url) as engine,
        open_engine(postgres_url) as other,
        Cluster() as cluster,
    ):
        hf, session = cluster.connect_sync(ttl=600), Session(engine)
        with hf.lock("k", transaction=session):
            session.execute(READ)
            if has == "a second database":
                second = weakref.ref(session.connection(bind_arguments={"bind": other}))
            else:
                session.begin_nested()
                session.execute(READ)
        end_connections(postgres_url)
        with pytest.raises(exc.OperationalError):
            session.close()
        cluster.advance_sync(1)
        assert describe(hf.read_lock("k")) == "failed"
        if has == "a second database":
            # The transaction and its watch need a collection each.
            block_until(gc.collect, lambda _: second() is None)
        session.close()


@pytest.mark.parametrize("driver", ["psycopg", "psycopg2"])
def test_commit_gets_the_servers_reason_although_a_question_has_met_it_first(
    locks, postgres_url, driver
):
    def describe_error(decorate):
        def body():
            session.execute(text(CALL))
            end_connections(postgres_url)

        with open_engine(with_driver(postgres_url, driver)) as engine, Session(engine) as session:
            decorate(body, session)()
            with pytest.raises(exc.DBAPIError) as raised:
                session.commit()
        return type(raised.value), type(raised.value.orig), raised.value.connection_invalidated

    with locks.client() as hf:
        guarded = describe_error(lambda body, session: hf.once("k", transaction=session)(body))
    assert guarded == describe_error(lambda body, _: body)


def test_question_for_the_isolation_level_does_not_hide_a_lost_connection(locks, mysql_url):
    url = to_sqlalchemy_url(mysql_url)
    with locks.client() as hf, open_engine(url, isolation_level="REPEATABLE READ") as engine:
        hf.once("k")(lambda: None)  # starts the watching
        with engine.connect() as connection:
            end_connections(url)
            with pytest.raises(exc.OperationalError) as raised:
                connection.execute(text("SELECT * FROM orders"))
        assert raised.value.connection_invalidated


@pytest.mark.parametrize("use", ["lock", "once"])
def test_renewals_free_the_key_if_django_neither_commits_nor_closes_a_lost_connection(
    mysql_url, use
):
    url = to_sqlalchemy_url(mysql_url)
    database = DjangoDatabase(url)
    with Cluster() as cluster:
        shop = Shop(cluster.connect_sync(), database)
        with pytest.raises(db.InterfaceError), database.begin():  # noqa: PT012 - the view
            take(shop) if use == "lock" else shop.define()("o")
            end_connections(url)
            with pytest.raises(db.OperationalError):
                shop.book("p")
        cluster.advance_sync(10)
        assert (state(shop), shop.state()) == (
            ("failed", None) if use == "lock" else ("unused", "in_doubt")
        )
        database.close()


# -- the queries of Holdfast


@both
def test_question_that_aborts_the_transaction_raises_its_error(kind, postgres_url, locks):
    with open_shop(kind, postgres_url, locks.address) as shop:
        execute = shop.database.execute
        execute("REVOKE SELECT ON pg_locks FROM PUBLIC")

        @shop.hf.once(KEY, final=ViewFailed, **shop.database.options)
        def collect(order: str) -> None:
            execute("SELECT txid_current()")
            raise ViewFailed

        with shop.database.begin():
            execute("SET LOCAL ROLE pg_signal_backend")  # any role without further rights
            with pytest.raises((db.ProgrammingError, exc.ProgrammingError), match="pg_locks"):
                collect("o")
        assert shop.state() == "in_doubt"


@pytest.mark.parametrize(("has_failed", "expected"), [(False, "done"), (True, "in_doubt")])
async def test_error_on_asyncpgs_own_connection_leaves_the_doubt(
    locks, postgres_url, has_failed, expected
):
    engine = create_async_engine(with_driver(postgres_url, "asyncpg"))
    async with holdfast.connect(locks.address) as hf, AsyncSession(engine) as session:

        @hf.once("k", transaction=session)
        async def create() -> None:
            await session.execute(text(CREATE))

        await create()
        pooled = await (await session.connection()).get_raw_connection()
        with pytest.raises(asyncpg.PostgresError) if has_failed else nullcontext():
            await pooled.driver_connection.execute(f"SELECT 1 / {int(not has_failed)}")
        await session.commit()
        assert (await hf.read_lock("k")).closed.by == expected
    await engine.dispose()


# -- interruptions


def test_interrupted_release_before_a_rollback_leaves_no_rows_to_the_next_commit(
    locks, postgres_url, monkeypatch
):
    def interrupt(*_):
        raise KeyboardInterrupt

    with locks.client() as hf, open_engine(postgres_url) as engine, engine.connect() as connection:
        connection.execute(text(CREATE))
        connection.commit()
        with hf.lock("k", transaction=connection):
            connection.execute(text(INSERT.format("o")))
        monkeypatch.setattr("holdfast.api.blocking.client.run_flow", interrupt)
        with pytest.raises(KeyboardInterrupt):
            connection.rollback()
        assert connection.execute(text("SELECT * FROM orders")).all() == []
        block_until(lambda: describe(hf.read_lock("k")) == "failed")


async def test_cancelled_commit_does_not_wait_for_the_release_of_each_further_key():
    async with Cluster() as cluster, AsyncSession() as session:
        hf = cluster.connect(ttl=600)
        await session.begin()
        for key in "abc":
            async with hf.lock(key, transaction=session):
                pass
        cluster.partition(hf)
        committing = asyncio.create_task(session.commit())
        await cluster.settle()
        committing.cancel()
        await cluster.advance(2)
        assert committing.cancelled()
        cluster.heal()
        await cluster.advance(60)
        assert [describe(await hf.read_lock(key)) for key in "abc"] == ["released"] * 3


SLOW_COMMITS = (
    "CREATE TABLE invoices (id serial)",
    "CREATE FUNCTION wait() RETURNS trigger LANGUAGE plpgsql AS 'BEGIN PERFORM pg_advisory_xact_lock(1); RETURN NULL; END'",
    "CREATE CONSTRAINT TRIGGER slow AFTER INSERT ON invoices INITIALLY DEFERRED FOR EACH ROW EXECUTE FUNCTION wait()",
    "SELECT pg_advisory_lock(1)",
)
"""After these statements, each commit of an invoice waits until their connection gives up its advisory lock."""


@pytest.mark.parametrize("driver", ["psycopg", "asyncpg"])
@pytest.mark.parametrize(("has_fence", "invoices"), [(False, 2), (True, 1)])
async def test_fence_makes_the_next_holder_wait_for_a_commit_that_anyio_has_cancelled(
    locks, postgres_url, driver, has_fence, invoices
):
    engine = create_async_engine(with_driver(postgres_url, driver))
    table, scope = fences_table(sqlalchemy.MetaData()), anyio.CancelScope()

    async def write_invoice(limit):
        with limit:
            async with AsyncSession(engine) as session:
                async with hf.lock("k", wait=50, transaction=session) as grant:
                    if has_fence:
                        await session.run_sync(SqlGuard(table).raise_floor, "k", grant.fence)
                    if not await session.scalar(text("SELECT count(*) FROM invoices")):
                        await session.execute(text("INSERT INTO invoices DEFAULT VALUES"))
                await session.commit()

    def count(rows):
        return admin.scalar(text(f"SELECT count(*) FROM {rows}"))  # noqa: S608 - a constant

    waiting = "pg_stat_activity WHERE datname = current_database() AND wait_event_type = 'Lock'"
    with open_engine(postgres_url, isolation_level="AUTOCOMMIT") as own, own.connect() as admin:
        table.create(admin)
        for each in SLOW_COMMITS:
            admin.exec_driver_sql(each)
        async with holdfast.connect(locks.address) as hf:
            first = asyncio.create_task(write_invoice(scope))
            await until(lambda: count(waiting) == 1)
            scope.cancel()
            await first
            second = asyncio.create_task(write_invoice(nullcontext()))
            await until(lambda: count(waiting) == 2)
            admin.exec_driver_sql("SELECT pg_advisory_unlock(1)")
            await second
        await engine.dispose()
        assert count("invoices") == invoices
