"""Tests of handlers that write in SQLAlchemy transactions which `transaction=` does not name."""

from __future__ import annotations

import asyncio
import contextvars
import gc
import subprocess
import sys
import weakref
from concurrent.futures import ThreadPoolExecutor
from contextlib import nullcontext, suppress

import pytest
from celery import Celery
from sqlalchemy import event, exc, make_url, text
from sqlalchemy.ext.asyncio import AsyncSession, create_async_engine
from sqlalchemy.orm import DeclarativeBase, Mapped, Session, mapped_column

import holdfast
from holdfast.contrib.celery import OnceTask, client_of
from holdfast.testing import UnsafeHandler
from kit.mysql import to_sqlalchemy_url
from kit.waiting import block_until
from testing.fake_shop import OnceShop, PaymentShop

from .test_selected_sessions import COUNT, CREATE, INSERT, hf, read_state, scoped
from .test_transactions import describe_state

__all__ = ["hf", "scoped"]

ENDS = pytest.mark.parametrize(("end", "state"), [("commit", "done"), ("rollback", "in_doubt")])


class Base(DeclarativeBase):
    pass


class Order(Base):
    __tablename__ = "orders"
    id: Mapped[int] = mapped_column(primary_key=True)
    status: Mapped[str] = mapped_column(default="new")


@pytest.fixture
def engine(scoped):
    made = scoped.get_bind()
    Base.metadata.create_all(made)
    with Session(made) as session, session.begin():
        session.add(Order(id=1))
    return made


@pytest.fixture
def outside_pytest(monkeypatch):
    """Return a function that hides the test run, whose variable pytest sets again for each phase."""
    return lambda: monkeypatch.delenv("PYTEST_CURRENT_TEST")


def elsewhere(function, *arguments):
    with ThreadPoolExecutor(1) as pool:
        return pool.submit(function, *arguments).result()


def define(hf, work, key="k", **options):
    """Return a handler that calls `work` with its arguments, and whose result counts its runs."""
    runs = []

    def run(given: object = None) -> int:
        runs.append(work() if given is None else work(given))
        return len(runs)

    return hf.once(key, **{"payload": (), "wait": 0} | options)(run)


CHANGES = {
    "statement": lambda session, _: session.execute(INSERT),
    "add": lambda session, _: session.add(Order(id=2)),
    "attribute": lambda _, order: setattr(order, "status", "sent"),
    "delete": lambda session, order: session.delete(order),
}


@ENDS
@pytest.mark.parametrize("change", CHANGES)
@pytest.mark.parametrize("begun", ["here", "elsewhere, with its object", "elsewhere, given"])
def test_result_waits_for_the_session_that_the_handler_has_changed(
    hf, engine, begun, change, end, state
):
    with Session(engine) as session:
        order = session.get(Order, 1) if begun == "here" else elsewhere(session.get, Order, 1)
        given = {"here": None, "elsewhere, with its object": order}.get(begun, session)
        handler = define(hf, lambda *_: CHANGES[change](session, order))
        assert (handler(given), handler(given), read_state(hf)) == (1, 1, "held")
        getattr(session, end)()
        assert read_state(hf) == state


@pytest.mark.parametrize("change", ["statement", "add"])
def test_result_waits_for_a_hidden_session_that_another_thread_has_begun(hf, engine, change):
    with Session(engine) as session:
        elsewhere(session.connection)
        define(hf, lambda: CHANGES[change](session, None))()
        assert read_state(hf) == "held"
        elsewhere(session.commit)
        assert read_state(hf) == "done"


@pytest.mark.parametrize("work", ["nothing", "read", "commit and read", "rolled back savepoint"])
def test_handler_that_leaves_no_write_is_done_at_once(hf, engine, work):
    def run():
        if work == "commit and read":
            session.commit()
        if work == "rolled back savepoint":
            savepoint = session.begin_nested()
            session.execute(INSERT)
            savepoint.rollback()
        if work != "nothing":
            session.scalar(COUNT)

    with Session(engine) as session:
        session.execute(INSERT)
        if work == "nothing":
            session.add(Order(id=2))
        define(hf, run)()
        assert read_state(hf) == "done"


def test_handler_with_the_option_false_is_done_at_once(hf, scoped):
    define(hf, lambda: scoped.execute(INSERT), transaction=False)()
    assert read_state(hf) == "done"


def test_write_in_autocommit_mode_is_done_at_once(hf, engine):
    with engine.connect().execution_options(isolation_level="AUTOCOMMIT") as connection:
        define(hf, lambda: connection.execute(INSERT))()
        assert read_state(hf) == "done"


def test_caught_error_of_a_flush_leaves_the_key_in_doubt(hf, engine, caplog):
    def run():
        session.execute(INSERT)
        session.add(Order(id=1))
        with suppress(exc.IntegrityError):
            session.flush()

    with Session(engine) as session:
        define(hf, run)()
    assert read_state(hf) == "in_doubt"
    assert "stays in doubt" in caplog.text


def test_result_waits_for_a_second_session_beside_the_named_one(hf, engine):
    with Session(engine) as named, Session(engine) as other:
        with named.begin():
            define(hf, lambda: other.add(Order(id=2)), transaction=named)()
        assert read_state(hf) == "held"
        other.commit()
        assert read_state(hf) == "done"


@ENDS
def test_outer_handler_waits_for_the_writes_of_an_inner_one(hf, scoped, end, state):
    define(hf, define(hf, lambda: scoped.execute(INSERT), "inner"))()
    getattr(scoped, end)()
    assert (read_state(hf), read_state(hf, "inner")) == (state, state)


def test_lookup_that_finds_the_uncommitted_row_of_a_failed_call_waits_for_it(hf, scoped):
    def fail():
        scoped.execute(INSERT)
        raise LookupError

    handler = define(hf, fail, recover=lambda given: scoped.scalar(COUNT), verify=False)
    with pytest.raises(LookupError):
        handler()
    assert (read_state(hf), handler(), read_state(hf)) == ("held", 1, "held")
    scoped.rollback()
    assert read_state(hf) == "in_doubt"


def test_duplicate_in_another_transaction_does_not_get_the_uncommitted_result(hf, engine):
    handler = define(hf, lambda session: session.add(Order(id=2)))
    with Session(engine) as first, Session(engine) as second:
        handler(first)
        with pytest.raises(holdfast.NotAcquired):
            handler(second)
        with pytest.raises(holdfast.NotAcquired):
            elsewhere(handler, second)


def test_later_request_of_a_pools_thread_does_not_get_the_uncommitted_result(hf, engine):
    with Session(engine) as session:
        handler = define(hf, lambda: session.add(Order(id=2)))
        contextvars.Context().run(handler)
        with pytest.raises(holdfast.NotAcquired):
            contextvars.Context().run(handler)


def test_forgotten_session_is_collected_although_a_context_of_the_handler_lives_on(hf, engine):
    def run():
        session = Session(engine)
        session.add(Order(id=2))
        found.extend((weakref.ref(session), contextvars.copy_context()))

    found = []
    define(hf, run)()
    gc.collect()
    assert found[0]() is None
    block_until(lambda: read_state(hf) == "in_doubt")


# -- connections


@ENDS
def test_result_is_decided_when_a_connection_that_stays_open_ends_its_transaction(
    hf, engine, end, state
):
    with engine.connect() as connection:
        handler = define(hf, lambda: connection.execute(INSERT).close())
        assert (handler(), handler(), read_state(hf)) == (1, 1, "held")
        getattr(connection, end)()
        assert read_state(hf) == state


def test_result_is_stored_although_the_program_keeps_the_committed_transaction(hf, engine):
    with engine.connect() as connection:
        transaction = connection.begin()
        define(hf, lambda: connection.execute(INSERT))()
        transaction.commit()
        block_until(lambda: read_state(hf) != "held")
        assert read_state(hf) == "done"


def test_commit_that_a_later_listener_prevents_stores_no_result(hf, engine):
    def refuse(_):
        raise LookupError

    with engine.connect() as connection:
        define(hf, lambda: connection.execute(INSERT))()
        event.listen(connection, "commit", refuse)
        with suppress(LookupError):
            connection.commit()
        connection.rollback()
        gc.collect()
    block_until(lambda: read_state(hf) != "held")
    assert read_state(hf) == "in_doubt"


PROGRAM_WITHOUT_THE_ORM = """
import sys, holdfast, sqlalchemy
with holdfast.connect_sync("memory://") as hf, sqlalchemy.create_engine("sqlite://").connect() as connection:
    connection.exec_driver_sql("CREATE TABLE notes (id int)")
    hf.once("k")(lambda: connection.exec_driver_sql("INSERT INTO notes VALUES (1)").rowcount)()
    connection.rollback()
    print(hf.read_lock("k").closed.by, "sqlalchemy.orm" in sys.modules)
"""


@pytest.mark.slow
def test_result_waits_in_a_program_that_does_not_import_the_orm():
    output = subprocess.check_output([sys.executable, "-c", PROGRAM_WITHOUT_THE_ORM], text=True)  # noqa: S603 - a constant
    assert output.split() == ["in_doubt", "False"]


@pytest.mark.parametrize("commits", [False, True])
def test_payment_is_refused_only_if_book_leaves_a_connection_uncommitted(hf, engine, commits):
    def book(_: holdfast.Paid) -> None:
        if not connection.scalar(COUNT):
            connection.execute(INSERT)
        if commits:
            connection.commit()

    pay = hf.payment("k", find=None, book=book, resend_for=0)(lambda: holdfast.Paid("id"))
    with engine.connect() as connection:
        if commits:
            pay()
        for _ in range(0 if commits else 2):  # the retry sees the uncommitted row
            with pytest.raises(TypeError, match=r"session or connection.*INSERT INTO notes"):
                pay()
    assert (read_state(hf) == "done") is commits


# -- a session on a connection of the caller


@ENDS
@pytest.mark.parametrize("mode", ["create_savepoint", "rollback_only"])
@pytest.mark.parametrize("commits_inside", [False, True])
def test_result_waits_for_the_callers_connection_and_serves_other_threads_meanwhile(
    hf, engine, outside_pytest, mode, commits_inside, end, state
):
    def work():
        sessions[-1].execute(INSERT)
        if commits_inside:
            sessions[-1].commit()
            sessions[-1].scalar(COUNT)

    def request():
        with Session(connection, join_transaction_mode=mode) as session:
            sessions.append(session)
            result = handler()
            if not commits_inside:
                session.commit()
            return result

    outside_pytest()
    sessions, handler = [], define(hf, work)
    with engine.connect() as connection:
        connection.exec_driver_sql("BEGIN")
        assert (elsewhere(request), request(), read_state(hf)) == (1, 1, "held")
        getattr(connection, end)()
    assert read_state(hf) == state


@pytest.mark.parametrize("mode", ["create_savepoint", "rollback_only"])
def test_commit_inside_the_handler_finishes_the_key_under_a_rollback_fixture(hf, engine, mode):
    def work():
        session.execute(INSERT)
        session.commit()
        session.scalar(COUNT)

    with engine.connect() as connection:
        connection.exec_driver_sql("BEGIN")
        with Session(connection, join_transaction_mode=mode) as session:
            define(hf, work)()
            assert read_state(hf) == "done"


def test_other_thread_does_not_get_a_result_before_the_joined_session_commits(hf, engine):
    with engine.begin() as connection, Session(connection) as session:
        handler = define(hf, lambda: session.execute(INSERT))
        handler()
        with pytest.raises(holdfast.NotAcquired):
            elsewhere(handler)


# -- settle, reconcile and Celery


@pytest.fixture
def doubtful(hf, scoped):
    """Return a handler whose key is in doubt, and whose lookup inserts a row."""

    def fail():
        raise LookupError

    handler = define(
        hf,
        fail,
        recover=lambda given=None: scoped.execute(INSERT).rowcount,
        verify=False,
        payload=None,
    )
    with suppress(LookupError):
        handler()
    return handler


@ENDS
def test_settle_waits_for_the_session_of_its_lookup(hf, scoped, doubtful, end, state):
    assert (hf.settle(doubtful), read_state(hf)) == (1, "held")
    getattr(scoped, end)()
    assert read_state(hf) == state


def test_reconcile_commits_a_session_that_only_its_lookup_has_written_in(hf, scoped, doubtful):
    (report,) = hf.reconcile(doubtful, older_than=0).keys
    scoped.remove()
    assert (report.outcome, read_state(hf), scoped.scalar(COUNT)) == ("settled", "done", 1)


def test_reconcile_leaves_a_session_with_earlier_work_to_its_caller(hf, scoped, doubtful):
    scoped.execute(INSERT)
    (report,) = hf.reconcile(doubtful, older_than=0).keys
    scoped.remove()
    assert (report.outcome, read_state(hf), scoped.scalar(COUNT)) == ("uncommitted", "in_doubt", 0)


@ENDS
def test_celery_task_waits_for_its_session(hf, locks, scoped, end, state):
    with Celery("tests", broker="memory://", set_as_current=False) as app:
        app.conf.holdfast_address = locks.address

        @app.task(base=OnceTask, once="k", shared=False)
        def write() -> None:
            scoped.execute(INSERT)

        with client_of(app):
            write.apply().get()
            getattr(scoped, end)()
    assert read_state(hf) == state


# -- asynchronous handlers


@ENDS
@pytest.mark.parametrize("kind", ["session", "connection"])
async def test_async_result_waits_only_if_the_database_reports_a_write(
    locks, postgres_url, kind, end, state
):
    url = make_url(to_sqlalchemy_url(postgres_url)).set(drivername="postgresql+asyncpg")
    engine = create_async_engine(url)
    async with engine.begin() as connection:
        await connection.execute(CREATE)
        await connection.execute(
            text(
                "CREATE FUNCTION note() RETURNS void AS 'INSERT INTO notes VALUES (1)' LANGUAGE sql"
            )
        )
    opened = AsyncSession(engine) if kind == "session" else engine.connect()
    async with holdfast.connect(locks.address) as hf, opened as owner:

        @hf.once("{function}")
        async def call(function: str) -> None:
            await asyncio.create_task(owner.execute(text(f"SELECT {function}()")))

        await call("pg_backend_pid")
        await call("note")
        states = [describe_state(await hf.read_lock(it)) for it in ("pg_backend_pid", "note")]
        assert states == ["done", "held"]
        await getattr(owner, end)()
        assert await read_final_state(hf, "note") == state
    await engine.dispose()


async def read_final_state(hf, key):
    with suppress(holdfast.AlreadyDone, holdfast.InDoubt):
        async with hf.lock(key, wait=20, transaction=False):
            pass
    return describe_state(await hf.read_lock(key))


@ENDS
async def test_async_handler_waits_for_a_blocking_session(locks, engine, caplog, end, state):
    async with holdfast.connect(locks.address) as hf:

        @hf.once("k")
        async def write() -> None:
            await asyncio.to_thread(session.execute, INSERT)

        with Session(engine) as session:
            await write()
            getattr(session, end)()
    with holdfast.connect_sync(locks.address) as other:
        assert (read_state(other), caplog.messages) == (state, [])


# -- check_handler


@pytest.mark.slow
@pytest.mark.parametrize(
    ("kind", "shop_type", "finding"),
    [
        ("session", OnceShop, None),
        pytest.param("connection", OnceShop, None, marks=pytest.mark.release),
        ("connection", PaymentShop, "uncommitted changes|without a commit"),
    ],
)
def test_checker_commits_for_a_handler_as_its_caller_would(scoped, kind, shop_type, finding):
    class InDatabase(shop_type):
        def reset(self):
            super().reset()
            owner.execute(text("DELETE FROM notes"))
            owner.commit()

        def add_row(self, order, amount):
            owner.execute(
                text("INSERT INTO notes SELECT :id EXCEPT SELECT id FROM notes"), {"id": amount}
            )

    with scoped.get_bind().connect() as connection, holdfast.connect_sync("memory://") as hf:
        owner = scoped if kind == "session" else connection
        owner.execute(text("PRAGMA synchronous = OFF"))
        with pytest.raises(UnsafeHandler, match=finding) if finding else nullcontext():
            InDatabase().check(
                hf, bookings=lambda: owner.scalars(text("SELECT id FROM notes")).all(), later=()
            )
