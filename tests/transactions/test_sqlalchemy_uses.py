"""Tests of plain locks in SQLAlchemy: a transaction keeps the locks under which it writes, and does not commit after a loss."""

from __future__ import annotations

import contextvars
import gc
import weakref
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager

import pytest
from sqlalchemy import JSON, StaticPool, event, func, insert, select, text
from sqlalchemy.ext.asyncio import AsyncSession, create_async_engine
from sqlalchemy.ext.mutable import MutableDict
from sqlalchemy.orm import DeclarativeBase, Mapped, Session, mapped_column

import holdfast
from holdfast.locks.transactions.sqlalchemy import unflushed
from holdfast.locks.transactions.uses import WatchedUse
from holdfast.testing import Cluster
from holdfast_ledger import Ledger
from kit.mysql import to_sqlalchemy_url
from kit.waiting import until

from .test_transaction_ends import open_engine, with_driver
from .test_transaction_locks import describe


class Base(DeclarativeBase):
    pass


class Account(Base):
    __tablename__ = "kept_accounts"
    id: Mapped[int] = mapped_column(primary_key=True)
    balance: Mapped[int] = mapped_column(default=0)
    notes: Mapped[dict] = mapped_column(MutableDict.as_mutable(JSON), default=dict)


INSERT = insert(Account).values(id=2)
COUNT = select(func.count(Account.id))
MODES = ["create_savepoint", "rollback_only"]

CHANGES = {
    "statement": lambda session, account: session.execute(INSERT),
    "added": lambda session, account: session.add(Account(id=2)),
    "changed": lambda session, account: setattr(account, "balance", 10),
    "changed in place": lambda session, account: account.notes.update(seen=True),
    "deleted": lambda session, account: session.delete(account),
}
each_change = pytest.mark.parametrize("change", CHANGES.values(), ids=CHANGES)
each_driver = pytest.mark.parametrize("driver", ["asyncpg", "psycopg"])


@contextmanager
def open_bank(url, **options):
    with open_engine(url, **options) as engine:
        Base.metadata.create_all(engine)
        with engine.begin() as connection:
            connection.execute(insert(Account).values(id=1))
        yield engine


@pytest.fixture
def engine():
    """Yield a database in memory. It has one connection, so a later commit would store whatever was left in that."""
    options = {"check_same_thread": False, "autocommit": False}
    with open_bank("sqlite://", poolclass=StaticPool, connect_args=options) as engine:
        yield engine


@pytest.fixture
def cluster():
    with Cluster() as cluster:
        yield cluster


@pytest.fixture
def hf(cluster):
    return cluster.connect_sync(ttl=600)


@pytest.fixture
def session(hf, engine):
    with Session(engine, autoflush=False) as session:
        yield session


@pytest.fixture
def lose(cluster):
    """Return a function that loses a lock with `max_hold=5`."""

    def run(grant):
        cluster.advance_sync(60)
        assert grant.is_lost

    return run


def state(hf, key="k"):
    return describe(hf.read_lock(key))


def count_after_commit(engine):
    with engine.begin() as connection:
        return connection.scalar(COUNT)


def run_elsewhere(function, *arguments):
    with ThreadPoolExecutor(1) as pool:
        return pool.submit(function, *arguments).result(50)


# -- what keeps a lock


@each_change
@pytest.mark.parametrize(
    ("end", "outcome"), [("commit", "released"), ("rollback", "failed"), ("close", "failed")]
)
def test_change_under_a_lock_keeps_it_until_the_session_ends(hf, session, change, end, outcome):
    account = session.get(Account, 1)
    with hf.lock("k"):
        change(session, account)
    assert state(hf) == "held"
    getattr(session, end)()
    assert state(hf) == outcome


@each_change
def test_change_from_before_the_lock_keeps_nothing(hf, session, change):
    change(session, session.get(Account, 1))
    with hf.lock("k"):
        session.scalar(COUNT)
    assert state(hf) == "released"


@each_change
def test_further_change_of_a_changed_object_keeps_the_lock(hf, session, change):
    account = session.get(Account, 1)
    account.notes["earlier"] = True
    with hf.lock("k"):
        change(session, account)
    assert state(hf) == "held"


def test_object_that_is_changed_outside_any_transaction_keeps_the_lock(hf, engine):
    with Session(engine, expire_on_commit=False) as session:
        account = session.get(Account, 1)
        session.commit()
        with hf.lock("k"):
            account.balance = 10
        assert state(hf) == "held"


@pytest.mark.parametrize("change", ["added", "changed"])
def test_session_that_another_thread_began_keeps_the_lock(hf, session, change):
    run_elsewhere(session.scalar, COUNT)
    with hf.lock("k"):
        CHANGES[change](session, session.get(Account, 1) if change == "changed" else None)
    assert state(hf) == "held"
    run_elsewhere(session.commit)
    assert state(hf) == "released"


@pytest.mark.parametrize(("has_context", "outcome"), [(True, "held"), (False, "released")])
def test_write_of_another_thread_counts_only_in_the_context_of_the_block(
    hf, session, has_context, outcome
):
    with hf.lock("k"):
        context = contextvars.copy_context() if has_context else contextvars.Context()
        run_elsewhere(context.run, session.execute, INSERT)
    assert state(hf) == outcome


def test_read_after_a_commit_in_the_block_keeps_nothing(hf, session):
    with hf.lock("k"):
        session.add(account := Account(id=2))
        session.commit()
        assert account.balance == 0
    assert state(hf) == "released"


def test_write_of_a_connection_keeps_the_lock_and_a_read_does_not(hf, engine):
    with engine.begin() as connection:
        with hf.lock("k"):
            connection.execute(INSERT)
        with hf.lock("read"):
            connection.scalar(COUNT)
            connection.scalar(select(func.hex(1)))  # its text does not tell
        assert (state(hf), state(hf, "read")) == ("held", "released")
    assert state(hf) == "released"


def test_write_in_autocommit_mode_keeps_nothing(hf):
    with open_bank("sqlite://", isolation_level="AUTOCOMMIT") as engine, Session(engine) as session:
        with hf.lock("k"):
            session.execute(INSERT)
        assert state(hf) == "released"


@pytest.mark.parametrize(
    ("call", "outcome"), [("delete_accounts", "held"), ("version", "released")]
)
def test_postgresql_is_asked_whether_a_function_has_written(hf, postgres_url, call, outcome):
    define = (
        "CREATE FUNCTION delete_accounts() RETURNS void LANGUAGE sql AS 'DELETE FROM kept_accounts'"
    )
    with open_bank(postgres_url) as engine, Session(engine) as session:
        session.execute(text(define))
        session.commit()
        with hf.lock("k"):
            session.execute(select(getattr(func, call)()))
        assert state(hf) == outcome


def test_statements_of_the_store_and_the_ledger_keep_nothing(tmp_path, monkeypatch):
    kept = []
    monkeypatch.setattr(WatchedUse, "keep_for", kept.append)
    with holdfast.connect_sync(f"sqlite:///{tmp_path}/locks.db") as hf, hf.lock("k"):
        Ledger(tmp_path / "ledger.db").close()
        hf.once("other", transaction=False)(lambda: 1)()
    assert kept == []


def test_loop_over_many_unflushed_objects_copies_a_bounded_number(hf, session, monkeypatch):
    copied, flatten = [], unflushed._flatten
    monkeypatch.setattr(unflushed, "COPIED_OBJECTS_MAX", 200)
    monkeypatch.setattr(unflushed, "_flatten", lambda each: copied.append(0) or flatten(each))
    for number in range(2, 102):
        with hf.lock(f"k{number}"):
            session.add(Account(id=number))
    assert len(copied) < 600
    assert state(hf, "k101") == "held"

    session.flush()
    with hf.lock("k"):
        session.scalar(COUNT)
    assert state(hf) == "released"


def test_long_lock_keeps_no_finished_session_alive(hf, engine):
    with hf.lock("k"):
        with Session(engine) as session:
            session.add(Account(id=2))
            session.commit()
        reference = weakref.ref(session)
        del session
        gc.collect()
        assert reference() is None


@each_driver
async def test_asynchronous_session_and_connection_keep_the_lock(postgres_url, driver):
    with open_bank(postgres_url):
        engine = create_async_engine(with_driver(postgres_url, driver))
    async with Cluster() as cluster:
        hf = cluster.connect(ttl=600)
        async with AsyncSession(engine) as session:
            async with hf.lock("k"):
                (await session.get(Account, 1)).balance += 10
            assert await hf.is_locked("k")
            await session.commit()
            assert not await hf.is_locked("k")
        async with engine.begin() as connection:
            async with hf.lock("k"):
                await connection.execute(INSERT)
            assert await hf.is_locked("k")
        assert not await hf.is_locked("k")
        async with engine.execution_options(isolation_level="AUTOCOMMIT").connect() as connection:
            async with hf.lock("k"):
                await connection.execute(insert(Account).values(id=3))
            assert not await hf.is_locked("k")
    await engine.dispose()


async def test_blocking_session_keeps_the_lock_of_an_asynchronous_client(engine):
    async with Cluster() as cluster:
        hf = cluster.connect(ttl=600)
        with Session(engine) as session:
            async with hf.lock("k"):
                session.execute(INSERT)
            assert await hf.is_locked("k")
            session.commit()
        await cluster.settle()
        assert not await hf.is_locked("k")


# -- sessions on a connection of the caller


@pytest.fixture
def outer(hf, engine):
    """Yield the connection of a fixture that rolls back at the end."""
    with engine.connect() as connection:
        connection.begin()
        yield connection


@pytest.mark.parametrize("mode", MODES)
@pytest.mark.parametrize("end", ["commit", "rollback", "close"])
def test_session_on_a_connection_of_the_caller_ends_a_plain_lock(hf, outer, mode, end):
    with Session(outer, join_transaction_mode=mode) as session:
        with hf.lock("k"):
            session.execute(INSERT)
        assert state(hf) == "held"
        getattr(session, end)()
        assert state(hf) != "held"


def test_session_that_is_routed_to_a_connection_ends_a_plain_lock(hf, outer):
    class Routed(Session):
        def get_bind(self, *_, **__):
            return outer

    with Routed() as session:
        with hf.lock("k"):
            session.execute(INSERT)
        session.commit()
        assert state(hf) == "released"


def test_named_session_still_keeps_its_lock_for_the_connection_of_the_caller(hf, outer):
    with Session(outer) as session:
        with hf.lock("k", transaction=session):
            session.execute(INSERT)
        session.commit()
    assert state(hf) == "held"
    outer.rollback()
    assert state(hf) == "failed"


def test_write_counts_for_the_session_that_made_it_on_a_shared_connection(hf, outer):
    with Session(outer) as first, Session(outer) as second:
        first.scalar(COUNT)
        second.scalar(COUNT)
        with hf.lock("k"):
            first.execute(INSERT)
        second.commit()
        assert state(hf) == "held"
        first.commit()
        assert state(hf) == "released"


@pytest.mark.parametrize("end", ["commit", "rollback"])
def test_session_that_is_left_open_keeps_nothing_after_its_connection(hf, outer, end):
    session = Session(outer)
    with hf.lock("k"):
        session.execute(INSERT)
    getattr(outer, end)()
    outer.close()
    assert state(hf) != "held"


# -- a commit after a loss


@pytest.mark.parametrize("change", ["statement", "added"])
@pytest.mark.parametrize("is_named", [False, True])
def test_session_does_not_commit_after_a_loss(hf, engine, session, lose, change, is_named):
    with hf.lock("k", max_hold=5, **{"transaction": session} if is_named else {}) as grant:
        CHANGES[change](session, None)
    lose(grant)
    for _ in range(2):
        with pytest.raises(holdfast.LockLost, match="before its transaction committed"):
            session.commit()
    assert count_after_commit(engine) == 1

    session.rollback()
    session.add(Account(id=3))
    session.commit()
    assert session.scalars(select(Account.id)).all() == [1, 3]


@pytest.mark.parametrize("change", ["statement", "added"])
@pytest.mark.parametrize("is_named", [False, True])
def test_commit_inside_a_lost_block_is_refused(hf, engine, session, lose, change, is_named):
    options = {"transaction": session} if is_named else {}
    with pytest.raises(holdfast.LockLost), hf.lock("k", max_hold=5, **options) as grant:  # noqa: PT012 - the block raises too
        lose(grant)
        CHANGES[change](session, None)
        with pytest.raises(holdfast.LockLost):
            session.commit()
    session.close()
    assert count_after_commit(engine) == 1


def test_loss_during_the_last_flush_refuses_the_commit(hf, engine, session, lose):
    with hf.lock("k", max_hold=5) as grant:
        session.add(Account(id=2))
    event.listen(session, "after_flush", lambda *_: lose(grant), once=True)
    with pytest.raises(holdfast.LockLost):
        session.commit()
    session.rollback()
    assert (session.scalar(COUNT), count_after_commit(engine)) == (1, 1)


def test_savepoint_is_released_after_a_loss_and_the_commit_is_refused(hf, engine, session, lose):
    with hf.lock("k", max_hold=5) as grant:
        session.execute(INSERT)
    lose(grant)
    with session.begin_nested():
        session.add(Account(id=3))
    session.begin_nested()
    with pytest.raises(holdfast.LockLost):
        session.get_transaction().commit()
    session.rollback()
    assert count_after_commit(engine) == 1


@pytest.mark.parametrize("is_named", [False, True])
def test_connection_does_not_commit_after_a_loss(hf, engine, lose, is_named):
    with engine.connect() as connection:
        with hf.lock("k", max_hold=5, **{"transaction": connection} if is_named else {}) as grant:
            connection.execute(INSERT)
        lose(grant)
        with pytest.raises(holdfast.LockLost):
            connection.commit()
        connection.rollback()
        connection.execute(insert(Account).values(id=3))
        connection.commit()
        assert connection.scalars(select(Account.id)).all() == [1, 3]


def test_connection_whose_rollback_fails_is_discarded(hf, tmp_path, lose, monkeypatch):
    with open_bank(f"sqlite:///{tmp_path}/bank.db") as engine:
        with engine.connect() as connection, monkeypatch.context() as patch:
            with hf.lock("k", max_hold=5) as grant:
                connection.execute(INSERT)
            lose(grant)
            patch.setattr(engine.dialect, "do_rollback", lambda _: 1 / 0)
            with pytest.raises(holdfast.LockLost):
                connection.commit()
            assert connection.invalidated
        assert count_after_commit(engine) == 1


@pytest.mark.parametrize("mode", MODES)
def test_caller_cannot_commit_the_rows_of_a_refused_session(hf, engine, outer, lose, mode):
    with Session(outer, join_transaction_mode=mode) as session:
        with hf.lock("k", max_hold=5) as grant:
            session.execute(INSERT)
        lose(grant)
        with pytest.raises(holdfast.LockLost):
            session.commit()
    if mode == "create_savepoint":
        outer.commit()
    else:
        with pytest.raises(holdfast.LockLost):
            outer.commit()
    assert count_after_commit(engine) == 1


def test_loss_of_a_lock_whose_block_only_read_refuses_nothing(hf, engine, session, lose):
    session.execute(INSERT)
    with pytest.raises(holdfast.LockLost), hf.lock("k", max_hold=5) as grant:  # noqa: PT012 - the block's end raises
        session.scalar(COUNT)
        lose(grant)
        session.commit()
    assert count_after_commit(engine) == 2


@pytest.mark.parametrize("step", ["prepare", "commit"])
def test_transaction_in_two_phases_does_not_commit_after_a_loss(hf, mariadb_url, lose, step):
    with open_bank(to_sqlalchemy_url(mariadb_url)) as engine:
        with engine.connect() as connection:
            transaction = connection.begin_twophase()
            with hf.lock("k", max_hold=5) as grant:
                connection.execute(INSERT)
            lose(grant)
            with pytest.raises(holdfast.LockLost):
                getattr(transaction, step)()
        assert count_after_commit(engine) == 1


@each_driver
@pytest.mark.parametrize("kind", ["session", "connection"])
async def test_asynchronous_commit_after_a_loss_leaves_a_clean_pool(postgres_url, driver, kind):
    with open_bank(postgres_url):
        engine = create_async_engine(with_driver(postgres_url, driver), pool_size=1, max_overflow=0)
    async with Cluster() as cluster:
        hf = cluster.connect(ttl=600)
        async with AsyncSession(engine) if kind == "session" else engine.connect() as owner:
            async with hf.lock("k", max_hold=5) as grant:
                await owner.execute(INSERT)
            await cluster.advance(60)
            await until(lambda: grant.is_lost)
            with pytest.raises(holdfast.LockLost):
                await owner.commit()
        async with engine.begin() as connection:
            assert await connection.scalar(COUNT) == 1
    await engine.dispose()
