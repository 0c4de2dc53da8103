"""Tests that every form of a plain lock lasts until its writes are committed, and that the waits which this causes end."""

from __future__ import annotations

import asyncio
import contextvars
import gc
import subprocess
import sys
import weakref
from concurrent.futures import ThreadPoolExecutor

import pytest
import sqlalchemy
from sqlalchemy.ext.asyncio import AsyncSession, create_async_engine
from sqlalchemy.orm import Session

import holdfast
from holdfast.contrib.mutex import Mutex
from holdfast.locks.acquiring import transaction_waits
from holdfast.locks.transactions import uses
from holdfast.locks.transactions.watched_locks import WatchedLock
from kit.waiting import block_until, until

from .test_transactions import both, only_alchemy, only_django, open_shop, rolled_back

WRITE = sqlalchemy.text("INSERT INTO rows VALUES (1)")


@pytest.fixture
def shop(kind, locks):
    with open_shop(kind, "sqlite:///:memory:", locks.address) as made:
        yield made


@pytest.fixture
def engine(tmp_path):
    made = sqlalchemy.create_engine(f"sqlite:///{tmp_path}/shop.db")
    with made.begin() as connection:
        connection.exec_driver_sql("CREATE TABLE rows (id INTEGER)")
    yield made
    made.dispose()


def in_block(hf, work, **options):
    with hf.lock("k", **options):
        work()


def in_function(hf, work, **options):
    hf.locked("k", **options)(work)()


def in_reader(hf, work, **options):
    with hf.shared("k", **options):
        work()


def in_acquire(hf, work, **options):
    lock = hf.lock("k", **options)
    lock.acquire()
    work()
    lock.release()


def by_key(hf, work, **options):
    assert hf.acquire_lock("k", **options)
    work()
    assert hf.release_lock("k")


def released_on_another_thread(hf, work, **options):
    assert hf.acquire_lock("k", **options)
    work()
    with ThreadPoolExecutor(1) as pool:
        assert pool.submit(hf.release_lock, "k").result(60)


every_form = pytest.mark.parametrize(
    "run", [in_block, in_function, in_reader, in_acquire, by_key, released_on_another_thread]
)


@both
@every_form
def test_lock_that_has_written_lasts_until_the_commit_and_is_joined_meanwhile(shop, run):
    with shop.database.begin():
        run(shop.hf, lambda: shop.book("first"))
        (holder,) = shop.hf.read_lock("k").holders
        run(shop.hf, lambda: shop.book("second"))
        assert [each.token for each in shop.hf.read_lock("k").holders] == [holder.token]
        assert not shop.in_other_thread(lambda: shop.hf.acquire_lock("k")).result(60)
    assert not shop.hf.is_locked("k")


@both
@every_form
def test_lock_that_has_only_read_or_opts_out_ends_with_its_block(shop, run):
    with shop.database.begin():
        shop.book("before the lock")
        run(shop.hf, lambda: shop.database.execute("SELECT * FROM orders"))
        assert not shop.hf.is_locked("k")
        run(shop.hf, lambda: shop.book("o"), transaction=False)
        assert not shop.hf.is_locked("k")


@both
def test_permit_and_mutex_end_with_their_blocks(shop):
    with shop.database.begin():
        with shop.hf.semaphore("permits", 2), Mutex(shop.hf, "mutex"):
            shop.book("o")
        assert not shop.hf.is_locked("permits")
        assert not shop.hf.is_locked("mutex")


@only_django
def test_acquire_lock_names_no_transaction(shop):
    with pytest.raises(TypeError, match="only transaction=False"):
        shop.hf.acquire_lock("k", transaction=True)


@both
def test_transaction_takes_the_keys_of_one_kept_lock_in_nested_blocks(shop):
    with shop.database.begin():
        with shop.hf.lock(["a", "b"]):
            shop.book("o")
        with shop.hf.lock("a"), shop.hf.lock("b"):
            assert shop.hf.acquire_lock("a") is False
    assert not shop.hf.is_locked("a")


@both
def test_completion_is_refused_until_the_writes_under_it_are_committed(shop):
    with shop.hf.lock("k") as grant:
        with shop.database.begin():
            shop.book("o")
            with pytest.raises(RuntimeError, match="commit first"):
                grant.complete("done", retain=60)
        grant.complete("done", retain=60)
    assert shop.hf.read_lock("k").closed.by == "done"


@both
def test_lock_that_was_left_to_run_out_does_not_stop_later_transactions(shop):
    grant = shop.hf.lock("k").acquire()
    shop.hf.force_release("k", reason="test", operator="test")
    block_until(lambda: grant.is_lost)
    with shop.database.begin():
        shop.book("o")
    assert len(shop.database.execute("SELECT * FROM orders")) == 1


@both
def test_transaction_that_has_read_under_a_lost_acquire_does_not_commit(shop):
    assert shop.hf.acquire_lock("k")
    grant = shop.hf.grant_of("k")

    def work():
        with shop.database.begin():
            shop.database.execute("SELECT * FROM orders")
            shop.hf.force_release("k", reason="test", operator="test")
            block_until(lambda: grant.is_lost)
            shop.book("o")
            shop.book("p")

    with pytest.raises(holdfast.LockLost, match="before its transaction committed"):
        work()
    shop.hf.release_lock("k")
    assert shop.database.execute("SELECT * FROM orders") == []


class TestLossBeforeTheBlock:
    """The reload of a session's objects comes between the grant and the block, and may take long."""

    @pytest.fixture
    def lost_tokens(self, monkeypatch):
        tokens = []

        def lose_the_first_lock(use):
            if not tokens:
                tokens.append(use.hold.token)
                use.hold.lease.deadline = 0.0

        monkeypatch.setattr(WatchedLock, "_reload_objects", lose_the_first_lock)
        return tokens

    def test_blocking_caller_acquires_again(self, locks, lost_tokens):
        with locks.client() as hf, hf.lock("k", wait=60) as grant:
            assert (grant.is_lost, [grant.token] > lost_tokens) == (False, True)

    @pytest.mark.usefixtures("lost_tokens")
    async def test_asynchronous_block_does_not_begin(self, locks):
        async with holdfast.connect(locks.address) as hf:
            with pytest.raises(holdfast.LockLost, match="before its body began"):
                async with hf.lock("k"):
                    pytest.fail("the block has begun without its lock")


class TestEndlessWaits:
    @pytest.fixture(autouse=True)
    def _shorten_the_limit(self, monkeypatch):
        monkeypatch.setattr(transaction_waits, "KEEPING_WAIT_SECONDS", 0.01)

    @both
    @pytest.mark.parametrize("run", [in_block, by_key])
    def test_transaction_that_keeps_a_key_gets_an_error(self, shop, locks, run):
        with locks.client() as other, other.lock("k"), rolled_back(shop.database.begin()):
            with shop.hf.lock("first"):
                shop.book("o")
            with pytest.raises(holdfast.Deadlock, match="open transaction keeps 'first'"):
                run(shop.hf, lambda: None, wait=None)
        assert not shop.hf.is_locked("first")

    @both
    def test_caller_whose_transaction_has_ended_waits_without_limit(self, shop, locks):
        with shop.database.begin(), shop.hf.lock("first"):
            shop.book("o")

        def release_when_the_wait_is_seen(other):
            block_until(lambda: other.read_lock("k").waiters)
            other.release_lock("k")

        with locks.client() as other, ThreadPoolExecutor(1) as pool:
            assert other.acquire_lock("k")
            releasing = pool.submit(release_when_the_wait_is_seen, other)
            assert shop.hf.acquire_lock("k", wait=None)
            releasing.result(60)

    @only_alchemy
    @pytest.mark.parametrize("wait", [0, None])
    def test_request_behind_a_fixtures_transaction_is_told_the_cause(self, shop, wait):
        with rolled_back(shop.database.begin()):
            in_block(shop.hf, lambda: shop.book("o"))
            request = shop.in_other_thread(lambda: in_block(shop.hf, lambda: None, wait=wait))
            with pytest.raises(holdfast.NotAcquired, match="kept by an open transaction"):
                request.result(60)


class TestAsynchronous:
    @pytest.fixture
    async def session(self, postgres_url):
        other = create_async_engine(
            sqlalchemy.make_url(postgres_url).set(drivername="postgresql+asyncpg")
        )
        async with other.begin() as connection:
            await connection.exec_driver_sql("CREATE TABLE rows (id INTEGER)")
        async with AsyncSession(other) as made:
            yield made
        await other.dispose()

    @pytest.mark.needs("postgres_server")
    @pytest.mark.parametrize("way", ["direct", "gather", "to_thread"])
    async def test_acquire_in_any_task_or_thread_covers_the_writes_of_its_caller(
        self, locks, session, way
    ):
        async with holdfast.connect(locks.address) as hf:
            with locks.client() as blocking:
                if way == "to_thread":
                    assert await asyncio.to_thread(blocking.acquire_lock, "k")
                else:
                    acquiring = hf.acquire_lock("k")
                    assert await (asyncio.gather(acquiring) if way == "gather" else acquiring)
                await session.execute(WRITE)
                assert (
                    blocking.release_lock("k") if way == "to_thread" else await hf.release_lock("k")
                )
                assert await hf.is_locked("k")
                await session.commit()
                assert not await hf.is_locked("k")

    async def test_blocking_session_on_another_thread_keeps_an_asynchronous_lock(
        self, locks, engine, caplog
    ):
        async with holdfast.connect(locks.address) as hf:
            with locks.client() as observer, Session(engine) as session:
                async with hf.lock("k"):
                    await asyncio.to_thread(session.execute, WRITE)
                assert observer.is_locked("k")
                await asyncio.to_thread(session.commit)
                await until(lambda: not observer.is_locked("k"))
        assert caplog.text == ""


class TestMemory:
    def test_context_lists_a_bounded_number_of_ended_uses_and_every_open_one(self, locks):
        def work(hf):
            for number in range(5 * uses.ENDED_USES_MAX):
                assert hf.acquire_lock(f"k{number}")
                assert number < 2 or hf.release_lock(f"k{number - 1}")
            return len(uses._list_from(uses._newest.get())), uses.list_open_uses()

        with locks.client() as hf:
            count, still_open = contextvars.Context().run(work, hf)
        assert count < 2 * uses.ENDED_USES_MAX
        assert [each.keys for each in still_open] == [(f"k{5 * uses.ENDED_USES_MAX - 1}",), ("k0",)]

    def test_session_that_is_dropped_frees_its_key(self, locks, engine):
        with locks.client() as hf:
            session = Session(engine)
            with hf.lock("k"):
                session.execute(WRITE)
            assert hf.is_locked("k")
            reference = weakref.ref(session)
            del session
            gc.collect()
            assert reference() is None
            block_until(lambda: not hf.is_locked("k"))


def test_session_that_is_never_committed_is_named_in_the_log(holdfast_cluster, engine, caplog):
    hf = holdfast_cluster.connect_sync()
    with Session(engine) as session:
        with hf.lock("k"):
            session.execute(WRITE)
        holdfast_cluster.advance_sync(60)
        assert "'k' is not finished and stays held" in caplog.text
        assert "transaction=False" in caplog.text


@pytest.mark.slow
def test_program_without_a_framework_loads_none_of_this():
    program = (
        "import sys, holdfast\n"
        "with holdfast.connect_sync('memory://') as hf, hf.lock('k'):\n"
        "    print([it for it in sys.modules if it.startswith(('django', 'sqlalchemy', 'holdfast.locks.transactions'))])"
    )
    ran = subprocess.run(  # noqa: S603 - a constant program
        [sys.executable, "-c", program], capture_output=True, text=True, check=True
    )
    assert ran.stdout == "[]\n"
