"""Tests of `transaction=` on `lock` and `locked`, with the real Django and SQLAlchemy."""

from __future__ import annotations

import asyncio
import gc
import sqlite3
import subprocess
import sys
import unittest
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, contextmanager, suppress

import pytest
import sqlalchemy
from asgiref.sync import async_to_sync
from django import test as django_test
from django.core.handlers.base import BaseHandler
from django.db import connections, transaction
from sqlalchemy.ext.asyncio import AsyncSession, async_scoped_session, create_async_engine
from sqlalchemy.orm import Session, scoped_session, sessionmaker

import holdfast
from holdfast.contrib.django import get_client
from holdfast.fencing.sql import SqlGuard, fences_table
from holdfast.locks.grant import hold_of
from holdfast.testing import Cluster
from kit.waiting import block_until, until

from .test_kept_holds import Order, start_waiting, timed
from .test_transactions import (
    ViewFailed,
    both,
    only_alchemy,
    only_django,
    open_shop,
    rolled_back,
    shop,
    warnings_in,
)

__all__ = ["shop", "timed"]

READ = sqlalchemy.text("SELECT 1")


def options_of(shop):
    return {"transaction": True} | shop.database.options


def lock(shop, keys="k", **options):
    return shop.hf.lock(keys, **options_of(shop) | options)


def take(shop, keys="k", **options):
    with lock(shop, keys, **options) as grant:
        return grant


def describe(info):
    if info.holders:
        return "held"
    if info.previous is None:
        return "unused"
    return "failed" if info.previous.failed else info.previous.ended


def state(shop, key="k"):
    return describe(shop.hf.read_lock(key))


def fail():
    raise ViewFailed


# -- two administrators


@pytest.fixture(
    params=[
        "memory",
        "sqlite",
        pytest.param("postgres", marks=pytest.mark.needs("postgres_server")),
        pytest.param("mariadb", marks=pytest.mark.needs("mariadb_server")),
        pytest.param("redis", marks=pytest.mark.needs("redis_server")),
    ]
)
def address(request, locks, tmp_path):
    local = {"memory": locks.address, "sqlite": f"sqlite:///{tmp_path}/locks.db"}
    return local.get(request.param) or request.getfixturevalue(f"{request.param}_url")


@pytest.mark.sampled("address")
@both
@pytest.mark.parametrize(("options", "left"), [({}, 1), ({"transaction": False}, 0)])
def test_two_requests_leave_one_administrator_only_with_the_option(
    kind, address, postgres_url, options, left
):
    with open_shop(kind, postgres_url, address) as shop:
        execute = shop.database.execute
        execute("CREATE TABLE admins AS SELECT 'ann' AS name UNION SELECT 'bob'")

        def remove(name):
            with lock(shop, wait=50, **options):
                if len(execute("SELECT * FROM admins")) > 1:
                    execute(f"DELETE FROM admins WHERE name = '{name}'")  # noqa: S608 - a constant

        def second_request():
            with shop.database.begin():
                remove("ann")

        with shop.database.begin():
            remove("bob")
            other = shop.in_other_thread(second_request)
            block_until(lambda: other.done() or shop.hf.read_lock("k").queue_length)
        other.result(50)
        assert len(execute("SELECT * FROM admins")) == left
        assert not shop.hf.is_locked("k")


@only_alchemy
def test_fence_makes_the_next_holder_wait_for_the_commit_of_a_lost_lock(kind, postgres_url, locks):
    table = fences_table(sqlalchemy.MetaData())
    blocked = "SELECT 1 FROM pg_locks WHERE pg_backend_pid() = ANY(pg_blocking_pids(pid))"
    with open_shop(kind, postgres_url, locks.address) as shop:
        table.create(shop.database.engine)

        def read_fenced():
            with lock(shop) as grant:
                SqlGuard(table).raise_floor(shop.database.session(), "k", grant.fence)
                return shop.database.execute("SELECT * FROM orders")

        with shop.database.begin():
            read_fenced()
            shop.book("o")
            shop.hf.force_release("k", reason="test", operator="test")
            other = shop.in_other_thread(read_fenced)
            block_until(lambda: shop.database.execute(blocked))
        assert other.result(50) == [("o",)]


# -- how long the keys are held


def use_decorator(shop):
    shop.hf.locked("k", **options_of(shop))(lambda: None)()


def use_context_manager(shop):
    @shop.hf.locked("k", **options_of(shop))
    @contextmanager
    def manage():
        yield

    with manage():
        pass


def use_explicit_calls(shop):
    made = lock(shop)
    made.acquire(wait=1)
    shop.in_other_thread(made.release).result(50)


def use_release_lock(shop):
    grant = lock(shop).acquire()
    shop.hf.release_lock(grant)
    shop.hf.release_lock(grant)


@both
@pytest.mark.parametrize(
    "use", [take, use_decorator, use_context_manager, use_explicit_calls, use_release_lock]
)
def test_key_is_held_until_the_commit_or_the_rollback(shop, use, caplog):
    with rolled_back(shop.database.begin()):
        use(shop)
        assert state(shop) == "held"
    assert state(shop) == "failed"
    with shop.database.begin():
        use(shop)
        use(shop)
        assert state(shop) == "held"
    assert (state(shop), warnings_in(caplog)) == ("released", [])


@both
def test_lock_ends_with_its_block_if_no_transaction_is_open(shop):
    with lock(shop):
        with rolled_back(shop.database.begin()):
            take(shop)
        with shop.database.begin():
            take(shop)
        assert state(shop) == "held"
    assert state(shop) == "released"


@both
@pytest.mark.parametrize("by_grant", [False, True])
def test_transaction_that_begins_after_the_acquire_keeps_the_key(shop, by_grant):
    made = lock(shop)
    grant = made.acquire()
    with shop.database.begin():
        if by_grant:
            shop.hf.release_lock(grant)
        else:
            made.release()
        assert state(shop) == "held"
    assert state(shop) == "released"


@both
def test_exception_in_the_block_keeps_the_key_and_fails_the_hold(shop):
    with shop.database.begin():
        with rolled_back(lock(shop)):
            shop.book("o")
        assert state(shop) == "held"
    assert state(shop) == "failed"


@both
def test_key_outlasts_savepoints(shop):
    with shop.database.begin():
        with rolled_back(shop.database.savepoint()):
            with rolled_back(shop.database.savepoint()), shop.database.savepoint():
                shop.book("o")
                first = take(shop)
            gc.collect()
            assert state(shop) == "held"
        assert take(shop).token == first.token
    assert state(shop) == "released"


@only_alchemy
def test_failed_commit_frees_the_key(shop):
    shop.book("o")
    with pytest.raises(sqlalchemy.exc.IntegrityError), shop.database.begin(), lock(shop):
        shop.database.session.add(Order(id="o"))
    assert state(shop) == "failed"


@both
def test_connection_that_the_server_drops_frees_the_key(kind, postgres_url, locks):
    with open_shop(kind, postgres_url, locks.address) as shop:
        with pytest.raises(Exception, match="terminating"), shop.database.begin(), lock(shop):
            shop.database.execute("SELECT pg_terminate_backend(pg_backend_pid())")
        assert state(shop) == "failed"


@only_django
def test_django_connection_that_closes_frees_the_key(kind, tmp_path, locks):
    with open_shop(kind, f"sqlite:///{tmp_path}/shop.db", locks.address) as shop:
        with shop.database.begin():
            take(shop)
            shop.database.disconnect()
        assert state(shop) == "failed"


@only_alchemy
@pytest.mark.parametrize("connect", [Session, sqlalchemy.Engine.connect])
def test_garbage_collected_transaction_frees_the_key(shop, connect):
    owner = connect(shop.database.engine)
    owner.execute(READ)
    grant = take(shop, transaction=owner)
    del owner
    gc.collect()
    block_until(lambda: state(shop) == "failed")
    assert grant.remaining() == 0


@only_alchemy
def test_connection_keeps_the_key_until_its_transaction_ends(timed):
    shop, cluster = timed
    with shop.database.engine.begin() as connection:
        with Session(connection) as session, lock(shop, transaction=session) as first:
            session.execute(READ)
        assert take(shop, transaction=connection).token == first.token
    assert not cluster.held()
    with shop.database.engine.connect() as connection:
        for end, expected in ((connection.rollback, "failed"), (connection.commit, "released")):
            with lock(shop, transaction=connection):
                connection.execute(READ)
            cluster.advance_sync(20)
            assert state(shop) == "held"
            end()
            cluster.advance_sync(20)
            assert state(shop) == expected


@only_alchemy
@pytest.mark.parametrize("through_session", [False, True])
def test_commit_of_a_connection_that_stays_open_frees_the_key_at_once(timed, through_session):
    shop, _ = timed
    with shop.database.engine.connect() as connection:
        seen = []
        owner = Session(connection) if through_session else connection
        with connection.begin():
            take(shop, transaction=owner)
            sqlalchemy.event.listen(connection, "commit", lambda _: seen.append(state(shop)))
        seen.append(state(shop))
        connection.execute(READ)
        take(shop, transaction=owner)
        connection.commit()
        assert [*seen, state(shop)] == ["held", "released"] * 2


@only_alchemy
def test_commit_of_a_transaction_in_a_variable_frees_the_key_without_a_renewal(shop):
    with shop.database.engine.connect() as connection:
        begun = connection.begin()
        take(shop, transaction=connection, ttl=3600)
        begun.commit()
        block_until(lambda: state(shop) == "released")


@only_alchemy
def test_failed_commit_of_a_connection_leaves_no_hold_to_its_next_transaction(timed):
    shop, _ = timed
    with shop.database.engine.connect() as connection:
        run = connection.exec_driver_sql
        run("PRAGMA foreign_keys = ON")
        run("CREATE TABLE items (id REFERENCES orders DEFERRABLE INITIALLY DEFERRED)")
        run("INSERT INTO items VALUES ('missing')")
        first = take(shop, transaction=connection)
        with pytest.raises(sqlalchemy.exc.IntegrityError):
            connection.commit()
        connection.rollback()
        connection.execute(READ)
        second = take(shop, transaction=connection)
        gc.collect()
        assert second.remaining() > 0
        assert (second.previous.token, second.previous.failed) == (first.token, True)


@only_alchemy
def test_connection_with_autocommit_keeps_the_key_only_after_an_explicit_begin(shop):
    with shop.database.engine.connect() as connection:
        connection.execution_options(isolation_level="AUTOCOMMIT").execute(READ)
        take(shop, transaction=connection)
        assert state(shop) == "released"
        connection.exec_driver_sql("BEGIN")
        take(shop, transaction=connection)
        assert state(shop) == "held"


@only_alchemy
def test_transaction_that_begins_in_the_block_warns_of_the_stores_own_file(kind, tmp_path, caplog):
    url = f"sqlite:///{tmp_path}/shop.db"
    with open_shop(kind, url, url) as shop, lock(shop):
        shop.database.session.execute(READ)
    assert "a file of its own" in caplog.text


@only_django
def test_commit_callbacks_can_take_the_key(shop):
    seen = []
    with shop.database.begin():
        transaction.on_commit(lambda: seen.append(take(shop).token), shop.database.alias)
        take(shop)
    with shop.database.begin(), lock(shop):
        transaction.on_commit(lambda: seen.append(state(shop)), shop.database.alias)
    assert seen == [2, "released"]


@only_django
def test_late_drop_of_a_skipped_callback_does_not_free_the_next_transactions_key(shop):
    def commit_with_failing_callback():
        with shop.database.begin():
            transaction.on_commit(fail, shop.database.alias)
            take(shop)

    with pytest.raises(ViewFailed) as raised:
        commit_with_failing_callback()
    with shop.database.begin():
        take(shop)
        del raised
        gc.collect()
        assert state(shop) == "held"
    assert state(shop) == "released"


@only_django
def test_project_client_holds_the_key_for_all_databases_of_atomic_requests(shop, locks):
    connections.settings[shop.database.alias]["ATOMIC_REQUESTS"] = True

    def view(request):
        with transaction.atomic():
            get_client().locked("k", transaction=True)(shop.book)("o")
        return state(shop)

    with django_test.override_settings(HOLDFAST_ADDRESS=locks.address):
        assert BaseHandler().make_view_atomic(view)(None) == "held"
        assert state(shop) == "released"
        get_client().close()


@only_django
def test_lock_in_a_django_test_case_can_be_nested_and_ends_with_its_block(shop):
    class Case(django_test.TestCase):
        databases = frozenset([shop.database.alias])

        def runTest(self):
            with shop.database.begin(), lock(shop):
                take(shop)
            assert state(shop) == "released"

    result = unittest.TestSuite([Case()]).run(unittest.TestResult())
    assert (result.testsRun, result.errors, result.failures) == (1, [], [])


@both
def test_closed_client_leaves_the_key_to_the_transaction(shop, locks):
    with shop.database.begin():
        with locks.client() as other, other.lock("k", **options_of(shop)):
            pass
        assert state(shop) == "held"
    assert state(shop) == "released"


@only_alchemy
def test_lock_that_is_lost_after_its_block_is_reported_and_the_commit_is_refused(timed, caplog):
    shop, cluster = timed
    lost = []
    with pytest.raises(holdfast.LockLost), shop.database.begin():  # noqa: PT012 - the commit raises
        grant = take(shop, max_hold=5, on_lost=lost.append)
        shop.book("o")
        cluster.advance_sync(60)
    block_until(lambda: lost == [grant])
    assert (grant.is_lost, state(shop), shop.totals()[1]) == (True, "expired", 0)
    assert "lost the lock on 'k'" in caplog.text


async def commit_as_lease_ends(session, lease):
    """Let the lease seem over from the moment of the commit, when it is too late to refuse that. Return its true deadline."""
    deadline = lease.deadline
    sqlalchemy.event.listen(
        session.sync_session, "after_commit", lambda _: setattr(lease, "deadline", 0.0)
    )
    await session.commit()
    return deadline


@pytest.mark.parametrize(("is_extended", "expected"), [(True, "released"), (False, "expired")])
async def test_lock_whose_lease_seems_over_at_the_commit_is_not_renewed_for_good(
    is_extended, expected
):
    async with Cluster() as cluster:
        hf, session, lost = cluster.connect(ttl=600), AsyncSession(), []
        await session.begin()
        async with hf.lock("k", transaction=session, on_lost=lost.append) as grant:
            lease = hold_of(grant).lease
        other = await hf.lock("other").acquire()
        deadline = await commit_as_lease_ends(session, lease)
        await cluster.settle()
        if is_extended:  # by a response that the loop had not read yet
            lease.deadline = deadline
        await cluster.advance(700)
        assert (describe(await hf.read_lock("k")), bool(lost)) == (expected, not is_extended)
        assert other.is_lost is not is_extended


async def commit_before_a_late_renewal(hf):
    """Commit a transaction that keeps `k` while its lease seems over. Then extend the lease, as an unread response would."""
    session = AsyncSession()
    await session.begin()
    async with hf.lock("k", transaction=session) as grant:
        lease = hold_of(grant).lease
    lease.deadline = await commit_as_lease_ends(session, lease)
    return grant.token


async def test_caller_can_lock_a_key_again_whose_lease_seemed_over_at_its_commit(tmp_path):
    async with holdfast.connect(f"sqlite:///{tmp_path}/locks.db", ttl=600) as hf:
        token = await commit_before_a_late_renewal(hf)
        async with hf.lock("k", wait=30) as grant:
            assert grant.token > token


def test_lock_whose_lease_seemed_over_at_the_commit_ends_with_its_event_loop(tmp_path):
    hf = holdfast.connect(f"sqlite:///{tmp_path}/locks.db", ttl=600)

    async def lock_again():
        async with hf, hf.lock("k", wait=30) as grant:
            return grant.token

    assert asyncio.run(commit_before_a_late_renewal(hf)) < asyncio.run(lock_again())


@only_django
def test_transaction_that_becomes_unobservable_in_the_block_is_reported(shop, caplog):
    with lock(shop):
        transaction.set_autocommit(False, shop.database.alias)
    assert state(shop) == "released"
    assert "ends with its block, before its transaction: autocommit is off" in caplog.text


@both
def test_commit_succeeds_although_the_store_cannot_release_the_key(kind, tmp_path, caplog):
    store_file = tmp_path / "locks.db"
    with open_shop(kind, "sqlite:///:memory:", f"sqlite:///{store_file}") as shop:
        with shop.database.begin():
            take(shop)
            shop.book("o")
            shop.hf.close()
            store_file.write_text("This is no longer a database.")
        assert shop.database.execute("SELECT * FROM orders") == [("o",)]
    assert "'k' may stay held until its lease ends" in caplog.text


# -- taking keys again


@only_django
def test_nested_lock_outside_any_django_transaction_is_refused(shop):
    with lock(shop), pytest.raises(holdfast.NotAcquired):
        take(shop)
    assert state(shop) == "released"


@only_alchemy
def test_end_of_a_nested_block_does_not_free_the_keys_that_the_outer_block_has_borrowed(shop):
    session = shop.database.session()
    session.begin()
    take(shop, "x")
    with lock(shop, ["x", "y"]):
        session.commit()
        take(shop, "y")
        assert {state(shop, key) for key in "xy"} == {"held"}
    assert {state(shop, key) for key in "xy"} == {"released"}


@both
def test_transaction_takes_overlapping_keys_with_fences_that_never_fall(shop):
    with shop.database.begin():
        with lock(shop, "x"):
            take(shop, ["x", "y"])
        take(shop, "z")
        wanted = [("x",), ("z", "x"), ("x", "y", "z", "w"), ("y", "x"), ("x",)]
        grants = [take(shop, keys) for keys in wanted]
        assert [each.keys for each in grants] == wanted
        assert [each.fence_for("x") for each in grants] == [2, 3, 4, 4, 4]
        assert {state(shop, key) for key in "xyzw"} == {"held"}
    assert {state(shop, key) for key in "xyzw"} == {"released"}


@only_alchemy
@pytest.mark.parametrize("earlier", ["x", "xy"])
@pytest.mark.parametrize("begins_again", [False, True])
def test_commit_in_a_block_does_not_free_its_borrowed_keys(shop, earlier, begins_again):
    session = shop.database.session()
    session.begin()
    for key in earlier:
        take(shop, key)
    with lock(shop, ["x", "y"]):
        session.commit()
        assert {state(shop, key) for key in "xy"} == {"held"}
        if begins_again:
            session.begin()
    if begins_again:
        assert {state(shop, key) for key in "xy"} == {"held"}
        session.commit()
    assert {state(shop, key) for key in "xy"} == {"released"}


@both
def test_transaction_keeps_the_key_that_its_nested_reader_took_behind_a_writer(shop):
    def write():
        with shop.hf.lock("k", wait=50) as grant:
            return grant.token

    with shop.database.begin():
        with shop.hf.shared("k") as outer:
            writer = start_waiting(shop, write, "k")
            assert take(shop, "k", mode="shared", wait=50).fence_for("k") == outer.fence
        assert [each.token for each in shop.hf.read_lock("k").holders] == [outer.token]
    assert writer.result(50) > outer.token


@both
def test_shared_keys_keep_their_fence_and_permit_and_cannot_become_exclusive(shop):
    with shop.database.begin():
        first = take(shop, mode="shared")
        assert take(shop, ["k", "j"], mode="shared").fence_for("k") == first.fence
        assert [take(shop, "s", mode="shared", limit=1).fence for _ in "12"] == [None, None]
        assert take(shop, "x").token == take(shop, "x", mode="shared").token
        with pytest.raises(holdfast.NotAcquired, match="exclusive lock before the shared"):
            take(shop)
    assert not any(map(shop.hf.is_locked, "kjsx"))


@both
def test_once_and_locks_of_one_transaction_share_keys(shop):
    with shop.database.begin():
        take(shop, "x")
        shop.define(lock=["x", "y"], wait=0)("o")
        take(shop, ["x", "y"])
        take(shop, "x", transaction=None)
        other = start_waiting(shop, lambda: take(shop, "x", wait=50), "x")
    other.result(50)
    assert (shop.state(), shop.hf.is_locked("y")) == ("done", False)


@both
def test_once_inside_a_block_shares_the_key_of_their_transaction(shop):
    with shop.database.begin():
        with lock(shop):
            shop.define(lock="k", wait=0)("o")
        assert state(shop) == "held"
    assert (shop.state(), state(shop)) == ("done", "released")


@both
@pytest.mark.parametrize("waits", [False, True])
def test_once_that_ends_a_reentered_key_before_its_transaction_logs_an_error(shop, waits, caplog):
    @shop.hf.once("job", lock="k", transaction=waits and options_of(shop)["transaction"])
    def work():
        take(shop, reentrant=True)

    with shop.database.begin():
        work()
        assert shop.hf.is_locked("k") == waits
    assert ("before the transaction" in caplog.text) != waits


@only_alchemy
def test_connection_shares_the_key_that_its_session_took_before_connecting(shop):
    take(shop)  # starts the listeners
    with shop.database.begin(), lock(shop) as first:
        assert take(shop, transaction=shop.database.session.connection()).token == first.token
    assert state(shop) == "released"


@only_alchemy
def test_another_session_of_the_same_thread_is_refused(shop):
    with shop.database.begin(), Session(shop.database.engine) as other, other.begin():
        take(shop)
        for reentrant in (False, True):
            with pytest.raises(holdfast.NotAcquired, match="until an open transaction"):
                take(shop, transaction=other, reentrant=reentrant)
        with pytest.raises(holdfast.NotAcquired, match="until an open transaction"):
            shop.define(lock="k", transaction=other)("o")


@only_alchemy
def test_key_follows_its_session_and_not_the_thread_of_a_pool(shop):
    with ThreadPoolExecutor(1) as pool, Session() as session:
        with session.begin():
            first = pool.submit(take, shop, transaction=session).result(50)
            assert take(shop, transaction=session).token == first.token
            assert pool.submit(take, shop, transaction=None).exception(50).code == "held"
            waiter = pool.submit(take, shop, wait=50)
            block_until(lambda: shop.hf.read_lock("k").queue_length)
        assert waiter.result(50).token > first.token


@only_alchemy
def test_locked_takes_the_session_from_an_argument(shop):
    work = shop.hf.locked("k", transaction="db", on_held="skip")(lambda db=None: "ran")
    assert (work(), state(shop)) == ("ran", "released")
    with Session() as session, session.begin():
        assert (work(session), work(Session()), work(db=session)) == ("ran", None, "ran")
    with pytest.raises(ValueError, match="not an argument"):
        shop.hf.locked("k", transaction="db")(fail)


@only_alchemy
@pytest.mark.parametrize(("method", "after_block"), [("close", "held"), ("remove", "released")])
def test_session_that_has_replaced_a_removed_one_keeps_no_lock_for_a_read(
    shop, method, after_block
):
    scoped = scoped_session(sessionmaker(shop.database.engine))
    scoped.execute(READ)
    with lock(shop, transaction=scoped):
        getattr(scoped, method)()
        gc.collect()
        scoped.execute(READ)
        assert state(shop) == "held"
    assert state(shop) == after_block
    scoped.remove()
    assert state(shop) != "held"


# -- asyncio


@pytest.mark.parametrize("way", ["session", "scoped", "connection"])
@pytest.mark.parametrize("end", ["released", "failed"])
async def test_async_transaction_keeps_its_keys_from_another_task(postgres_url, locks, way, end):
    engine = create_async_engine(
        sqlalchemy.make_url(postgres_url).set(drivername="postgresql+psycopg")
    )
    scoped = async_scoped_session(lambda: AsyncSession(engine), asyncio.current_task)
    async with holdfast.connect(locks.address) as client:

        @client.locked(["k", "j"], wait=50, transaction="db")
        async def work(db):
            return holdfast.current_grant().previous

        async with engine.connect() if way == "connection" else scoped() as owner:
            given = scoped if way == "scoped" else owner
            async with client.lock(["k", "i"], transaction=given):
                await owner.execute(READ)
            await work(given)
            async with client.lock(["j", "i"], transaction=given):
                other = asyncio.create_task(work(AsyncSession(engine)))

            async def is_queued():
                return (await client.read_lock("k")).queue_length

            await until(is_queued)
            if end == "released":
                await owner.commit()
        assert describe(await client.read_lock("i")) == end
        assert (await other).failed == (end == "failed")
    await engine.dispose()


async def test_commit_of_an_async_connection_frees_the_key_without_a_renewal(postgres_url, locks):
    engine = create_async_engine(
        sqlalchemy.make_url(postgres_url).set(drivername="postgresql+psycopg")
    )
    async with holdfast.connect(locks.address, ttl=3600) as client, engine.connect() as connection:
        async with client.lock("k", transaction=connection):
            await connection.execute(READ)
        await connection.commit()
        await until(lambda: client.read_lock("k"), lambda info: describe(info) == "released")
    await engine.dispose()


async def test_cancelled_block_keeps_its_key_until_the_session_closes(locks):
    async with holdfast.connect(locks.address) as client:
        async with AsyncSession() as session:
            await session.begin()
            with suppress(TimeoutError):
                async with asyncio.timeout(None) as limit, client.lock("k", transaction=session):
                    limit.reschedule(0)
                    await asyncio.Event().wait()
            assert await client.is_locked("k")
        assert describe(await client.read_lock("k")) == "failed"


async def test_async_lock_outside_any_django_transaction_ends_with_its_block(locks):
    async with holdfast.connect(locks.address) as client:
        async with client.lock("k", transaction=True):
            assert await client.is_locked("k")
        assert describe(await client.read_lock("k")) == "released"


async def test_block_that_is_cancelled_while_it_releases_borrowed_keys_frees_all_keys():
    async with Cluster() as cluster, AsyncSession() as session:
        client = cluster.connect(ttl=600)

        async def work():
            await session.begin()
            async with client.lock("x", transaction=session):
                pass
            async with client.lock(["x", "y"], transaction=session):
                await session.commit()
                cluster.partition(client)
                has_committed.set()

        has_committed = asyncio.Event()
        worker = asyncio.create_task(work())
        await has_committed.wait()
        await cluster.settle()
        assert set(cluster.held()) == {"x", "y"}
        worker.cancel()
        cluster.heal()
        await cluster.advance(30)
        assert (worker.cancelled(), cluster.held()) == (True, {})


# -- refusals


@both
def test_locked_function_raises_if_its_key_is_held(shop, locks):
    work = shop.hf.locked("k", wait=0, **options_of(shop))(fail)
    with locks.client() as other, other.lock("k"), pytest.raises(holdfast.NotAcquired):
        work()


@only_alchemy
def test_locked_checks_a_given_session_when_it_decorates(shop):
    with pytest.raises(TypeError, match="gives no current Session"):
        shop.hf.locked("k", transaction=shop.database.engine)(fail)
    with Session() as session, session.begin():
        shop.hf.locked("k", transaction=session)(lambda: None)()
        assert state(shop) == "held"


@only_alchemy
@pytest.mark.parametrize(
    "given",
    [
        "db",
        0,
        Session,
        sessionmaker(),
        sqlalchemy.create_engine("sqlite://").connect,
        AsyncSession(),
        lambda: None,
    ],
)
def test_value_without_a_current_session_is_refused_before_the_acquire(shop, given):
    with pytest.raises(TypeError, match="gives no current Session"):
        take(shop, transaction=given)
    assert state(shop) == "unused"


@only_django
def test_unobservable_transaction_is_refused_before_the_acquire(shop, locks):
    async def use_async_client():
        async with holdfast.connect(locks.address) as client:
            with pytest.raises(holdfast.Unsuitable, match="asynchronous inside"):
                await client.lock("k", transaction=True).acquire()
            with pytest.raises(holdfast.Unsuitable, match="asynchronous inside"):
                await client.locked("k", transaction=True)(use_async_client)()

    with shop.database.begin():
        async_to_sync(use_async_client)()
    work = shop.hf.locked("k", transaction=True, on_held="skip")(lambda db: None)
    with Session() as session, session.begin(), pytest.raises(holdfast.Unsuitable, match="'db'"):
        work(session)
    transaction.set_autocommit(False, shop.database.alias)
    with pytest.raises(holdfast.Unsuitable, match="autocommit is off"):
        work(None)
    assert state(shop) == "unused"


@both
def test_complete_is_refused_until_the_commit(shop):
    with lock(shop) as grant:
        with shop.database.begin(), pytest.raises(RuntimeError, match="commit first"):
            grant.complete("done", retain=60)
        grant.complete("done", retain=60)
    assert shop.hf.read_lock("k").closed.by == "done"


WITHOUT_ORM = """
import sys, holdfast, pytest, sqlalchemy
with holdfast.connect_sync("memory://") as hf:
    with hf.lock("k"), hf.lock("j", transaction=False):
        assert not {"holdfast.contrib", "sqlalchemy.orm"} & set(sys.modules)
    with pytest.raises(holdfast.Unsuitable, match="Django is not configured"):
        hf.lock("k", transaction=True).acquire()
    with sqlalchemy.create_engine("sqlite://").begin() as connection:
        with hf.lock("k", transaction=connection):
            pass
        print(hf.is_locked("k"))
    print(hf.is_locked("k"))
"""


@pytest.mark.slow
def test_program_with_only_connections_loads_the_watchers_for_its_first_transaction_lock():
    output = subprocess.check_output([sys.executable, "-c", WITHOUT_ORM], text=True, timeout=50)  # noqa: S603 - our own program
    assert output.split() == ["True", "False"]


def test_connection_of_a_driver_is_refused_with_the_advice_to_commit_under_the_lock(locks):
    with (
        closing(sqlite3.connect(":memory:")) as connection,
        locks.client() as hf,
        pytest.raises(TypeError, match=r"driver's own connection.* commit under the lock"),
    ):
        hf.lock("k", transaction=connection).acquire()
