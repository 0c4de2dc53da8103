"""Tests of `once` inside the application's own transaction, with the real Django and SQLAlchemy."""

from __future__ import annotations

import functools
import itertools
import sqlite3
import unittest
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager, suppress

import pymysql
import pytest
import sqlalchemy
from asgiref.sync import async_to_sync
from django import test as django_test
from django.db import connections, transaction
from sqlalchemy.ext.asyncio import AsyncSession, create_async_engine
from sqlalchemy.orm import Session, scoped_session, sessionmaker

import holdfast
from holdfast.contrib.celery import OnceTask, client_of
from kit.deploys import deploy
from kit.mysql import to_sqlalchemy_url

from ..contrib.celery_tasks.test_celery_outcomes import payments

__all__ = ["payments"]

KEY = "orders/{order}/collect"
CREATE = "CREATE TABLE orders (id text PRIMARY KEY)"
INSERT = "INSERT INTO orders VALUES ('{}') ON CONFLICT DO NOTHING"
_NUMBERS = itertools.count()

pymysql.install_as_MySQLdb()


def translate_to_mysql(statement):
    """Translate one of this module's SQL statements into MySQL's dialect."""
    if " ON CONFLICT DO NOTHING" in statement:
        return statement.replace(" ON CONFLICT DO NOTHING", "").replace("INSERT", "INSERT IGNORE")
    return statement.replace("id text", "id varchar(99)")


class ViewFailed(Exception):
    """An error that the application raises after the payment has succeeded."""


class DjangoDatabase:
    def __init__(self, url):
        url = sqlalchemy.make_url(url)
        engine = {"sqlite": "sqlite3", "mariadb": "mysql"}.get(
            url.get_backend_name(), url.get_backend_name()
        )
        given = {"ENGINE": f"django.db.backends.{engine}", "NAME": url.database}
        given |= {"USER": url.username, "PASSWORD": url.password, "PORT": url.port or ""}
        given["HOST"] = url.host or url.query.get("host", "")
        self.alias, self.options = f"shop{next(_NUMBERS)}", {}
        configured = connections.configure_settings({"default": given})
        connections.settings[self.alias] = configured["default"]

    def execute(self, statement):
        if connections[self.alias].vendor == "mysql":
            statement = translate_to_mysql(statement)
        with connections[self.alias].cursor() as cursor:
            cursor.execute(statement)
            return cursor.description and cursor.fetchall()

    def begin(self):
        return transaction.atomic(self.alias)

    savepoint = begin

    def disconnect(self):
        driver_connection = connections[self.alias].connection
        connections[self.alias].close()
        if isinstance(driver_connection, sqlite3.Connection):  # Django leaves one in memory open
            driver_connection.close()

    def close(self):
        self.disconnect()
        del connections[self.alias], connections.settings[self.alias]


class AlchemyDatabase:
    def __init__(self, url):
        self.engine = sqlalchemy.create_engine(url)
        if self.engine.driver == "pymysql":
            sqlalchemy.event.listen(
                self.engine,
                "before_cursor_execute",
                lambda _, __, sql, values, *___: (translate_to_mysql(sql), values),
                retval=True,
            )
        self.session = scoped_session(sessionmaker(self.engine))
        self.options = {"transaction": self.session}

    def execute(self, statement):
        if not self.session().in_transaction():
            with self.session.begin():
                return self.execute(statement)
        result = self.session.execute(sqlalchemy.text(statement))
        return result.returns_rows and result.all()

    def begin(self):
        return self.session.begin()

    def savepoint(self):
        return self.session.begin_nested()

    def disconnect(self):
        self.session.remove()

    def close(self):
        self.disconnect()
        self.engine.dispose()


def describe_state(lock):
    return "held" if lock.holders else lock.closed and lock.closed.by


class Shop:
    """An application that charges at a provider without idempotency keys, and books each charge in its database."""

    def __init__(self, hf, database):
        self.hf, self.database, self.charges = hf, database, []
        database.execute(CREATE)

    def book(self, order):
        self.database.execute(INSERT.format(order))
        return {"paid": order}

    def find(self, order, amount=5):
        return self.book(order) if order in self.charges else holdfast.NOT_DONE

    def define(self, key=KEY, **options):
        def collect(order: str, amount: int = 5) -> dict:
            self.charges.append(order)
            return self.book(order)

        return deploy(self.hf).once(
            key, **{"recover": self.find, "verify": False} | self.database.options | options
        )(collect)

    def state(self, order="o"):
        return describe_state(self.hf.read_lock(KEY.format(order=order)))

    def totals(self):
        """Return the number of charges, the number of rows, and the state of the key."""
        return len(self.charges), len(self.database.execute("SELECT * FROM orders")), self.state()

    def in_other_thread(self, call):
        def run():
            try:
                return call()
            finally:
                self.database.disconnect()

        pool = ThreadPoolExecutor(1)
        future = pool.submit(run)
        pool.shutdown(wait=False)
        return future


@contextmanager
def open_shop(kind, url, address):
    database = kind(url)
    try:
        with holdfast.connect_sync(address) as hf:
            yield Shop(hf, database)
    finally:
        database.close()


@contextmanager
def rolled_back(block):
    with suppress(ViewFailed), block:
        yield
        raise ViewFailed


both = pytest.mark.parametrize("kind", [DjangoDatabase, AlchemyDatabase])
only_django = pytest.mark.parametrize("kind", [DjangoDatabase])
only_alchemy = pytest.mark.parametrize("kind", [AlchemyDatabase])


@pytest.fixture(
    params=["sqlite", pytest.param("mariadb", marks=pytest.mark.needs("mariadb_server"))]
)
def shop_url(request):
    if request.param == "sqlite":
        return "sqlite:///:memory:"
    return to_sqlalchemy_url(request.getfixturevalue("mariadb_url"))


@pytest.fixture
def shop(kind, shop_url, locks):
    with open_shop(kind, shop_url, locks.address) as made:
        yield made


def warnings_in(caplog):
    return [each.getMessage() for each in caplog.records if each.levelname == "WARNING"]


def roll_back_then_commit(shop, **options):
    collect = shop.define(**options)
    with rolled_back(shop.database.begin()):
        assert collect("o") == {"paid": "o"}
    assert shop.totals() == (1, 0, "in_doubt")
    with rolled_back(shop.database.begin()):
        collect("o")
    with shop.database.begin():
        assert collect("o") == {"paid": "o"}
        assert shop.state() == "held"
    assert shop.totals() == (1, 1, "done")
    assert collect("o") == {"paid": "o"}


@both
@pytest.mark.parametrize("options", [{}, {"verify": "always", "keep": True, "lock": "shop"}])
def test_retry_after_rollback_books_the_first_charge(shop, options, caplog):
    roll_back_then_commit(shop, **options)
    assert not warnings_in(caplog)


@only_django
@pytest.mark.slow
def test_result_waits_for_commit_on_sqlite_store(kind, tmp_path):
    with open_shop(kind, "sqlite:///:memory:", f"sqlite:///{tmp_path}/locks.db") as shop:
        roll_back_then_commit(shop)


@both
def test_result_waits_for_commit_on_postgresql(kind, postgres_url):
    with open_shop(kind, postgres_url, postgres_url) as shop:
        roll_back_then_commit(shop)


@both
def test_second_call_in_transaction_returns_the_result_without_recover(shop):
    collect = shop.define(recover=None, lock="customer", wait=0)
    with shop.database.begin():
        assert collect("o") == collect("o") == {"paid": "o"}
        collect("other")
        with pytest.raises(holdfast.PayloadMismatch):
            collect("o", 6)
        assert shop.in_other_thread(lambda: collect("o")).exception(50).code == "held"
    assert shop.totals() == (2, 2, "done")


@both
def test_savepoint_rollback_discards_only_the_results_inside_it(shop):
    collect, database = shop.define(), shop.database
    with database.begin():
        collect("before")
        with rolled_back(database.savepoint()):
            with database.savepoint():
                collect("o")
            collect("again")
        with database.savepoint():
            collect("again")
        assert shop.state("again") == "held"
        assert shop.state() == "in_doubt"
    assert shop.totals() == (3, 2, "in_doubt")
    assert shop.state("before") == shop.state("again") == "done"


@both
def test_rolled_back_result_is_not_stored_by_a_later_commit(shop):
    collect = shop.define(recover=None)
    with rolled_back(shop.database.begin()):
        collect("o")
    with shop.database.begin(), pytest.raises(holdfast.InDoubt):
        collect("o")
    assert shop.totals() == (1, 0, "in_doubt")


@both
def test_settle_and_reconcile_wait_for_commit(shop):
    collect = shop.define()
    shop.charges.append("o")
    with rolled_back(shop.database.begin()):
        assert shop.hf.settle(collect, "o") == {"paid": "o"}
    with rolled_back(shop.database.begin()):
        assert shop.hf.reconcile(collect, older_than=0).keys[0].outcome == "uncommitted"
    assert shop.totals() == (1, 0, "in_doubt")
    with shop.database.begin():
        shop.hf.reconcile(collect, older_than=0)
    assert shop.totals() == (1, 1, "done")


@only_django
def test_pending_key_stays_pending_until_settle_commits(shop):
    @shop.hf.once(KEY, recover=shop.find, verify=False)
    def collect(order: str) -> dict:
        shop.charges.append(order)
        raise holdfast.Pending(check_after=60)

    with pytest.raises(holdfast.Pending), shop.database.begin():
        collect("o")
    with rolled_back(shop.database.begin()):
        shop.hf.settle(collect, "o")
    assert shop.totals() == (1, 0, "pending")
    with shop.database.begin():
        collect("o")
    assert shop.totals() == (1, 1, "done")


@only_django
def test_decline_without_a_write_is_stored_although_it_rolls_the_transaction_back(shop):
    @shop.hf.once(KEY, final=PermissionError)
    def collect(order: str) -> None:
        raise PermissionError

    with pytest.raises(PermissionError), shop.database.begin():
        collect("o")
    assert shop.state() == "declined"


@only_django
def test_nested_call_commits_with_the_transaction_of_the_outer_body(shop):
    collect = shop.define()

    @shop.hf.once("orders/{order}-outer/collect")
    def check_out(order: str) -> dict:
        with shop.database.begin():
            return collect(order)

    check_out("o")
    with rolled_back(shop.database.begin()):
        check_out("p")
    assert shop.state("o") == shop.state("o-outer") == "done"
    assert shop.state("p") == shop.state("p-outer") == "in_doubt"


@only_django
def test_result_waits_for_every_database_alias(shop):
    collect = shop.define(recover=None)
    with rolled_back(transaction.atomic()), shop.database.begin():
        collect("lost")
    with transaction.atomic():
        with shop.database.begin():
            collect("o")
        assert (collect("o"), shop.state()) == ({"paid": "o"}, "held")
    assert (shop.state("lost"), shop.state()) == ("in_doubt", "done")


@only_django
def test_transaction_false_stores_at_once(shop, caplog):
    with rolled_back(shop.database.begin()):
        shop.define(transaction=False)("o")
    assert (shop.totals(), warnings_in(caplog)) == ((1, 0, "done"), [])


@only_django
def test_autocommit_off_refuses_the_call_before_anything_runs(shop):
    collect = shop.define()
    transaction.set_autocommit(False, shop.database.alias)
    for call in (collect, functools.partial(shop.hf.settle, collect)):
        with pytest.raises(holdfast.Unsuitable, match="autocommit is off"):
            call("o")
        with pytest.raises(holdfast.Unsuitable, match="autocommit is off"), shop.database.begin():
            call("o")
    assert shop.totals() == (0, 0, None)
    shop.define(transaction=False)("o")
    assert shop.totals() == (1, 1, "done")


@only_django
def test_autocommit_that_the_handler_turns_off_leaves_the_doubt_to_a_later_reconcile(shop):
    @shop.hf.once(KEY, recover=shop.book, verify=False)
    def collect(order: str) -> dict:
        transaction.set_autocommit(False, shop.database.alias)
        return shop.book(order)

    with pytest.raises(holdfast.Unsuitable, match="is not done"):
        collect("o")
    with pytest.raises(holdfast.Unsuitable, match="has not run"):
        shop.hf.reconcile(collect, older_than=0)
    transaction.rollback(shop.database.alias)
    transaction.set_autocommit(True, shop.database.alias)
    assert shop.totals() == (0, 0, "in_doubt")
    shop.hf.reconcile(collect, older_than=0)
    assert shop.totals() == (0, 1, "done")


@only_django
def test_django_test_case_stores_at_once(shop):
    collect = shop.define(recover=None)

    class Payment(django_test.TestCase):
        databases = frozenset(("default", shop.database.alias))

        def test_view(self):
            collect("o")
            with shop.database.begin():
                collect("p")

    result = unittest.defaultTestLoader.loadTestsFromTestCase(Payment).run(unittest.TestResult())
    assert (result.testsRun, result.errors) == (1, [])
    assert shop.state("o") == shop.state("p") == "done"


async def test_async_function_in_atomic_on_the_event_loop_is_refused(locks, monkeypatch):
    async def collect(order: str) -> str:
        return "paid"

    monkeypatch.setenv("DJANGO_ALLOW_ASYNC_UNSAFE", "true")
    async with holdfast.connect(locks.address) as hf:
        with transaction.atomic(), pytest.raises(holdfast.Unsuitable, match="`async def` inside"):
            await hf.once(KEY)(collect)("o")
        assert (await hf.read_lock("orders/o/collect")).closed is None
    connections["default"].connection.close()
    del connections["default"]


def test_async_function_under_atomic_is_refused_unless_it_waits_for_nothing(locks):
    async def collect(order: str) -> str:
        return "paid"

    async def view(order, **options):
        async with holdfast.connect(locks.address) as hf:
            return await hf.once(KEY, **options)(collect)(order)

    assert async_to_sync(view)("o") == "paid"
    with transaction.atomic():
        with pytest.raises(holdfast.Unsuitable, match="`async def` inside Django's atomic"):
            async_to_sync(view)("p")
        assert async_to_sync(view)("p", transaction=False) == "paid"


@pytest.mark.parametrize(("option", "state"), [(True, "held"), (False, "done")])
def test_eager_celery_task_waits_for_commit_unless_turned_off(payments, option, state):
    payments.define(OnceTask, once_transaction=option)
    hf = client_of(payments.app)
    with transaction.atomic():
        assert payments.task.apply(("1", 500)).get() == "charged"
        assert describe_state(hf.read_lock("payments/1")) == state
    assert hf.read_lock("payments/1").closed.by == "done"


@only_alchemy
def test_session_argument_is_neither_compared_nor_kept(shop):
    @shop.hf.once(
        KEY, transaction="session", keep=True, recover=lambda order, session: order, verify=False
    )
    def collect(order: str, session: Session) -> str:
        session.execute(sqlalchemy.text(INSERT.format(order)))
        return order

    with Session(shop.database.engine) as session:
        collect("o", session)
    (closed,) = shop.hf.all_closures("orders/")
    assert (closed.by, closed.doubt.arguments) == ("in_doubt", '{"order":"o"}')
    with session.begin():
        pass
    assert shop.state() == "in_doubt"
    with Session(shop.database.engine) as session, session.begin():
        assert collect("o", session) == "o"
    assert shop.state() == "done"


@only_alchemy
def test_failed_commit_of_session_leaves_the_doubt(shop):
    def refuse(_):
        raise ViewFailed

    sqlalchemy.event.listen(shop.database.engine, "commit", refuse, once=True)
    with pytest.raises(ViewFailed), shop.database.begin():
        shop.define()("o")
    assert shop.state() == "in_doubt"


@pytest.mark.parametrize(
    ("options", "error", "message"),
    [
        ({"transaction": "db"}, ValueError, "not an argument"),
        ({"transaction": "session", "keep": "session"}, ValueError, "remove it from payload"),
        ({"transaction": "session", "payload": "session"}, ValueError, "remove it from payload"),
        ({"transaction": 1}, TypeError, "gives no current SQLAlchemy Session"),
        ({"transaction": "session"}, TypeError, "gives no current SQLAlchemy Session"),
        ({"transaction": sessionmaker()}, TypeError, "is a sessionmaker"),
        ({"transaction": AsyncSession()}, TypeError, "is a AsyncSession"),
    ],
)
def test_unusable_transaction_option_fails_before_the_attempt(locks, options, error, message):
    with locks.client() as hf:
        with pytest.raises(error, match=message):
            hf.once(KEY, **options)(lambda order, session: order)("o", "text")
        assert hf.read_lock("orders/o/collect").closed is None


async def test_async_session_stores_the_result_before_its_commit_returns(locks, postgres_url):
    engine = create_async_engine(postgres_url)
    async with holdfast.connect(locks.address) as hf, AsyncSession(engine) as session:

        async def book(order: str, session: AsyncSession) -> str:
            await session.execute(sqlalchemy.text(INSERT.format(order)))
            return order

        collect = hf.once(KEY, transaction="session", recover=book, verify=False)(book)
        await session.execute(sqlalchemy.text(CREATE))
        await session.commit()
        for end, state in ((session.rollback, "in_doubt"), (session.commit, "done")):
            assert await collect("o", session) == await collect("o", session) == "o"
            await end()
            assert (await hf.read_lock("orders/o/collect")).closed.by == state
        assert await session.scalar(sqlalchemy.text("SELECT count(*) FROM orders")) == 1
    await engine.dispose()


@both
@pytest.mark.slow
def test_transaction_on_the_file_of_the_lock_store_warns(kind, tmp_path, caplog):
    url = f"sqlite:///{tmp_path}/shared.db"
    with open_shop(kind, url, url) as shop:
        with shop.database.begin():
            shop.hf.once(KEY, **shop.database.options)(lambda order: order)("o")
        assert shop.state() == "done"
    assert "give the store a file of its own" in caplog.text


@only_django
def test_older_django_without_the_undocumented_attributes_waits_for_commit(shop, monkeypatch):
    list_all = connections.all
    monkeypatch.setattr("django.VERSION", (4, 0))
    with shop.database.begin(), monkeypatch.context() as patch:
        patch.setattr(connections, "all", lambda: list_all(initialized_only=True))
        for name in ("atomic_blocks", "commit_on_exit"):
            patch.delattr(connections[shop.database.alias], name)
        shop.define()("o")
        assert shop.state() == "held"
    assert shop.totals() == (1, 1, "done")
